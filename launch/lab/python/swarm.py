"""Starts real peers in a folder and reads their events, for the trials beside this file."""

import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

Event = dict[str, Any]


@contextmanager
def workplace(keep: Path | None) -> Iterator[Path]:
    """Creates the folder `keep`, or else a temporary one. From now on, SIGTERM lets the script clean up."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    if keep:
        keep.mkdir()
        yield keep.resolve()
    else:
        with tempfile.TemporaryDirectory() as folder:
            yield Path(folder)


class Swarm:
    """The processes of one run. Each has a name, the log `NAME.log`, and, if it is a peer, the directory `NAME`."""

    def __init__(self, home: Path, run_file: str) -> None:
        self.home = home
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        home.mkdir()
        rng, words = random.Random(7), ["peer", "round", "record", "weight", "ledger", "shard", "model", "gradient"]
        (home / "text.txt").write_text("\n".join(" ".join(rng.choices(words, k=12)) for _ in range(4000)))
        (home / "run.toml").write_text(run_file)

    def __enter__(self) -> "Swarm":
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            process.wait()

    def start(self, name: str, command: Sequence[str], before: Callable[[], None] | None = None) -> None:
        """Starts a process, which first calls `before`."""
        with open(self.home / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(
                command, cwd=self.home, stdin=subprocess.DEVNULL, stdout=log, stderr=log, preexec_fn=before
            )

    def said(self, name: str) -> str:
        return (self.home / f"{name}.log").read_text(errors="replace")

    def ticket(self, name: str, secs: float) -> str:
        """Waits until a peer has printed its ticket."""
        start = "Others can join with: murmur join "
        self.until(f"the ticket of {name}", secs, lambda: "\n" in self.said(name).partition(start)[2])
        return self.said(name).partition(start)[2].split()[0]

    def events(self, name: str, kind: str) -> list[Event]:
        path = self.home / name / "events.jsonl"
        # The text after the last line break may be incomplete.
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [json.loads(line) for line in lines if f'"ev":"{kind}"' in line]

    def rounds(self, name: str) -> dict[int, Event]:
        return {event["round"]: event for event in self.events(name, "round_decided")}

    def cpu_secs(self, name: str) -> float:
        fields = Path(f"/proc/{self.processes[name].pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def until(self, what: str, secs: float, holds: Callable[[], object], pause: float = 0.1) -> None:
        """Waits for a condition. Ends the script if the time is over, or if a process has ended."""
        deadline = time.monotonic() + secs
        while not holds():
            for name, process in self.processes.items():
                if process.poll() is not None:
                    sys.exit(f"{name} ended with code {process.returncode} before {what}:\n{self.said(name)[-2000:]}")
            if time.monotonic() > deadline:
                sys.exit(f"not within {secs:.0f} s: {what}; --keep DIR keeps the logs")
            time.sleep(pause)
