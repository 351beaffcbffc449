"""Lets a run's founder pay its members on a local chain, and tries to take the money back whenever the founder's peer is away."""

import csv
import json
import subprocess
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from .computer import Computer, Failure, Json

CONTRACTS = Path(__file__).resolve().parents[3] / "contracts"
# The key of the first account of every chain of anvil.
KEY = "ac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80"
NODE = "http://127.0.0.1:8545"
# A point costs one unit of the coin.
PRICE, AMOUNT = 10**12, 1_000_000
# A contract refuses a refund for four weeks after its last statement.
WAITING_SECS = 29 * 86400


@dataclass(frozen=True)
class Tools:
    anvil: str
    cast: str
    # The code that creates the coin.
    coin: str


def install_tools() -> Tools:
    script = f'source "{CONTRACTS}/tools.sh"; tool anvil; tool cast; "$forge" inspect Dollar bytecode'
    return Tools(*subprocess.run(["bash", "-c", script], check=True, stdout=subprocess.PIPE, text=True).stdout.split())


class Sponsor:
    """The chain runs on the founder's computer, so all commands about money run there."""

    def __init__(self, founder: Computer, tools: Tools) -> None:
        self.founder, self.tools, hosts = founder, tools, founder.hosts
        (hosts.folder / "sponsor.key").write_text(KEY)
        self.sending = ["--rpc", NODE, "--send", "--key-file", "sponsor.key"]
        with (hosts.folder / "chain.log").open("w") as log:
            chain = hosts.spawn([*hosts.inside(founder.number), tools.anvil, "--host", "127.0.0.1"], log)
        while "Listening on" not in (hosts.folder / "chain.log").read_text():
            if chain.poll() is not None:
                raise SystemExit("the chain has not started")
            time.sleep(0.1)
        self.coin = json.loads(self.cast("send", "--json", "--private-key", KEY, "--create", tools.coin))["contractAddress"]
        self.contract = self.offer(founder, since=0)

    def offer(self, peer: Computer, since: int) -> str:
        terms = ["--price", PRICE, "--amount", AMOUNT, "--since", since, "--ticket", "none", "--trust-one-key"]
        sent = self.founder.ask("offer", "--token", self.coin, *terms, *self.sending, "--json", "--dir", peer.name)
        return str(json.loads(sent)["calls"][-1]["contract"])

    def cast(self, *words: str) -> str:
        command = [*self.founder.hosts.inside(self.founder.number), self.tools.cast, *words]
        environment = {"ETH_RPC_URL": NODE, "PATH": self.founder.environment["PATH"]}
        return subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout

    def balance(self, account: str) -> int:
        return int(self.cast("call", self.coin, "balanceOf(address)(uint256)", account).split()[0])

    def try_refund(self, peer: Computer) -> str:
        """Asks for a refund with the records of `peer`, four weeks later. Returns the answer."""
        self.cast("rpc", "evm_increaseTime", str(WAITING_SECS))
        self.cast("rpc", "evm_mine")
        done = self.founder.run("payout", "refund", self.contract, *self.sending, "--dir", peer.name)
        return (done.stdout + done.stderr).strip().rpartition("\n")[2][:200]

    def check(self, peer: Computer) -> Json:
        return dict(json.loads(self.founder.ask("payout", "check", self.contract, "--rpc", NODE, "--json", "--dir", peer.name)))

    def replace_contract(self, finished: Computer) -> None:
        """Does what the book asks of a sponsor whose contract has lost its signers."""
        if self.check(finished)["waiting_round"]:
            self.founder.ask("payout", "claim", self.contract, "--all", *self.sending, "--dir", finished.name)
        answer = self.try_refund(finished)
        if "its signers were away" not in answer:
            raise Failure(f"a refund passes over the points that its contract cannot learn of: {answer}")
        self.contract = self.offer(finished, self.check(finished)["round"])

    def settle(self, finished: Computer) -> list[str]:
        """Pays all members and the sponsor after the run's end. Returns the accounts that have got a wrong amount."""
        owed: Counter[str] = Counter()
        for _, account, points, *_ in list(csv.reader(finished.ask("payout", "--csv", "--dir", finished.name).splitlines()))[1:]:
            owed[account] += int(points)
        if not owed:
            raise Failure("the run pays nobody")
        if not self.check(finished)["follows_run"]:
            self.replace_contract(finished)
        self.founder.ask("payout", "claim", self.contract, "--all", *self.sending, "--dir", finished.name)
        answer = self.try_refund(finished)
        paid = {account: self.balance(account) for account in owed}
        problems = [f"{one} has {paid[one]} coins for {owed[one]} points" for one in owed if paid[one] != owed[one]]
        left = self.balance(self.contract)
        return problems + [f"the contract keeps {left} coins after the refund: {answer}"] * (left > 0)
