#!/usr/bin/env python3
"""Measures how Murmur prepares, opens and passes on long texts, with the real program. Prints lines of JSON.

    launch/lab/python/text.py                  # all parts: about 15 minutes on two cores, and 3 GB of disk
    launch/lab/python/text.py prepare join     # some of: prepare kills opening join disk waiting learning

Needs `pip install blake3`. The text is the source code of the libraries that cargo has downloaded.
"""

import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from array import array
from pathlib import Path

from blake3 import blake3
from real_peers import MURMUR, Peer, until

RUN = """
text = "{text}"
model = {{ dim = {dim}, layers = 1, heads = 1, ffn = {dim} }}
training = {{ seq_len = 64, batch_sequences = {batch}, max_inner_steps = {steps}, init_seed = {seed} }}
membership = {{ round_batches = {steps} }}
timing = {{ train_secs = 30.0 }}
verification = {{ speed_test_secs = 0.0 }}
"""


def murmur(*args: str | Path) -> str:
    return subprocess.run([MURMUR, *args], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def corpus(megabytes):
    """Returns a file of JSON lines with this much text, sorted by library. Numbered copies fill it up if need be."""
    file, left = Path(f"../{megabytes}.jsonl"), megabytes * 10**6
    if not file.exists():
        sources = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"), "registry/src").rglob("*")
        sources = sorted(path for path in sources if path.suffix in (".rs", ".md") and path.is_file())
        with file.open("w") as out:
            for number, path in enumerate(itertools.cycle(sources)):
                text = f"{number}\n{path.read_text(errors='replace')[:100_000]}"
                print(json.dumps({"text": text}), file=out)
                if (left := left - len(text)) <= 0:
                    break
    return file


def rewrite(folder: str | Path, hashes: bytes, **changes: int) -> None:
    """Gives a data folder other hashes of blocks, and other values in its manifest."""
    file = Path(folder, "manifest.json")
    Path(folder, "blocks").write_bytes(hashes)
    manifest = json.loads(file.read_text()) | changes | {"blocks": blake3(hashes).hexdigest()}
    file.write_text(json.dumps(manifest, separators=(",", ":")))


def hashes_of(content: bytes, block_bytes: int) -> bytes:
    return b"".join(blake3(content[at : at + block_bytes]).digest() for at in range(0, len(content), block_bytes))


def long_text(gigabytes):
    """Writes the folder `data`, whose files are hard links to one file of 128 blocks. A token takes 4 bytes, as with a large
    vocabulary. Peers ask for blocks by number, so they gain nothing from the repetition."""
    murmur("data", "prepare", corpus(40), "--out", "data", "--seq-len", "64")
    rows, blocks, hashes = (1 << 20) // (4 * 65), 128, []
    for file in map(Path, ["data/train-00000.bin", "data/held-out-00000.bin"]):
        file.write_bytes(array("I", iter(file.read_bytes()[: blocks * rows * 65])))
        hashes.append(hashes_of(file.read_bytes(), rows * 4 * 65))
    files = gigabytes * 10**9 // (blocks << 20) + 1
    for number in range(1, files):
        os.link("data/train-00000.bin", f"data/train-{number:05}.bin")
    shape = {"block_sequences": rows, "file_blocks": blocks, "train_sequences": files * blocks * rows}
    rewrite("data", hashes[0] * files + hashes[1], masked=True, token_bytes=4, **shape)


def run_file(text="data", dim=16, batch=32, steps=20, seed=1):
    Path("run.toml").write_text(RUN.format(text=text, dim=dim, batch=batch, steps=steps, seed=seed))
    return "run.toml"


def swarm(run, joiners, *options):
    """Starts a peer that has the text, then others with a cache of 50 MB. Returns the others, and when they were started."""
    founder = Peer(Path.cwd(), "founder", "new", run, *options)
    until("the first round", 120, founder.rounds)
    ticket, begun = murmur("ticket", "--dir", "founder"), time.time()
    return [Peer(Path.cwd(), f"p{i}", "join", ticket, "--data-cache", "50MB") for i in range(joiners)], begun


def counted(peer):
    """Returns the rounds that counted a peer's work."""
    me = peer.status().get("me", {}).get("id")
    return [round for round in peer.rounds() if me in round["contributors"]]


def usage(peer, begun):
    rounds, me = counted(peer), peer.status()["me"]
    return {
        "first_counted_secs": round(rounds[0]["t"] - begun, 1),
        "fetched_mb": round(me["text"]["fetched"] / 1e6, 1),
        "fetched_per_trained_byte": round(me["text"]["fetched"] / sum(4 * one["tokens_by"][me["id"]] for one in rounds), 1),
        "disk_mb": round(sum(file.stat().st_blocks * 512 for file in (peer.dir / "data").rglob("*")) / 1e6, 1),
        "waited_secs": round(me["text"]["waited_secs"], 2),
        "trained_secs": round(sum(one["train_secs"] for one in rounds), 1),
    }


def stop_all() -> None:
    for peer in Peer.all:
        peer.kill()


def start_preparing(threads):
    shutil.rmtree("data", ignore_errors=True)
    command = [MURMUR, "data", "prepare", corpus(500), "--out", "data", "--tokenizer", "gpt2", "--seq-len", "1024", "--json"]
    return subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {"RAYON_NUM_THREADS": str(threads)})


def prepare():
    for threads in (1, 2, 8):
        process, begun = start_preparing(threads), time.monotonic()
        made, (_, _, used) = json.load(process.stdout), os.wait4(process.pid, 0)
        speed, cpu = made["text_bytes"] / 1e6 / (time.monotonic() - begun), used.ru_utime + used.ru_stime
        yield {"threads": threads, "mb_per_sec": round(speed), "cpu_secs": round(cpu, 1), "mib": used.ru_maxrss >> 10, "root": made["root"]}


def kills():
    def changed(name):
        file = Path(".data.unfinished", name)
        return file.stat().st_mtime if file.exists() else 0

    for _ in range(5):
        process, begun = start_preparing(2), time.time()
        until("the file of tokens", 60, lambda: changed("train.part") > begun)
        time.sleep(0.2)
        # A preparation saves its state every 30 seconds, and this one would end before that.
        process.send_signal(signal.SIGSTOP)
        time.sleep(30)
        process.send_signal(signal.SIGCONT)
        until("a saved state", 60, lambda: changed("state.part") > begun)
        time.sleep(0.2)
        process.kill()
        process.wait()
    made = json.loads(start_preparing(2).communicate()[0])
    yield {"earlier": made["report"]["earlier"], "root": made["root"]}


def opening():
    long_text(1000)
    murmur("train", run_file(), "--dir", "peer", "--rounds", "1", "--threads", "1")
    before = os.times()
    murmur("data", "batches", "peer", "--tokens")
    *_, user, system, secs = (now - then for now, then in zip(os.times(), before))
    yield {"secs_until_a_batch_is_printed": round(secs, 2), "cpu_secs": round(user + system, 2)}


def join():
    long_text(10)
    (peer,), begun = swarm(run_file(dim=128, batch=8), 1)
    until("a counted round", 120, lambda: counted(peer) and peer.status()["me"]["text"]["fetched"])
    stop_all()
    yield usage(peer, begun)


def disk():
    long_text(1)
    (peer,), begun = swarm(run_file(steps=80), 1)
    until("100 rounds", 1200, lambda: len(counted(peer)) >= 100, pause=1)
    stop_all()
    yield usage(peer, begun)


def waiting():
    long_text(1)
    peers, begun = swarm(run_file(dim=128, steps=160), 3, "--max-upload", "2500000")
    until("two rounds", 600, lambda: all(len(counted(peer)) >= 2 for peer in peers), pause=1)
    early = [peer.status()["me"]["text"]["waited_secs"] for peer in peers]
    until("20 rounds", 1200, lambda: all(len(counted(peer)) >= 20 for peer in peers), pause=1)
    stop_all()
    for peer, secs in zip(peers, early):
        yield usage(peer, begun) | {"waited_in_first_two_rounds": round(secs, 2)}


def learning():
    murmur("data", "prepare", corpus(40), "--out", "blocks", "--seq-len", "64")
    # With one sequence in each block, a run's order is a permutation of all sequences.
    shutil.copytree("blocks", "full")
    hashes = b"".join(hashes_of(Path(f"full/{part}-00000.bin").read_bytes(), 65) for part in ("train", "held-out"))
    rewrite("full", hashes, block_sequences=1, file_blocks=1 << 22)
    for text, seed in itertools.product(("blocks", "full"), (1, 2, 3)):
        dir = f"{text}-{seed}"
        murmur("train", run_file(text, dim=32, steps=40, seed=seed), "--dir", dir, "--rounds", "30", "--threads", "1")
        loss = json.loads(murmur("eval", "--dir", dir, "--sequences", "2000", "--threads", "1", "--json"))["loss"]
        yield {"order": text, "seed": seed, "held_out_loss": round(loss, 3)}


def main():
    parts = {part.__name__: part for part in (prepare, kills, opening, join, disk, waiting, learning)}
    if not parts.keys() >= set(sys.argv[1:]):
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as home:
        for name in sys.argv[1:] or parts:
            with tempfile.TemporaryDirectory(dir=home) as folder:
                os.chdir(folder)
                try:
                    for result in parts[name]():
                        print(json.dumps({"part": name} | result), flush=True)
                finally:
                    stop_all()


if __name__ == "__main__":
    main()
