#!/usr/bin/env python3
"""Runs real peers on this machine, each a process of the real binary. Measures how soon they agree on a round, how soon
they notice a killed peer, and whether one machine gains by joining as many peers.

    launch/lab/python/real_peers.py crash --peers 16      # time to agree, then one SIGKILL
    launch/lab/python/real_peers.py crowd --peers 64      # a tenth is killed; the others must go on with one model
    launch/lab/python/real_peers.py sybils --names 10     # one core as one peer, then as ten, beside an honest core

Needs a release build (target/release/murmur), or the program that MURMUR_BINARY names. Prints JSON. `--keep DIR`
keeps the peers' folders and logs.

A crowd's heartbeats grow with the square of its size. If they fill the cores, `crowd --slow-clocks 4` lets the peers'
clocks run four times slower. That needs a C compiler (`cc`). The report's times are real seconds.
"""

import argparse
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
MURMUR = os.environ.get("MURMUR_BINARY", ROOT / "launch" / "murmur")

RUN = """
name = "bench"
text = ["text.txt"]
[model]
dim = {dim}
layers = 1
heads = 2
ffn = {ffn}
[training]
seq_len = {seq}
batch_sequences = 2
max_inner_steps = {steps}
[membership]
round_batches = {batches}
weight_delay = 1
weight_window = 6
regroup_secs = {regroup}
[timing]
train_secs = {train}
collect_secs = {collect}
fetch_secs = {fetch}
view_timeout_secs = {view}
[storage]
snapshot_rounds = 8
{more}
"""
# The model's shape in measurements that do not depend on it.
TINY = {"dim": 32, "ffn": 64, "seq": 32}
USUAL = {"fetch": 2.0, "view": 1.0, "more": ""}


class Peer:
    all = []
    # Variables that all peers get besides this process's own.
    variables: dict[str, str] = {}

    def __init__(self, home: Path, name: str, *args: str, core: int | None = None) -> None:
        self.home, self.name, self.dir = home, name, home / name
        log = open(home / f"{name}.log", "ab")
        here = ["--relay", "none", "--bind", "127.0.0.1:0"]
        command = [MURMUR, *args, "--dir", name, *here, "--threads", "1"]
        if core is not None:
            command = ["taskset", "--cpu-list", str(core), *command]
        self.process = subprocess.Popen(command, cwd=home, stdout=log, stderr=log, env=os.environ | Peer.variables)
        Peer.all.append(self)

    def status(self):
        try:
            return json.loads((self.dir / "status.json").read_text())
        except (OSError, ValueError):
            return {}

    def events(self, kind: str) -> list[dict[str, Any]]:
        try:
            lines = (self.dir / "events.jsonl").read_text().splitlines()
        except OSError:
            return []
        return [json.loads(line) for line in lines if f'"ev":"{kind}"' in line and line.endswith("}")]

    def rounds(self) -> list[dict[str, Any]]:
        return self.events("round_decided")

    def memory(self):
        """Returns the resident memory in bytes, without mapped files such as libtorch and the record store."""
        fields = dict(line.split(":", 1) for line in Path(f"/proc/{self.process.pid}/status").read_text().splitlines())
        return int(fields["RssAnon"].split()[0]) * 1024

    def cpu_secs(self) -> float:
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def kill(self) -> None:
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()


def until(what: str, seconds: float, holds: Callable[[], Any], pause: float = 0.1) -> Any:
    begun = time.monotonic()
    while not (value := holds()):
        if time.monotonic() - begun > seconds:
            sys.exit(f"not within {seconds} s: {what}")
        time.sleep(pause)
    return value


def start(home, count, core=lambda number: None, wait=until, wave=None, **shape):
    """Starts `count` peers, and waits until all are members. `core` maps a peer's number to its CPU core, or to None
    for any core. `wait` replaces `until`. After each `wave` of joins, waits for a round that counts all peers so far.
    """
    rng = random.Random(7)
    words = ["peer", "round", "record", "weight", "ledger", "shard", "model", "gradient"]
    (home / "text.txt").write_text("\n".join(" ".join(rng.choices(words, k=12)) for _ in range(4000)))
    (home / "run.toml").write_text(RUN.format(**(TINY | USUAL | shape)))
    peers = [Peer(home, "p0", "new", "run.toml", core=core(0))]
    wait("the founder's first round", 60, lambda: len(peers[0].rounds()) >= 1)
    ticket = subprocess.run([MURMUR, "ticket", "--dir", "p0"], cwd=home, capture_output=True, text=True, check=True)
    for i in range(1, count):
        peers.append(Peer(home, f"p{i}", "join", ticket.stdout.strip(), core=core(i)))
        if wave and i % wave == 0:
            count_all = lambda: any(len(line["contributors"]) == len(peers) for line in peers[0].rounds())
            wait(f"the work of {len(peers)} members", 300, count_all, 0.5)
    full = lambda: all(len(peer.status().get("members", [])) == count for peer in peers)
    wait(f"{count} members", 300, full, 0.5)
    return peers


def crash(home, count):
    peers = start(home, count, steps=80, batches=20 * count, train=4.0, collect=6.0, regroup=60.0)
    begun = time.time()
    settled = lambda: [line for line in peers[0].rounds() if line["t"] > begun + 60]
    rounds = until("ten rounds", 300, lambda: len(settled()) >= 10 and settled(), 1.0)
    victim = peers.pop(count // 2)
    me = next(line for line in (victim.dir / "events.jsonl").read_text().splitlines() if '"started"' in line)
    me = json.loads(me)["peer"]
    victim.kill()
    killed = time.time()

    def unheard(peer):
        states = {member["id"]: member["state"] for member in peer.status().get("members", [])}
        # A member that was evicted in the meantime is no longer listed.
        return bool(states) and states.get(me) != "training"

    noticed = {}
    def all_noticed():
        for peer in peers:
            if peer.name not in noticed and unheard(peer):
                noticed[peer.name] = time.time() - killed
        return len(noticed) == len(peers)
    until("the crash is noticed", 60, all_noticed, 0.02)
    decided = lambda: [line for line in peers[0].rounds() if line["t"] > killed]
    after = until("four rounds more", 200, lambda: len(decided()) >= 4 and decided())
    spans = [b["t"] - a["t"] for a, b in zip(rounds, rounds[1:])]
    spans_after = [after[0]["t"] - killed] + [b["t"] - a["t"] for a, b in zip(after, after[1:])]
    return {
        "peers": count,
        "agree_secs_median": statistics.median(line["agree_secs"] for line in rounds),
        "agree_secs_worst": max(line["agree_secs"] for line in rounds),
        "round_secs_median": statistics.median(spans),
        "counted_median": statistics.median(len(line["contributors"]) for line in rounds),
        "crash_noticed_by_all_secs": max(noticed.values()),
        "rounds_after_the_crash_secs": [round(span, 2) for span in spans_after],
    }


def available_gib() -> float:
    fields = dict(line.split(":", 1) for line in Path("/proc/meminfo").read_text().splitlines())
    return int(fields["MemAvailable"].split()[0]) / 2**20


def problems_of(survivors: list[Peer], ids: set[str], last: range) -> list[str]:
    """Checks that the survivors have one chain of models, that nobody is banned, and that all count in `last`."""
    problems = []
    logs = [{line["round"]: line for line in peer.rounds()} for peer in survivors]
    for number in last:
        lines = [log[number] for log in logs if number in log]
        if len(lines) < len(logs):
            problems.append(f"{len(logs) - len(lines)} survivors have not logged round {number}")
        if len(models := {(line["branch"], line["record"], line["model_root"]) for line in lines}) != 1:
            problems.append(f"round {number} has {len(models)} different branches, records or models")
        if missing := {one for line in lines for one in ids - set(line["contributors"])}:
            problems.append(f"{len(missing)} survivors do not count in round {number}")
    if banned := {line["member"] for peer in survivors for line in peer.events("slashed")}:
        problems.append(f"honest members are banned: {sorted(banned)}")
    return problems


def slow_clocks(home: Path, factor: int) -> None:
    """Makes the clocks of all peers that start from now on `factor` times slower."""
    source, library = Path(__file__).with_name("slow_clock.c"), home.resolve() / "slow_clock.so"
    try:
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", f"-DFACTOR={factor}", "-o", library, source, "-ldl"], check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot compile {source.name}: {error}; --slow-clocks needs a C compiler")
    Peer.variables["LD_PRELOAD"] = str(library)


def crowd(home: Path, count: int, slow: int, limit_secs: float, spare_gib: float) -> dict[str, Any]:
    """Lets `count` peers train one step a round, and kills a tenth of them, the founder among them. Their clocks run
    `slow` times slower.
    """
    if slow > 1:
        slow_clocks(home, slow)
    begun, victims = time.time(), []

    def wait(what: str, _seconds: float, holds: Any, _pause: float = 0.0) -> Any:
        def guarded() -> Any:
            if available_gib() < spare_gib:
                sys.exit(f"less than {spare_gib} GiB of memory are left; take fewer --peers")
            if ended := [peer.name for peer in Peer.all if peer not in victims and peer.process.poll() is not None]:
                sys.exit(f"peers have ended by themselves: {ended}; --keep DIR keeps their logs")
            return holds()

        print(f"{time.time() - begun:4.0f} s: waiting for {what}", file=sys.stderr)
        return until(what, round(begun + limit_secs - time.time()), guarded, 1.0)

    def after_rounds(peers: list[Peer], more: int) -> range:
        first = max(peer.status()["round"] for peer in peers) + 1
        wait(f"{more} rounds", 0, lambda: all(peer.status()["round"] >= first + more - 1 for peer in peers))
        return range(first, first + more)

    # All peers share this machine's cores, so the deadlines grow with their number, and nobody's speed is tested.
    unit = count / slow
    timing = {"train": unit, "collect": 1.5 * unit, "fetch": unit / 4, "view": unit / 4, "regroup": 8 * unit}
    more = "[verification]\nspeed_test_secs = 0"
    # Peers that start all at once take so long that the founder runs ahead, and evicts them for delivering nothing.
    peers = start(home, count, wait=wait, wave=8, steps=1, batches=count, more=more, **timing)
    joined, cpu = time.time() - begun, sum(peer.cpu_secs() for peer in peers)
    steady = after_rounds(peers, 4)[1:]
    cores = (sum(peer.cpu_secs() for peer in peers) - cpu) / (time.time() - begun - joined)
    own = [[line for line in peer.rounds() if line["round"] in steady] for peer in peers]
    uploads = [statistics.mean(line["bytes_sent"] for line in lines) for lines in own if lines]
    lines = [line for lines in own for line in lines]
    memory = [peer.memory() / 1e6 for peer in peers]

    victims += [peers[0], *random.Random(7).sample(peers[1:], -(-count // 10) - 1)]
    survivors = [peer for peer in peers if peer not in victims]
    ids = {peer.status()["me"]["id"] for peer in survivors}
    killed = time.time()
    for victim in victims:
        victim.kill()
        time.sleep(1.0)
    wait("the evictions", 0, lambda: all({one["id"] for one in peer.status()["members"]} == ids for peer in survivors))
    evicted = time.time() - killed
    last = after_rounds(survivors, 4)[1:]
    # A peer logs a round when it has applied it, which may be after its status names the round.
    wait("the models", 0, lambda: all(any(line["round"] >= last[-1] for line in peer.rounds()) for peer in survivors))
    return {
        "peers": count,
        "killed": len(victims),
        "slow_clocks": slow,
        "all_joined_secs": round(joined, 1),
        "round_secs_median": round(slow * statistics.median(line["round_secs"] for line in lines), 2),
        "agree_secs_median": round(slow * statistics.median(line["agree_secs"] for line in lines), 2),
        "agree_secs_worst": round(slow * max(line["agree_secs"] for line in lines), 2),
        "cores_used": round(cores, 2),
        "memory_mb_median": round(statistics.median(memory)),
        "memory_mb_largest": round(max(memory)),
        "upload_bytes_mean": round(statistics.mean(uploads)),
        "largest_upload_by_mean": round(max(uploads) / statistics.mean(uploads), 2),
        "all_evicted_secs": round(evicted, 1),
        "last_round": last[-1],
        "branch": survivors[0].status()["branch"],
        "problems": problems_of(survivors, ids, last),
    }


def one_core(home, names):
    """Runs three honest peers on one core, and `names` peers of one owner on another. Returns the owner's share of the
    tokens, the points and the weight, after the weight has adapted to the work.
    """
    home.mkdir()
    shape = {"dim": 96, "ffn": 192, "seq": 64, "steps": 1000, "batches": 4000, "train": 6.0, "collect": 9.0, "regroup": 60.0}
    peers = start(home, 3 + names, lambda number: 0 if number < 3 else 1, **shape)
    look = lambda: {member["id"]: member for member in peers[0].status().get("members", [])}
    rounds = lambda: peers[0].status()["round"]
    settled = rounds() + 12
    until("weight follows work", 600, lambda: rounds() >= settled, 0.5)
    before, begun = look(), rounds()
    until("twelve rounds more", 600, lambda: rounds() >= begun + 12, 0.5)
    after = look()
    mine = {peer.status()["me"]["id"] for peer in peers[3:]}
    share = lambda of: sum(of(one) for one in mine) / sum(of(one) for one in after)
    report = {
        "names": names,
        "share_of_tokens": round(share(lambda one: after[one]["tokens"] - before[one]["tokens"]), 3),
        "share_of_points": round(share(lambda one: after[one]["points"] - before[one]["points"]), 3),
        "share_of_weight": round(share(lambda one: after[one]["weight"]), 3),
    }
    for peer in peers:
        peer.kill()
    return report


def sybils(home, names):
    """Compares the gains of one core that joins as one peer, and as `names` peers."""
    return [one_core(home / f"names-{count}", count) for count in (1, names)]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keep", type=Path, metavar="DIR", help="a folder to create for the peers")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("crash").add_argument("--peers", type=int, default=16)
    many = commands.add_parser("crowd")
    many.add_argument("--peers", type=int, default=64, choices=range(4, 129), metavar="4..128")
    many.add_argument("--slow-clocks", type=int, default=1, choices=range(1, 17), metavar="1..16", help="a factor")
    many.add_argument("--limit-secs", type=float, default=1800, help="fail after this time")
    many.add_argument("--spare-gib", type=float, default=6, help="fail if less memory is left")
    commands.add_parser("sybils").add_argument("--names", type=int, default=10)
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    with tempfile.TemporaryDirectory() as home:
        if args.keep:
            home = args.keep
            home.mkdir()
        try:
            runs = {
                "crash": lambda: crash(Path(home), args.peers),
                "crowd": lambda: crowd(Path(home), args.peers, args.slow_clocks, args.limit_secs, args.spare_gib),
                "sybils": lambda: sybils(Path(home), args.names),
            }
            report = runs[args.command]()
            print(json.dumps(report, indent=1))
            if args.command == "crowd" and report["problems"]:
                sys.exit(1)
        finally:
            # Stops all peers, even after an error. All get the signal first, since a crowd makes each wait long.
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            for peer in Peer.all:
                peer.process.kill()
            for peer in Peer.all:
                peer.process.wait()


if __name__ == "__main__":
    main()
