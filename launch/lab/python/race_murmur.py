"""Murmur's arm of the race: four members with the run file of `murmur init`, and with audits."""

import json
import re
import shutil
import subprocess
import sys
from collections import Counter
from itertools import accumulate
from pathlib import Path

from far_hosts import Hosts
from race_heat import PING_MS, SHARE, WORKERS, Heat, Saved, wait_for
from race_model import CONTEXT, LAYERS
from shares import Share, share
from swarm import Event, Swarm

FOUNDER = "0"
OPTIONS = ["--relay=none", "--device=cpu", "--threads=1"]
# The founder keeps about this many models of a run.
KEPT = 25


def output_of(*command: object, within: Share | None = None) -> str:
    words = [str(word) for word in command]
    done = subprocess.run(words, capture_output=True, text=True, check=False, preexec_fn=within.enter if within else None)
    if done.returncode:
        sys.exit(f"{' '.join(words)} ended with {done.returncode}:\n{done.stderr or done.stdout}")
    return done.stdout


def random_model(murmur: Path, data: Path, seed: int, folder: Path) -> Path:
    """No preset has the race's shape. So this exports the model of a run whose one step is too small to teach it anything."""
    shape = [f"model.layers={LAYERS}", "model.family=qwen3", f"model.max_seq_len={CONTEXT}", f"text={json.dumps([str(data)])}"]
    step = [f"training.init_seed={seed}", "training.optimizer.lr=1e-9", "training.max_inner_steps=1"]
    shutil.rmtree(folder, ignore_errors=True)
    settings = (f"--set={one}" for one in shape + step)
    output_of(murmur, "train", "demo", *settings, "--rounds=1", "--threads=1", "--dir", folder / "run")
    output_of(murmur, "export", "--dir", folder / "run", folder / "model")
    return folder / "model"


def run_file(murmur: Path, data: Path, heat: Heat, folder: Path, *more: str) -> str:
    model = random_model(murmur, data, heat.turn, folder / "random")
    members = [f"--members={WORKERS}", "--card=cpu", "--cores=1", f"--line={heat.mbit}", f"--ping={PING_MS}"]
    return output_of(murmur, "init", "--model", model, "--text", data, f"--tokens={heat.tokens}", *members, *more)


def tokens_per_sec(murmur: Path, data: Path, heat: Heat, folder: Path) -> str:
    """Lets `murmur doctor` measure a member within its share."""
    (folder / "run.toml").write_text(run_file(murmur, data, heat, folder))
    with share(0) as member:
        member.limit(SHARE)
        report = output_of(murmur, "doctor", folder / "run.toml", "--json", "--dir", folder, *OPTIONS, within=member)
    return str(json.loads(report)["run"]["tokens_per_sec"])


class Peers:
    def __init__(self, heat: Heat, data: Path, murmur: Path, speed: str, hosts: Hosts, shares: list[Share]) -> None:
        written = run_file(murmur, data, heat, hosts.folder, f"--tokens-per-sec={speed}")
        self.heat, self.swarm = heat, Swarm(hosts.folder / "peers", written)
        home, rounds = self.swarm.home, int(re.findall(r"has ([\d,]+) round", written)[0].replace(",", ""))

        def start(host: int, *command: str) -> None:
            words = [*hosts.inside(host), str(murmur), *command, f"--dir={home / str(host)}", *OPTIONS]
            self.swarm.start(str(host), words, shares[host].enter)

        own = [f"--wait-for={WORKERS}", f"--keep-every={max(1, rounds // KEPT)}"]
        start(0, "new", str(home / "run.toml"), *own)
        for host in range(1, WORKERS):
            # Like the workers of the other arms, all members have the text.
            shutil.copytree(data, home / str(host) / "data")
            start(host, "join", self.swarm.ticket(FOUNDER, 120))
        # A peer's start-up ends with the evaluation of the first model.
        wait_for(lambda: all((home / name / "held-out.json").exists() for name in self.swarm.processes), self, home)

    def rounds(self) -> list[Event]:
        return [event for event in self.swarm.rounds(FOUNDER).values() if event["tokens"]]

    def start(self) -> float:
        wait_for(self.rounds, self, self.swarm.home)
        first = self.rounds()[0]
        return float(first["t"] - first["round_secs"])

    def saved(self) -> list[Saved]:
        rounds, folder, found = self.rounds(), self.swarm.home / FOUNDER, []
        for event, tokens in zip(rounds, accumulate(event["tokens"] for event in rounds), strict=True):
            kept, last = folder / f"kept/round-{event['round']}/model.safetensors", folder / "snapshots/current.safetensors"
            if tokens < self.heat.tokens:
                found += [Saved(event["t"], tokens, kept)] * kept.exists()
            elif json.loads(last.with_suffix(".json").read_text())["model_root"] == event["model_root"]:
                self.check()
                found.append(Saved(event["t"], tokens, last))
        return found

    def has_failed(self) -> bool:
        return any(process.poll() for process in self.swarm.processes.values())

    def check(self) -> None:
        """Fails the heat unless all members had the same model after each record, and no audit found a mismatch."""
        roots = {(one["record"], one["model_root"]) for name in self.swarm.processes for one in self.swarm.rounds(name).values()}
        verdicts = Counter(event["verdict"] for event in self.swarm.events(FOUNDER, "audit"))
        if len(roots) != len(dict(roots)) or verdicts["mismatch"]:
            sys.exit(f"Murmur's members disagree; their logs are in {self.swarm.home}")
        replays = sum(self.swarm.said(name).count("replaying them") for name in self.swarm.processes)
        print(f"equal models after {len(roots)} records; {replays} replays; recorded: {dict(verdicts)}", file=sys.stderr)
