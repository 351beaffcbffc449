"""Prepares your files, checks the result, and trains a round on it: python own_text.py PATH..."""

import sys

import murmur

made = murmur.data.prepare(*sys.argv[1:], out="own/data", seq_len=128)
print(f"{made['train_tokens']:,} tokens from {made['report']['used']}; skipped: {made['report']['skipped']}")
print("checked:", murmur.data.check("own/data", *sys.argv[1:])["checked"][0]["name"])
with murmur.train("small", "own/peer", set={"text": "own/data", "membership.round_batches": 4}, rounds=1) as run:
    run.wait("loss>0")
print("trained on the data set", murmur.data.inspect(run.dir)["root"])
print("first sequence:", bytes(murmur.data.batches(run.dir)[0]["tokens"][0]))
