"""One peer for each task of Ray. Ray starts a task again if its node or its worker is lost, or its peer was preempted.

    python on_ray.py /shared/run.toml /shared/run1 --tasks 16 --gpus 8

The others go on if a task fails. The exit code is then 1.

Every node needs the package murmur-train, the run file, its text and the folder.
"""

import argparse
import os
import signal
import sys
from collections.abc import Callable

import murmur
import ray

# A negative exit code is a signal.
PREEMPTED = (143, -signal.SIGTERM, -signal.SIGHUP)
# How often a task starts again after its peer has crashed.
RESTARTS = 5


class Preempted(Exception):
    """The peer was stopped before its work was done."""


class Crashed(Exception):
    """A signal has killed the peer, as on a node without memory or with a broken driver."""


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
        kind = Preempted if error.code in PREEMPTED else Crashed if error.code < 0 else RuntimeError
        raise kind(f"exit code {error.code}: {str(error)[-2000:]}") from None


def run_all(start: Callable[[], ray.ObjectRef], count: int) -> list[tuple[int, str]]:
    """Starts so many tasks, waits for all of them, and returns the results of those that succeed."""
    restarts = {start(): 0 for _ in range(count)}
    results = []
    while restarts:
        # `ray.get` on all tasks would raise at the first failure, and the end of this process would end the others.
        (task,), _ = ray.wait(list(restarts))
        used = restarts.pop(task)
        try:
            results.append(ray.get(task))
        except ray.exceptions.RayError as error:
            is_repeated = isinstance(error, Crashed) and used < RESTARTS
            print(f"A task has failed, and {'starts again' if is_repeated else 'is given up'}: {error}", file=sys.stderr)
            if is_repeated:
                restarts[start()] = used + 1
    return results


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
    results = run_all(lambda: task.remote(args.run, args.folder, args.rounds, args.cpus, args.gpus), args.tasks)
    if results:
        print("The model is in:", max(results)[1])
    if len(results) < args.tasks:
        sys.exit(f"{args.tasks - len(results)} of {args.tasks} tasks have failed; their messages are above.")


if __name__ == "__main__":
    main()
