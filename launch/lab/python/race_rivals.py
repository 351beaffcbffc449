"""The race's other arms: one worker alone, hivemind, and torchft's DiLoCo. All step with Muon."""

import ctypes
import multiprocessing
import os
import signal
import time
from datetime import timedelta
from itertools import cycle
from multiprocessing.synchronize import Barrier
from pathlib import Path

import hivemind
import torch
import torch._dynamo  # Each worker's optimizer would otherwise import it anew.
import torch.distributed as dist
from far_hosts import Hosts
from race_heat import ALONE, DILOCO, HIVEMIND, MARKS, WORKERS, Heat, Saved, wait_for
from race_model import CONTEXT, Decoder, Muon, sequences
from safetensors.torch import save_file
from shares import Share
from torch.nn.utils import parameters_to_vector
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

PORT = 29500


class Worker:
    def __init__(self, heat: Heat, rank: int, hosts: Hosts, start: Barrier, data: Path) -> None:
        torch.manual_seed(heat.turn)
        self.heat, self.rank, self.hosts, self.start = heat, rank, hosts, start
        self.model = Decoder()
        self.optimizer = Muon(self.model)
        rows = sequences(data, "train")
        self.batches = cycle(rows[torch.randperm(len(rows))[rank :: len(hosts.pids)]].split(heat.settings.batch))
        self.marks = list(MARKS)
        # The first pass loads kernels, which is part of the start-up.
        self.model(rows[: heat.settings.batch]).backward()

    def local_steps(self, seen: int, workers: int) -> int:
        """Takes the steps between two exchanges, after all workers have `seen` so many tokens. Returns their tokens."""
        settings, tokens = self.heat.settings, self.heat.settings.batch * CONTEXT
        for step in range(settings.steps):
            # The rate warms up, and then falls evenly to zero.
            part = (seen + step * workers * tokens) / self.heat.tokens
            self.optimizer.param_groups[0]["lr"] = settings.rate * max(0, min(0.1 + 27 * part, 1 - part))
            self.optimizer.zero_grad()
            self.model(next(self.batches)).backward()
            torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
            self.optimizer.step()
        return settings.steps * tokens

    def outer_optimizer(self, weights: list[torch.Tensor]) -> torch.optim.Optimizer:
        return torch.optim.SGD(weights, 1.0, self.heat.settings.momentum, nesterov=True)

    def goes_on(self, seen: int) -> bool:
        """Saves the first worker's model at each mark, and returns whether tokens are left."""
        ahead = [mark for mark in self.marks if seen < mark * self.heat.tokens]
        if self.rank == 0 and ahead != self.marks:
            save_file(self.model.state_dict(), "unfinished")
            os.rename("unfinished", f"{seen}.safetensors")
        self.marks = ahead
        return bool(ahead)


def alone(worker: Worker) -> None:
    worker.start.wait()
    seen = 0
    while worker.goes_on(seen):
        seen += worker.local_steps(seen, 1)


def diloco(worker: Worker) -> None:
    own, steps, patience = worker.hosts.address(worker.rank), worker.heat.settings.steps, timedelta(seconds=120)
    _lighthouse = worker.rank == 0 and LighthouseServer(f"{own}:{PORT}", min_replicas=WORKERS, join_timeout_ms=60_000)
    store = dist.TCPStore(own, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(patience),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=WORKERS,
        use_async_quorum=False,
        timeout=patience,
        rank=0,
        world_size=1,
        store_addr=own,
        store_port=store.port,
        lighthouse_addr=f"http://{worker.hosts.address(0)}:{PORT}",
        hostname=own,
        init_sync=False,
        # Ten heartbeats a second would cost a worker with so small a share too much.
        heartbeat_interval=timedelta(seconds=1),
    )
    seen, outer = 0, worker.outer_optimizer(list(worker.model.parameters()))
    with DiLoCo(manager, [worker.model], worker.optimizer, outer, steps, pin_memory=False, use_bucketization=True):
        worker.start.wait()
        while worker.goes_on(seen):
            tokens = worker.local_steps(seen, WORKERS)
            seen = manager.batches_committed() * tokens


def with_hivemind(worker: Worker) -> None:
    """Trains as DiLoCo does, and lets hivemind's averager exchange the updates in eight bits."""
    # libp2p does not pass on addresses of the lab's range, so each worker gets those of all before it.
    earlier = [Path(f"{rank}.address") for rank in range(worker.rank)]
    while not all(file.exists() for file in earlier):
        time.sleep(0.05)
    known = [file.read_text() for file in earlier]
    dht = hivemind.DHT(known, host_maddrs=[f"/ip4/{worker.hosts.address(worker.rank)}/tcp/0"], start=True)
    Path("unfinished").write_text(str(dht.get_visible_maddrs()[0]))
    os.rename("unfinished", f"{worker.rank}.address")
    agreed = parameters_to_vector(worker.model.parameters()).detach()
    outer, weights = worker.outer_optimizer([agreed]), list(worker.model.parameters())
    codec = hivemind.compression.Uniform8BitQuantization()
    # This fails with a newer NumPy. The averager would only warn, and leave each worker alone.
    codec.extract(codec.compress(agreed, None))
    averager = hivemind.averaging.DecentralizedAverager(
        [torch.zeros_like(agreed)],
        dht,
        prefix="race",
        # A full group begins at once. Others wait for the end of this time.
        target_group_size=WORKERS,
        min_matchmaking_time=5.0,
        request_timeout=3.0,
        next_chunk_timeout=10.0,
        # With the default size, this model has one part, and one worker would do all the summing.
        part_size_bytes=1 << 15,
        compression=codec,
        start=True,
    )
    worker.start.wait()
    seen, workers = 0, WORKERS
    while worker.goes_on(seen):
        # The search for a group runs beside the steps.
        exchange = averager.step(wait=False, require_trigger=True, timeout=120)
        tokens = worker.local_steps(seen, workers)
        with averager.get_tensors() as (update,):
            update.copy_(agreed - parameters_to_vector(weights).detach())
        exchange.allow_allreduce()
        workers = len(exchange.result())
        print(f"averaged with {workers} peers at {time.time():.1f}", flush=True)
        with averager.get_tensors() as (update,):
            agreed.grad = update.clone()
        outer.step()
        for weight, values in zip(weights, agreed.split([weight.numel() for weight in weights]), strict=True):
            weight.data.copy_(values.view_as(weight))
        seen += workers * tokens


def work(heat: Heat, rank: int, hosts: Hosts, share: Share, start: Barrier, data: Path) -> None:
    share.enter()
    os.chdir(hosts.folder)
    with open(f"{rank}.log", "w") as log, open(f"/proc/{hosts.pids[rank]}/ns/net") as network:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
        if ctypes.CDLL(None).setns(network.fileno(), 0) != 0:
            raise OSError(f"cannot enter the network of host {rank}")
    os.environ["GLOO_SOCKET_IFNAME"] = "line"
    {ALONE: alone, DILOCO: diloco, HIVEMIND: with_hivemind}[heat.arm](Worker(heat, rank, hosts, start, data))
    signal.pause()


class Rivals:
    def __init__(self, heat: Heat, data: Path, hosts: Hosts, shares: list[Share]) -> None:
        self.home, self.barrier = hosts.folder, multiprocessing.Barrier(len(shares) + 1)
        self.processes = [
            multiprocessing.Process(target=work, args=(heat, rank, hosts, share, self.barrier, data))
            for rank, share in enumerate(shares)
        ]
        for process in self.processes:
            process.start()
        wait_for(lambda: self.barrier.n_waiting == len(shares), self, self.home)

    def start(self) -> float:
        self.barrier.wait()
        return time.time()

    def saved(self) -> list[Saved]:
        found = [Saved(file.stat().st_mtime, int(file.stem), file) for file in self.home.glob("*.safetensors")]
        return sorted(found, key=lambda one: one.tokens)

    def has_failed(self) -> bool:
        return not all(process.is_alive() for process in self.processes)
