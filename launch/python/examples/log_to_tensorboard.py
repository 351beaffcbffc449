"""Writes a peer's loss for TensorBoard: python log_to_tensorboard.py DIR. Needs `tensorboardX`."""

import sys

import murmur
from tensorboardX import SummaryWriter

with SummaryWriter() as writer:
    for event in murmur.open(sys.argv[1]).events(follow=False):
        if event["ev"] == "round_decided" and event["tokens"]:
            writer.add_scalar("loss", event["loss"], event["round"])
