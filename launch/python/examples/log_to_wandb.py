"""Writes a peer's loss for Weights & Biases: python log_to_wandb.py DIR. Needs `wandb`; `wandb sync` uploads the log."""

import sys

import murmur
import wandb

with wandb.init(project="murmur", mode="offline") as log:
    for event in murmur.open(sys.argv[1]).events(follow=False):
        if event["ev"] == "round_decided" and event["tokens"]:
            log.log({"loss": event["loss"]}, step=event["round"])
