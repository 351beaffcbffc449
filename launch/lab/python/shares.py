"""Gives a worker a fixed share of one core, as a control group. Needs root and the cpu controller of cgroup v1."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

CONTROLLER = Path("/sys/fs/cgroup/cpu")
# A worker that waits for longer than this loses its share of that time.
PERIOD_MICROS = 10_000
# A hundred times the usual weight, so that other programs get only what the workers leave.
WEIGHT = 102_400


@dataclass(frozen=True)
class Share:
    group: Path
    core: int

    def enter(self) -> None:
        """Moves this process into the share. Its later threads and children follow."""
        (self.group / "cgroup.procs").write_text(str(os.getpid()))
        os.sched_setaffinity(0, [self.core])

    def limit(self, of_core: float) -> None:
        (self.group / "cpu.cfs_period_us").write_text(str(PERIOD_MICROS))
        (self.group / "cpu.cfs_quota_us").write_text(str(round(of_core * PERIOD_MICROS)))
        (self.group / "cpu.shares").write_text(str(WEIGHT))

    def pids(self) -> list[int]:
        return [int(word) for word in (self.group / "cgroup.procs").read_text().split()]

    def cpu_secs(self) -> float:
        """Returns the processor time of the processes that still run."""
        ticks = 0
        for pid in self.pids():
            with suppress(OSError):
                ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[11:13]))
        return ticks / os.sysconf("SC_CLK_TCK")


@contextmanager
def share(number: int) -> Iterator[Share]:
    """Creates a share without a limit, below this process's own group. Its processes end with it."""
    groups = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    own = next(path for _, controllers, path in groups if "cpu" in controllers.split(","))
    cores = sorted(os.sched_getaffinity(0))
    made = Share(CONTROLLER / own.lstrip("/") / f"murmur-lab-{os.getpid()}-{number}", cores[number % len(cores)])
    made.group.mkdir()
    try:
        yield made
    finally:
        while pids := made.pids():
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.05)
        made.group.rmdir()
