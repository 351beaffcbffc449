"""Builds hosts whose lines have delay and loss. Needs root, a C++ compiler, iproute2 and util-linux.

Each host is a network namespace without a name. Its only route leads to the other hosts, through `wire.cpp`.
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


class Hosts:
    def __init__(self, lines: Sequence[Line], folder: Path, stack: ExitStack) -> None:
        self.folder, self.stack = folder, stack
        source = Path(__file__).with_name("wire.cpp")
        subprocess.run([os.environ.get("CXX", "c++"), "-std=c++20", "-O1", "-o", folder / "wire", source], check=True)
        holders = [self.spawn(["unshare", "--net", "sh", "-c", "echo $$; exec cat"]) for _ in lines]
        self.pids = [answer(holder, "") for holder in holders]
        self.wire = self.spawn([str(folder / "wire"), *self.pids])
        answer(self.wire, "".join(" ".join(map(str, astuple(line))) + "\n" for line in lines))
        for host in range(len(lines)):
            own = f"address add {self.address(host)}/24 dev line"
            commands = f"link set lo up\n{own}\nlink set line txqueuelen 5000 up\n"
            subprocess.run([*self.inside(host), "ip", "-batch", "-"], input=commands, text=True, check=True)

    def address(self, host: int) -> str:
        """Returns an address from a range for documentation."""
        return f"198.51.100.{host + 1}"

    def inside(self, host: int) -> list[str]:
        """Returns the words that run a command on a host."""
        return ["nsenter", "--net", "--target", self.pids[host]]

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
def far_hosts(lines: Sequence[Line], folder: Path) -> Iterator[Hosts]:
    """Builds a host for each line. Its processes work in `folder`."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        yield Hosts(lines, folder, stack)
