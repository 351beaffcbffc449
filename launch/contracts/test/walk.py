#!/usr/bin/env python3
"""Follows the book's walk from `init` to every member's money, with four validators, two strangers and a local chain.

Usage: walk.py MURMUR. The commands are those of "Launch it" in `public.md`, with the chain, the relay and the small run of that
page's rehearsal. People type them at terminals. Exits with 3 if the chain's tools cannot be downloaded.
"""

import json
import os
import pty
import re
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Thread
from typing import Any, TypeVar

from provider import Anvil

T = TypeVar("T")
ROOT = Path(__file__).resolve().parents[3]
BOOK = ROOT / "launch/docs/src"
# What people fill in. None of these is the id of a member, an amendment or a contract.
PLACEHOLDERS = {"INVITATION", "TICKET", "URL", "NAME", "ADDRESS", "NODE", "TOKEN"}
# The longest wait for one step, of which training is the longest.
PATIENCE_SECS = 1500
UNITS_OF_A_COIN = 10**6
FOUR_WEEKS = 28 * 86_400


def commands_of(page: str, heading: str) -> list[list[str]]:
    """Returns the commands of Murmur in the code blocks of a section."""
    section = re.split(r"^## ", (BOOK / page).read_text().split(f"\n## {heading}\n")[1], flags=re.M)[0]
    blocks = "".join(re.findall(r"```sh\n(.*?)```", section, re.S)).replace("\\\n", " ")
    lines = [shlex.split(line, comments=True) for line in blocks.splitlines()]
    return [words for words in lines if words[:1] == ["murmur"]]


def role_of(words: list[str]) -> str:
    if "--validator" in words:
        return "owner"
    is_own_claim = words[1:3] == ["payout", "claim"] and "--all" not in words
    return "stranger" if words[1] == "join" or is_own_claim else "founder"


def free_address() -> str:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


def wait_for(what: str, look: Callable[[], T | None]) -> T:
    deadline = time.monotonic() + PATIENCE_SECS
    while (found := look()) is None:
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.5)
    return found


class Terminal:
    """A command that runs in the foreground of its own terminal."""

    def __init__(self, words: list[str], folder: Path, environment: dict[str, str]) -> None:
        self.words, self.shown = words, b""
        self.keyboard, device = pty.openpty()
        self.process = subprocess.Popen(
            ["setsid", "--ctty", *words], cwd=folder, env=environment, stdin=device, stdout=device, stderr=device
        )
        os.close(device)
        self.reader = Thread(target=self.read, daemon=True)
        self.reader.start()

    def read(self) -> None:
        # Reading fails once the command has ended.
        with suppress(OSError):
            while more := os.read(self.keyboard, 4096):
                self.shown += more

    def text(self) -> str:
        return re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", self.shown.decode(errors="replace"))

    def expect(self, pattern: str) -> re.Match[str]:
        def look() -> re.Match[str] | None:
            is_open = self.reader.is_alive()
            found = re.search(pattern, self.text())
            assert found or is_open, f"{self.words} has ended without {pattern!r}"
            return found

        return wait_for(repr(pattern), look)

    def answer(self, question: str, line: str) -> None:
        self.expect(question)
        os.write(self.keyboard, line.encode() + b"\n")

    def finish(self, code: int = 0) -> str:
        assert self.process.wait(PATIENCE_SECS) == code, f"{self.words} has ended with {self.process.returncode}"
        self.reader.join()
        return self.text()

    def close(self) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


class Person:
    """Somebody with a peer. Counts the commands that this person types."""

    def __init__(self, walk: "Walk", name: str, number: int) -> None:
        self.walk, self.name, self.address, self.typed = walk, name, "0x" + f"{number:02}" * 20, 0
        local = {"DIR": name, "RELAY": "none", "BIND": "127.0.0.1:0", "THREADS": "1", "DEVICE": "cpu"}
        inherited = {key: value for key, value in os.environ.items() if not key.startswith(("MURMUR_", "ETH_"))}
        self.environment = {**inherited, "TERM": "dumb", **{f"MURMUR_{key}": value for key, value in local.items()}}

    def type(self, words: list[str], *more: str) -> Terminal:
        self.typed += 1
        values = {**self.walk.values, "NAME": self.name, "ADDRESS": self.address, "murmur": self.walk.program}
        line = " ".join(word if word == ">" else shlex.quote(values.get(word, word)) for word in [*words, *more])
        print(f"{self.name}: {' '.join(words)}", flush=True)
        return self.walk.start(["bash", "-c", f"exec {line}"], self.environment)

    def look(self, *words: str) -> "subprocess.CompletedProcess[str]":
        """Runs a command for the test's own checks."""
        command = [self.walk.program, *words]
        return subprocess.run(command, cwd=self.walk.folder, env=self.environment, capture_output=True, text=True)

    def report(self, *words: str) -> Any:
        done = self.look(*words, "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def wait(self, condition: str) -> None:
        done = self.look("wait", "--until", condition, "--timeout", str(PATIENCE_SECS))
        assert done.returncode == 0, done.stderr

    def claimable(self) -> int:
        (offer,) = self.report("status")["offers"]
        return int(offer["claimable"])


class Walk:
    def __init__(self, program: str, folder: Path, stack: ExitStack) -> None:
        self.program, self.folder, self.stack = program, folder, stack
        self.terminals: list[Terminal] = []
        self.commands = commands_of("public.md", "Launch it")
        self.relay = free_address()
        self.values = {"URL": f"http://{self.relay}"}
        self.founder = Person(self, "founder", 1)
        self.owners = [Person(self, f"owner{number}", number) for number in (2, 3, 4)]
        self.strangers = [Person(self, f"stranger{number}", number) for number in (5, 6)]

    def start(self, words: list[str], environment: dict[str, str]) -> Terminal:
        terminal = Terminal(words, self.folder, environment)
        self.stack.callback(terminal.close)
        self.terminals.append(terminal)
        return terminal

    def take(self, role: str, name: str) -> list[str]:
        """Returns the page's next command, which must be this one."""
        words = self.commands.pop(0)
        assert (role_of(words), words[1]) == (role, name), f"expected `{name}` of the {role}, found {words}"
        filled = {word for word in words if re.search(r"[A-Z]{2}|[0-9a-f]{4}\b", word) and not word.isdigit()}
        assert name == "init" or filled <= PLACEHOLDERS, f"{words} needs {filled - PLACEHOLDERS}"
        return words

    def begin_chain(self) -> None:
        script = self.start([str(ROOT / "launch/contracts/local.sh"), free_address().split(":")[1]], dict(os.environ))
        found = script.expect(r"NODE +(\S+)\s+TOKEN +(\S+)\s|skipped: .*\n")
        if not found[1]:
            print(found[0], file=sys.stderr)
            sys.exit(3)
        self.values["NODE"], self.values["TOKEN"] = found[1], found[2]
        self.anvil = Anvil(found[1])

    def ask(self, contract: str, function: str, argument: str = "") -> int:
        selector = self.anvil("web3_sha3", "0x" + function.encode().hex())[:10]
        data = selector + (argument and argument[2:].rjust(64, "0"))
        return int(self.anvil("eth_call", {"to": contract, "data": data}, "latest"), 16)

    def balance(self, account: str) -> int:
        return self.ask(self.values["TOKEN"], "balanceOf(address)", account)

    def launch(self) -> None:
        founder = self.founder
        self.take("founder", "init")
        small_run, relay = commands_of("public.md", "Rehearse it")
        # The page's text would be downloaded.
        (self.folder / "text.txt").write_text("".join(f"line {line}: the quick brown fox\n" for line in range(80_000)))
        small_run[small_run.index("--text") + 1] = "text.txt"
        founder.type(small_run).finish()
        founder.type(self.take("founder", "doctor")).finish()
        self.take("founder", "relay")
        assert relay[1:3] == ["relay", "--bind"]
        founder.type(relay[:3], self.relay).expect(self.relay.split(":")[1])
        peer = founder.type(self.take("founder", "new"))
        self.values["INVITATION"] = peer.expect(r"Each owner joins with: murmur join (\S+)\s")[1]
        join = self.take("owner", "join")
        for owner in self.owners:
            owner.type(join).answer(r"Accept these duties\?", "y")
        peer.answer("All owners are here", "yes")
        self.values["TICKET"] = peer.expect(r"Others can join with: murmur join (\S+)\s")[1]
        join = self.take("stranger", "join")
        for stranger in self.strangers:
            stranger.type(join)
        founder.type(self.take("founder", "web"), "--bind", free_address()).expect("http")

    def offer(self) -> str:
        """Returns the contract's address, which the test needs for its checks."""
        words = self.take("founder", "offer")
        self.budget = int(words[words.index("--budget") + 1]) * UNITS_OF_A_COIN
        said = self.founder.type(words).finish()
        print(said)
        for text in ("3 of 4 validators' keys", "to create the contract `Offers`", "an hour of an RTX 3090 earns"):
            assert text in said, f"the offer does not say {text!r}"
        contract: str = re.findall(r"in the contract (0x\w+)", said)[0]
        assert self.balance(contract) == self.budget
        # No point is final this early, so the contract pays for all of them.
        assert self.ask(contract, "settledPrice()") == 0
        return contract

    def train(self) -> None:
        for person in [self.founder, *self.owners, *self.strangers]:
            person.wait("ended")

    def pay(self, contract: str) -> int:
        """Returns the sum of all payments."""
        price, members = self.ask(contract, "price()"), self.founder.report("payout")["members"]
        owed = {member["address"].lower(): int(member["points"]) * price // 10**12 for member in members}
        assert len(owed) == 6 and all(owed.values()), f"not all six members have earned money: {members}"
        claim = self.take("stranger", "payout")
        for stranger in self.strangers:
            assert (stranger.claimable(), self.balance(stranger.address)) == (owed[stranger.address], 0)
            stranger.type(claim).finish()
            assert (stranger.claimable(), self.balance(stranger.address)) == (0, owed[stranger.address])
        self.founder.type(self.take("founder", "payout")).finish()
        assert {address: self.balance(address) for address in owed} == owed
        assert all(owner.address in owed for owner in self.owners)
        paid = sum(owed.values())
        assert self.balance(contract) == self.budget - paid
        assert 4 * paid > self.budget, f"the run has spent only {paid} of {self.budget}"
        return paid

    def count_commands(self) -> None:
        assert not self.commands, f"the page has further commands: {self.commands}"
        assert self.founder.typed <= 7, f"the founder has typed {self.founder.typed} commands"
        assert [person.typed for person in self.owners + self.strangers] == [1, 1, 1, 2, 2]

    def refund(self, contract: str) -> None:
        (refund,) = commands_of("sponsor.md", "Take back the rest")
        sponsor = f"{self.ask(contract, 'sponsor()'):#042x}"
        had, rest = self.balance(sponsor), self.ask(contract, "unearned()")
        assert "Repeat this command from" in self.founder.type(refund).finish(1)
        self.anvil("evm_increaseTime", FOUR_WEEKS)
        self.anvil("evm_mine")
        self.founder.type(refund).finish()
        # Each member's payment is rounded down, and the contract keeps these fractions.
        assert self.balance(sponsor) == had + rest and self.balance(contract) < 6

    def run(self) -> None:
        self.begin_chain()
        self.launch()
        contract = self.offer()
        self.train()
        paid = self.pay(contract)
        self.count_commands()
        print(f"{self.founder.typed} commands of the founder have paid six members {paid} of {self.budget} units")
        self.refund(contract)


def main() -> None:
    with ExitStack() as stack:
        walk = Walk(os.path.realpath(sys.argv[1]), Path(stack.enter_context(tempfile.TemporaryDirectory())), stack)
        try:
            walk.run()
        except Exception:
            for terminal in walk.terminals:
                print(f"---- {terminal.words[-1][:200]}\n{terminal.text()[-3000:]}", file=sys.stderr)
            raise


if __name__ == "__main__":
    main()
