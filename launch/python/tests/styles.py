"""One small model with the calling conventions of well-known projects."""

import torch
from torch import nn
from torch.nn import functional as F


def entropy(logits, targets, **options):
    return F.cross_entropy(logits.flatten(0, 1), targets.flatten(), **options)


class Base(nn.Module):
    def __init__(self, rows=256, penalty=0.0):
        super().__init__()
        self.table, self.qkv, self.head = nn.Embedding(rows, 16), nn.Linear(16, 48), nn.Linear(16, rows, bias=False)
        self.register_buffer("waves", torch.arange(64 * 16).view(64, 16).cos(), persistent=False)
        self.drop, self.penalty = nn.Dropout(0.0), penalty

    def scores(self, tokens):
        x = self.drop(self.table(tokens).float() + self.waves[: tokens.size(1)])
        return self.head(x + F.scaled_dot_product_attention(*self.qkv(x).split(16, -1), is_causal=True))

    def own_loss(self, logits, targets):
        return entropy(logits, targets, ignore_index=-1) + self.penalty * self.qkv.weight.norm()


class Pair(Base):
    """nanoGPT: returns logits and loss, and scores only the last position without targets."""

    def forward(self, tokens, targets=None):
        logits = self.scores(tokens)
        return (logits[:, [-1]], None) if targets is None else (logits, self.own_loss(logits, targets))


class StoredLoss(Pair):
    """llama2.c: has a tied head, and stores its loss in an attribute."""

    def __init__(self):
        super().__init__()
        self.table.weight, self.last_loss = self.head.weight, None

    def forward(self, tokens, targets=None):
        logits, self.last_loss = super().forward(tokens, targets)
        return logits


class LogitsOrLoss(Base):
    """nanochat: has a table and buffers in bf16 and a padded head of zeros, and returns only the loss with targets."""

    def __init__(self, penalty=0.0):
        super().__init__(320, penalty)
        self.table, self.waves = self.table.bfloat16(), self.waves.bfloat16()
        nn.init.zeros_(self.head.weight)

    def forward(self, tokens, targets=None):
        assert self.waves.dtype == torch.bfloat16
        logits = (self.scores(tokens)[..., :260] / 15).tanh() * 15
        return logits if targets is None else self.own_loss(logits, targets)


class Positions(Base):
    """litgpt: the second argument has positions for a cache, not targets."""

    def forward(self, tokens, input_pos=None):
        assert input_pos is None
        return self.scores(tokens)
