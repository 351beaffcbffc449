"""A member's computer: runs the user's commands, suffers accidents, and notes what the user sees."""

import json
import os
import re
import shutil
import signal
import struct
import subprocess
import time
from pathlib import Path
from typing import Any

from far_hosts import Hosts, Process

from .story import CRASHES, STEP_SECS, Act, Member

Json = dict[str, Any]

# The usual messages, and a line for each training step.
LOG = "murmur=info,murmur::peer::compute=debug,coordinatorless=warn,gradient_verify=info,iroh_blobs=off,error"
COMMAND_SECS = 120
# A user reads the status after each event, and at least so often.
STATUS_SECS = 3
BANNED = re.compile("this peer (was|is) banned")


class Failure(Exception):
    """The program has done something that ends the story."""


def build_library(folder: Path) -> Path:
    source, library = Path(__file__).with_name("home_computer.c"), folder / "home_computer.so"
    subprocess.run([os.environ.get("CC", "cc"), "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    return library


class Computer:
    def __init__(self, hosts: Hosts, number: int, member: Member, program: Path, library: Path) -> None:
        self.hosts, self.number, self.member, self.program, self.library = hosts, number, member, program, library
        self.name = member.name
        self.dir, self.log = hosts.folder / self.name, hosts.folder / f"{self.name}.log"
        self.process: Process | None = None
        # How the member has gone away, until it comes back.
        self.absence: Act | None = None
        self.events: list[Json] = []
        self.read_bytes = self.seen = 0
        self.status: Json = {}
        self.status_at = 0.0
        # The times at which the member went away.
        self.departures: list[tuple[float, Act]] = []
        # The time at which the peer was started to fake its work.
        self.cheats_since: float | None = None
        self.slept_file, self.slept_secs = hosts.folder / f"{self.name}.slept", 0
        self.slept_file.write_bytes(struct.pack("l", 0))
        own = {name: value for name, value in os.environ.items() if not name.startswith(("MURMUR_", "HF_", "XDG_"))}
        # It is noon in this zone.
        zone = f"Etc/GMT{time.gmtime().tm_hour - 12:+d}"
        self.environment = own | {"HOME": str(hosts.folder / f"{self.name}.home"), "TZ": zone}

    def run(self, *words: object) -> subprocess.CompletedProcess[str]:
        command = [*self.hosts.inside(self.number), *map(str, [self.program, *words])]
        try:
            return subprocess.run(
                command,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=COMMAND_SECS,
            )
        except subprocess.TimeoutExpired:
            raise Failure(f"{self.name}: `murmur {words[0]}` hangs") from None

    def ask(self, *words: object) -> str:
        """Returns the output of a command that must succeed."""
        done = self.run(*words)
        if done.returncode != 0:
            raise Failure(
                f"{self.name}: `murmur {words[0]}` exits with {done.returncode}: {done.stderr.strip()[-300:]}"
            )
        return done.stdout

    def report(self, *words: object) -> Json:
        return dict(json.loads(self.ask(*words, "--json", "--dir", self.name)))

    def start(self, *words: str) -> None:
        """Starts the peer. It remembers the options of its first start."""
        step_secs = self.member.step_secs or STEP_SECS[self.member.steps]
        slow = [f"STEP_MS={step_secs * 1000:.0f}", f"SLEPT_FILE={self.slept_file}"]
        peer = ["env", f"LD_PRELOAD={self.library}", *slow, str(self.program), *words, "--dir", self.name, "--log", LOG]
        with self.log.open("a") as log:
            self.process = self.hosts.spawn([*self.hosts.inside(self.number), *peer], log, self.environment)

    def first_options(self) -> list[str]:
        place = ["--relay", "none", "--bind", f"{self.hosts.address(self.number)}:4000", "--name", self.name]
        # A story's absent members return only after all others have stopped.
        place += ["--serve-for", "0"]
        return [*place, "--device", "cpu", "--threads", "1", *["--no-training"] * self.member.is_server]

    def exit_code(self) -> int | None:
        return self.process.poll() if self.process else None

    def is_on(self) -> bool:
        return self.process is not None and self.absence is None and self.exit_code() is None

    def has_finished(self) -> bool:
        if self.exit_code() != 0:
            return False
        self.read_events()
        return bool(self.logged("run_ended"))

    def is_cheat(self) -> bool:
        return self.cheats_since is not None

    def has_cheated_at(self, at: float) -> bool:
        return self.cheats_since is not None and self.cheats_since <= at

    def is_banned(self) -> bool:
        return self.is_cheat() and bool(BANNED.search(self.terminal()))

    def start_cheating(self, cheat: str) -> None:
        """Starts a stopped peer with the demo's command, which can cheat but cannot join."""
        self.cheats_since, self.absence = time.time(), None
        self.start("peer", "--cheat", cheat)

    def send(self, number: signal.Signals) -> None:
        if self.process:
            self.process.send_signal(number)

    def go_away(self, act: Act) -> None:
        if act in CRASHES:
            self.send(signal.SIGKILL if act == Act.POWER_CUT else signal.SIGSTOP)
            self.hosts.plug(self.number, False)
        if act == Act.POWER_CUT and self.process:
            self.process.wait()
            for entry in self.hosts.memory(self.number).iterdir():
                shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
        elif act == Act.CTRL_C:
            self.send(signal.SIGINT)
        elif act == Act.REST:
            done = self.run("rest", "9h", "--dir", self.name)
            if done.returncode != 0 and self.is_on():
                raise Failure(f"{self.name} cannot rest: {done.stderr.strip()}")
        self.absence = act
        self.departures.append((time.time(), act))

    def come_back(self) -> None:
        self.hosts.plug(self.number, True)
        if self.absence == Act.REST:
            self.ask("rest", "0", "--dir", self.name)
        if self.exit_code() is not None:
            self.start("join")
        elif self.absence == Act.SLEEP:
            self.slept_secs += int(time.time() - self.departures[-1][0])
            with self.slept_file.open("r+b") as file:
                file.write(struct.pack("l", self.slept_secs))
            self.send(signal.SIGCONT)
        self.absence = None

    def read_events(self) -> None:
        try:
            with (self.dir / "events.jsonl").open("rb") as file:
                file.seek(self.read_bytes)
                whole = file.read().rpartition(b"\n")
        except FileNotFoundError:
            return
        self.read_bytes += len(whole[0] + whole[1])
        self.events += [json.loads(line) for line in whole[0].splitlines()]

    def look(self) -> list[Json]:
        """Reads the status, and returns the events since the last look."""
        self.read_events()
        news, self.seen = self.events[self.seen :], len(self.events)
        if news or self.exit_code() is None and time.monotonic() - self.status_at > STATUS_SECS:
            self.read_status()
        return news

    def read_status(self) -> None:
        """A new peer has no status for a moment."""
        done = subprocess.run(
            [self.program, "status", "--json", "--dir", self.dir], env=self.environment, capture_output=True
        )
        self.status, self.status_at = json.loads(done.stdout or "{}"), time.monotonic()

    def is_resting(self) -> bool:
        return (self.status.get("health") or {}).get("cause") == "resting"

    def logged(self, kind: str) -> list[Json]:
        return [event for event in self.events if event["ev"] == kind]

    def id(self) -> str:
        return str(self.logged("started")[0]["peer"])

    def health(self) -> str:
        return str((self.status.get("health") or {}).get("text", ""))

    def terminal(self) -> str:
        return self.log.read_text(errors="replace")

    def last_words(self) -> str:
        return self.terminal().strip().rpartition("\n")[2][:400]
