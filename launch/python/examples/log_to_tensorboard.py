"""Writes a peer's curves for TensorBoard, until the peer stops or you press Ctrl-C: python log_to_tensorboard.py DIR.

Needs `tensorboardX`. `tensorboard --logdir runs` shows the curves while they grow.
"""

import sys
from contextlib import suppress

import murmur
from tensorboardX import SummaryWriter

with SummaryWriter(flush_secs=5) as writer, suppress(KeyboardInterrupt):
    for event in murmur.open(sys.argv[1]).events():
        if event["ev"] == "round_decided" and event["tokens"]:
            values = {"loss": event["loss"]}
        elif event["ev"] == "round_trained":
            values = {"learning_rate": event["learning_rate"], "gradient_norm": event["gradient_norm"]}
        elif event["ev"] == "eval":
            values = {"held_out_loss": event["val_loss"]}
        else:
            continue
        for name, value in values.items():
            writer.add_scalar(name, value, event["round"], walltime=event["t"])
