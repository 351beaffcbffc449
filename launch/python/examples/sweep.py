"""Finds the best learning rate: python sweep.py [ROUNDS [STEPS]]. Trains alone with each rate, and compares the loss on
held-out text."""

import sys

import murmur

rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 10
steps = int(sys.argv[2]) if len(sys.argv) > 2 else 60
found = {}
for lr in (0.001, 0.002, 0.004):
    # The steps end a round before the time does, so every rate gets the same number of tokens.
    settings = {"training.optimizer.lr": lr, "membership.round_batches": steps, "timing.train_secs": 600}
    with murmur.train("small", f"sweep/{lr}", set=settings, rounds=rounds) as run:
        run.wait(f"round>={rounds}")
    found[lr] = run.eval()["loss"]
    print(f"learning rate {lr}: {found[lr]:.3f} nats per token", flush=True)
print("best:", min(found, key=lambda lr: found[lr]))
