"""Creates a run, waits for a loss, and lets transformers write with the model: python generate.py [LOSS].

Needs `murmur-train[hf]`."""

import sys

import murmur

loss = float(sys.argv[1]) if len(sys.argv) > 1 else 3.0
with murmur.new("small", "writer/peer", bind="127.0.0.1:0", relay="none") as run:
    status = run.wait(f"val_loss<{loss}")
    print(f"round {status['round']}: loss {status['val_loss']:.3f} on held-out text")
    model, tokenizer = run.load()

written = model.generate(**tokenizer("To be, or not", return_tensors="pt"), max_new_tokens=60, do_sample=True, top_k=10)
print(tokenizer.decode(written[0]))
