"""Friends fine-tune a model by LoRA with the README's commands, each on one core and on an emulated line. Needs root.

    python3 launch/lab/python/journey.py target/release/murmur MODEL_FOLDER train.jsonl OUT --held-out test.jsonl

The founder has the model from `init`, and the others fetch it from a stand-in for the Hub. The clock runs from `murmur new`
until all peers have exited. With --held-out, one friend then does the same job alone with peft, and transformers judges both
models; that needs torch, transformers and peft, and texts with the fields `question` and `answer`.

Prints one JSON object. OUT gets the run file, the peers' logs and events, and the exported model.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from far_hosts import Hosts, Line, Process, far_hosts

HUB_PORT = 8000
QUEUE_MS = 100
# A run that takes longer than this many seconds has hung.
PATIENCE = 3600


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ["murmur", "model", "text", "out"]:
        parser.add_argument(name, type=lambda text: Path(text).resolve())
    parser.add_argument("--held-out", type=Path)
    parser.add_argument("--tokens", type=int, default=100_000)
    parser.add_argument("--friends", type=int, default=2)
    parser.add_argument("--line", default="100/20", help="Mbit/s down and up")
    parser.add_argument("--ping", type=float, default=40, help="the round trip between two hosts, in ms")
    parser.add_argument("--loss", type=float, default=0.1, help="the percentage of packets that get lost")
    parser.add_argument("--hub-mbit", type=float, default=1000, help="the upload of the stand-in for the Hub")
    parser.add_argument("--tokens-per-sec", help="one friend's speed, for the forecast; without it, `init` chooses")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="passed to `murmur new`")
    return parser.parse_args()


class Friends:
    """Runs the friends' commands. The Hub is the last host."""

    def __init__(self, hosts: Hosts, args: argparse.Namespace) -> None:
        self.hosts, self.args, self.cores = hosts, args, sorted(os.sched_getaffinity(0))

    def environment(self, friend: int) -> dict[str, str]:
        home, hub = self.hosts.folder / f"home{friend}", self.hosts.address(self.args.friends)
        places = {"XDG_CACHE_HOME": f"{home}/cache", "XDG_DATA_HOME": f"{home}/data", "HF_HOME": f"{home}/hf"}
        foreign = ("HF_", "HUGGING", "TRANSFORMERS_", "MURMUR_")
        own = {name: value for name, value in os.environ.items() if not name.startswith(foreign)}
        return own | places | {"HF_ENDPOINT": f"http://{hub}:{HUB_PORT}", "NO_PROXY": hub, "no_proxy": hub}

    def start(self, friend: int, log: Path, *words: object) -> Process:
        core = ["taskset", "--cpu-list", str(self.cores[friend % len(self.cores)])]
        command = [*self.hosts.inside(friend), *core, *map(str, [self.args.murmur, *words])]
        with log.open("w") as file:
            return self.hosts.spawn(command, file, self.environment(friend))

    def ask(self, friend: int, *words: object) -> str:
        command = [*self.hosts.inside(friend), "taskset", "--cpu-list", str(self.cores[0]), self.args.murmur, *words]
        options: dict[str, Any] = {"cwd": self.hosts.folder, "env": self.environment(friend), "text": True}
        return str(subprocess.check_output(list(map(str, command)), **options))

    def start_peer(self, friend: int, *words: object) -> Process:
        local = ["--dir", f"peer{friend}", "--relay", "none", "--bind", f"{self.hosts.address(friend)}:4000"]
        return self.start(friend, self.log(friend), *words, *local, "--name", f"friend {friend + 1}")

    def log(self, friend: int) -> Path:
        return Path(self.args.out, f"peer{friend}.log")

    def start_hub(self) -> None:
        hub, log = self.args.friends, self.args.out / "hub.log"
        server = [sys.executable, str(Path(__file__).with_name("stand_in_hub.py")), str(self.args.model)]
        with log.open("w") as file:
            process = self.hosts.spawn([*self.hosts.inside(hub), *server, self.hosts.address(hub), str(HUB_PORT)], file)
        wait_for(process, log, lambda text: re.search("ready", text))


def wait_for(process: Process, log: Path, find: Callable[[str], re.Match[str] | None]) -> str:
    """Returns what `find` finds in the log of a running process."""
    while not (found := find(log.read_text())):
        if process.poll() is not None:
            sys.exit(f"{process.args!r} has ended too early:\n{log.read_text()}")
        time.sleep(0.05)
    return found[0]


def together(friends: Friends, args: argparse.Namespace) -> dict[str, Any]:
    folder, everybody = friends.hosts.folder, range(args.friends)
    friends.start_hub()
    wish = ["--model", "hf://org/model", "--text", args.text, "--lora", "--members", args.friends]
    speed = ["--tokens-per-sec", args.tokens_per_sec] if args.tokens_per_sec else []
    machine = ["--line", args.line, "--ping", args.ping, "--cores", 1, *speed]
    (args.out / "run.toml").write_text(friends.ask(0, "init", *wish, "--tokens", args.tokens, *machine))
    run = [args.out / "run.toml", *(f"--set={setting}" for setting in args.set)]
    planned = json.loads(friends.ask(0, "plan", *run, "--json"))["forecasts"][0]

    began = time.monotonic()
    peers = [friends.start_peer(0, "new", *run, "--wait-for", args.friends)]
    ticket = wait_for(peers[0], friends.log(0), lambda text: re.search(r"murmur\d\w{40,}(?=\s)", text))
    peers += [friends.start_peer(friend, "join", ticket) for friend in everybody[1:]]
    exits = [peer.wait(PATIENCE) for peer in peers]
    secs = time.monotonic() - began

    for friend in everybody:
        shutil.copy(folder / f"peer{friend}/events.jsonl", args.out / f"peer{friend}.jsonl")
    events = [json.loads(line) for line in (args.out / "peer0.jsonl").read_text().splitlines()]
    members = json.loads(friends.ask(0, "ledger", "show", "--json", "--dir", "peer0"))["members"]
    statuses = [json.loads(friends.ask(friend, "status", "--json", "--dir", f"peer{friend}")) for friend in everybody]
    friends.ask(everybody[-1], "export", "--dir", f"peer{everybody[-1]}", args.out / "model")
    return {
        "secs": round(secs, 1),
        "planned_secs": round(86_400 * planned["days"], 1),
        "exits": exits,
        "models": len({status["model_root"] for status in statuses}),
        "tokens": [member["tokens"] for member in members],
        "points": [member["vested"] for member in members],
        "audits": [event["verdict"] for event in events if event["ev"] == "audit"],
        "sent_bytes": friends.hosts.sent()[: args.friends],
    }


def main(args: argparse.Namespace) -> None:
    args.out.mkdir(parents=True)
    down, _, up = args.line.partition("/")
    home = Line(float(down), float(up or down), QUEUE_MS, args.ping / 4, args.loss / 2)
    hub = Line(1000, args.hub_mbit, QUEUE_MS, home.delay_ms, home.loss_percent)
    with tempfile.TemporaryDirectory() as folder, far_hosts([home] * args.friends + [hub], Path(folder)) as hosts:
        report = together(Friends(hosts, args), args)
    if args.held_out:
        import peft_alone

        secs, loss = peft_alone.train(args.model, args.text, args.tokens, args.held_out)
        report["loss"] = peft_alone.judge(args.out / "model", args.held_out)
        report |= {"alone_secs": secs, "alone_loss": loss, "times_as_fast": round(secs / report["secs"], 2)}
    print(json.dumps(report))


if __name__ == "__main__":
    main(arguments())
