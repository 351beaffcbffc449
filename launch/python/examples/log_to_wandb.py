"""Writes a peer's curves for Weights & Biases, until the peer stops or you press Ctrl-C: python log_to_wandb.py DIR.

Needs `wandb`. With WANDB_MODE=online, it uploads the curves while they grow. Otherwise `wandb sync` uploads them later.
"""

import os
import sys
from contextlib import suppress

import murmur
import wandb

os.environ.setdefault("WANDB_MODE", "offline")
with wandb.init(project="murmur") as log, suppress(KeyboardInterrupt):
    # An evaluation may arrive after later rounds, and W&B's own step cannot go back.
    log.define_metric("*", step_metric="round")
    for event in murmur.open(sys.argv[1]).events():
        if event["ev"] == "round_decided" and event["tokens"]:
            values = {"loss": event["loss"]}
        elif event["ev"] == "round_trained":
            values = {"learning_rate": event["learning_rate"], "gradient_norm": event["gradient_norm"]}
        elif event["ev"] == "eval":
            values = {"held_out_loss": event["val_loss"]}
        else:
            continue
        log.log({"round": event["round"], **values})
