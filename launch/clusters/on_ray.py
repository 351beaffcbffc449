"""One peer for each task of Ray. Ray starts a task again if its node or its worker is lost, or its peer was preempted.

    python on_ray.py /shared/run.toml /shared/run1 --tasks 16 --gpus 8

Every node needs the package murmur-train, the run file, its text and the folder.
"""

import argparse
import os

import murmur
import ray

PREEMPTED = 143


class Preempted(Exception):
    """The peer was stopped before its work was done."""


def train(run: str, folder: str, rounds: int | None, cpus: int, gpus: int) -> tuple[int, str]:
    """Runs one peer to its end, and returns its last round and its directory."""
    device = "cuda:all" if gpus else "cpu"
    try:
        with murmur.new(run, meet=folder, rounds=rounds, threads=cpus, device=device, relay="none") as peer:
            peer.finish()
            try:
                return peer.status()["round"], str(peer.dir)
            except murmur.Failed:
                # A task that came after the end has no records.
                return -1, str(peer.dir)
    except murmur.Failed as error:
        # A negative code is a signal, such as that of a node without memory.
        kind = Preempted if error.code == PREEMPTED or error.code < 0 else RuntimeError
        raise kind(str(error)[-2000:]) from None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", type=os.path.abspath, help="the run file")
    parser.add_argument("folder", type=os.path.abspath, help="a folder that all nodes share")
    parser.add_argument("--tasks", type=int, required=True, help="number of peers")
    parser.add_argument("--cpus", type=int, default=1, help="cores of each peer")
    parser.add_argument("--gpus", type=int, default=0, help="GPUs of each peer")
    parser.add_argument("--rounds", type=int, help="stop after this round")
    args = parser.parse_args()
    ray.init(address="auto")
    task = ray.remote(num_cpus=args.cpus, num_gpus=args.gpus, max_retries=-1, retry_exceptions=[Preempted])(train)
    tasks = [task.remote(args.run, args.folder, args.rounds, args.cpus, args.gpus) for _ in range(args.tasks)]
    print("The model is in:", max(ray.get(tasks))[1])


if __name__ == "__main__":
    main()
