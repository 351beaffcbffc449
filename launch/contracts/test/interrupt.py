"""Kills a command at each of its requests, runs it again, and checks that the money has moved exactly once.

Usage: interrupt.py ANVIL_URL PEER_DIR ACCOUNT CONTRACT:CALL... -- COMMAND.... The answers to the calls must end up as
after a single run of the command. The chain is left as it was.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from threading import Thread

from provider import Anvil, serve

SEND = "eth_sendRawTransaction"
# What becomes of the transaction at whose request the command dies.
FATES = ["runs", "is lost", "waits for a block", "loses its nonce", "runs, but has no receipt"]


class Trial:
    def __init__(self, anvil, journals, account, probes, command):
        self.anvil, self.journals, self.account, self.probes, self.command = anvil, journals, account, probes, command
        self.methods, self.last, self.fate, self.hidden, self.process = [], None, None, None, None
        server = serve(self.answer)
        Thread(target=server.serve_forever, daemon=True).start()
        self.environment = {**os.environ, "ETH_RPC_URL": f"http://127.0.0.1:{server.server_port}"}

    def answer(self, method, params):
        self.methods.append(method)
        if len(self.methods) - 1 == self.last:
            self.process.kill()
            if method == SEND:
                self.meet_fate(params)
            return 502, ""
        if method == "eth_blockNumber":
            self.anvil("anvil_mine", "0x2", "0x0")
            self.anvil("evm_setAutomine", True)
        if method == "eth_getTransactionReceipt" and params[0] == self.hidden:
            return 200, {"result": None}
        return 200, self.anvil.reply(method, params)

    def meet_fate(self, params):
        if self.fate == "loses its nonce":
            self.anvil("eth_sendTransactionSync", {"from": self.account, "to": self.account})
        elif self.fate != "is lost":
            self.anvil("evm_setAutomine", self.fate != "waits for a block")
            sent = self.anvil(SEND, *params)
            self.hidden = sent if self.fate == "runs, but has no receipt" else None

    def state(self):
        return [self.anvil("eth_call", {"to": to, "data": data}, "latest") for to, data in self.probes]

    def start(self):
        self.process = subprocess.Popen(
            self.command, env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        output = self.process.communicate()[0]
        return self.process.returncode, output

    def run(self, last=None, fate=None):
        """Runs the command, which dies at the request number `last`, and then again. Returns the state afterwards."""
        snapshot = self.anvil("evm_snapshot")
        self.methods, self.last, self.fate, self.hidden = [], last, fate, None
        code, output = self.start()
        self.was_killed, self.last = code == -9, None
        if self.was_killed:
            code, output = self.start()
        assert code == 0 or "was already slashed" in output, f"request {last}, {fate}: {output}"
        self.anvil("evm_mine")
        state = self.state()
        self.anvil("evm_revert", snapshot)
        shutil.rmtree(self.journals, ignore_errors=True)
        return state


def main():
    url, peer, account, *rest = sys.argv[1:]
    probes, command = [probe.split(":") for probe in rest[: rest.index("--")]], rest[rest.index("--") + 1 :]
    trial = Trial(Anvil(url), Path(peer) / "offers", account, probes, command)
    before, expected = trial.state(), trial.run()
    assert before != expected, "the command changes nothing"
    last, kills = 0, 0
    while last == 0 or trial.was_killed:
        for fate in FATES:
            found = trial.run(last, fate)
            assert found == expected, f"killed at request {last}, which {fate}: expected {expected}, found {found}"
            kills += trial.was_killed
            if trial.methods[last : last + 1] != [SEND]:
                break
        last += 1
    assert kills > 10, f"only {kills} runs were killed"
    print(f"{' '.join(filter(str.isalpha, command[1:3]))}: killed {kills} times, at {last - 1} requests; the money moved once each time")


if __name__ == "__main__":
    main()
