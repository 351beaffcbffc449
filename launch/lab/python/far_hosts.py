"""Builds hosts whose lines have delay and loss. Needs root, a C++ compiler, iproute2 and util-linux.

Each host is a network namespace without a name, and has a /dev/shm of its own. Its only route leads to the other hosts,
through `wire.cpp`.
"""

import os
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import IO

Process = subprocess.Popen[str]


@dataclass(frozen=True)
class Line:
    """Delay and loss apply to each direction, so a round trip between two hosts has the delay four times."""

    down_mbit: float
    up_mbit: float
    queue_ms: float
    delay_ms: float
    loss_percent: float


def build_wire(folder: Path) -> Path:
    source = Path(__file__).with_name("wire.cpp")
    subprocess.run([os.environ.get("CXX", "c++"), "-std=c++20", "-O1", "-o", folder / "wire", source], check=True)
    return folder / "wire"


class Hosts:
    def __init__(self, lines: Sequence[Line], folder: Path, wire: Path, stack: ExitStack) -> None:
        self.folder, self.stack = folder, stack
        hold = "mount -t tmpfs tmpfs /dev/shm && echo $$ && exec cat"
        holders = [self.spawn(["unshare", "--net", "--mount", "sh", "-c", hold]) for _ in lines]
        self.pids = [answer(holder, "") for holder in holders]
        self.wire = self.spawn([str(wire), *self.pids])
        answer(self.wire, "".join(" ".join(map(str, astuple(line))) + "\n" for line in lines))
        for host in range(len(lines)):
            own = f"address add {self.address(host)}/24 dev line"
            commands = f"link set lo up\n{own}\nlink set line txqueuelen 5000 up\n"
            subprocess.run([*self.inside(host), "ip", "-batch", "-"], input=commands, text=True, check=True)

    def address(self, host: int) -> str:
        """Returns an address from a range for documentation."""
        return f"198.51.100.{host + 1}"

    def inside(self, host: int) -> list[str]:
        """Returns the words that run a command on a host, in the hosts' folder."""
        return ["nsenter", "--net", "--mount", "--wd", "--target", self.pids[host]]

    def memory(self, host: int) -> Path:
        """Returns a path to the host's /dev/shm."""
        return Path(f"/proc/{self.pids[host]}/root/dev/shm")

    def plug(self, host: int, is_connected: bool) -> None:
        """Connects a host, or lets it lose all packets."""
        subprocess.run([*self.inside(host), "ip", "link", "set", "line", "up" if is_connected else "down"], check=True)

    def spawn(self, command: list[str], log: IO[str] | None = None, env: Mapping[str, str] | None = None) -> Process:
        """Starts a process that ends with the hosts. Its output goes to `log`, or else to a pipe."""
        process = subprocess.Popen(
            command,
            cwd=self.folder,
            env=env,
            text=True,
            start_new_session=True,
            stdin=subprocess.DEVNULL if log else subprocess.PIPE,
            stdout=log or subprocess.PIPE,
            stderr=log,
        )
        self.stack.callback(end, process)
        return process

    def sent(self) -> list[int]:
        """Returns the bytes that each host has sent."""
        return [int(word) for word in answer(self.wire, "\n").split()]


def answer(process: Process, question: str) -> str:
    """Writes to a process, and returns its next line."""
    assert process.stdin and process.stdout
    process.stdin.write(question)
    process.stdin.flush()
    if not (line := process.stdout.readline()):
        raise SystemExit(f"{process.args!r} has failed; emulated lines need root and /dev/net/tun")
    return line.strip()


def end(process: Process) -> None:
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@contextmanager
def far_hosts(lines: Sequence[Line], folder: Path, wire: Path | None = None) -> Iterator[Hosts]:
    """Builds a host for each line. Its processes work in `folder`. `wire` is from `build_wire`."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        yield Hosts(lines, folder, wire or build_wire(folder), stack)
