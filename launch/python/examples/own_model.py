"""Trains a module that is written by hand, and takes its weights back. Others join with the ticket that it prints.

usage: own_model.py RUN DIR ROUNDS
"""

import sys

import murmur
import torch
from torch import nn
from torch.nn import functional as F


class Block(nn.Module):  # type: ignore[misc]
    """Attention with normalised queries and keys, a short convolution, and a squared ReLU."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.qkv, self.out = nn.Linear(dim, 3 * dim, bias=False), nn.Linear(dim, dim, bias=False)
        self.up, self.down = nn.Linear(dim, 4 * dim, bias=False), nn.Linear(4 * dim, dim, bias=False)
        self.recent = nn.Conv1d(dim, dim, 3, groups=dim)
        self.keep = nn.Parameter(torch.ones(()))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        q, k, v = self.qkv(norm(x)).unflatten(-1, (3, 4, -1)).permute(2, 0, 3, 1, 4)
        mixed = F.scaled_dot_product_attention(norm(q), norm(k), v, is_causal=True)
        x = self.keep * x + self.out(mixed.transpose(1, 2).flatten(2))
        recent = self.recent(F.pad(norm(x).mT, (2, 0))).mT
        return x + self.down(self.up(recent).relu().square())


class MyModel(nn.Module):  # type: ignore[misc]
    """Takes tokens [sequences, seq_len], and returns logits [sequences, seq_len, 256]."""

    def __init__(self, dim: int = 64, layers: int = 2) -> None:
        super().__init__()
        self.tokens = nn.Embedding(256, dim)
        self.blocks = nn.Sequential(*(Block(dim) for _ in range(layers)))
        nn.init.normal_(self.tokens.weight, std=0.02)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return 15 * torch.tanh(F.linear(norm(self.blocks(self.tokens(inputs))), self.tokens.weight) / 15)


def norm(x: torch.Tensor) -> torch.Tensor:
    return F.rms_norm(x, x.shape[-1:])


def my_loss(model: nn.Module, inputs: torch.Tensor, targets: torch.Tensor, noise: torch.Tensor) -> torch.Tensor:
    """The next token's cross-entropy, with one input in fifty replaced by a zero."""
    return F.cross_entropy(model(inputs.masked_fill(noise < 0.02, 0)).flatten(0, 1), targets.flatten())


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    model = MyModel()
    with murmur.new(sys.argv[1], sys.argv[2], model=model, loss=my_loss) as run:
        print("murmur join", run.ticket(), flush=True)
        run.wait(f"round>={sys.argv[3]}")
        run.load_into(model)
    text = torch.tensor([list(b"To be, or not to be, that is the question")])
    print(f"loss: {F.cross_entropy(model(text)[0, :-1], text[0, 1:]):.2f}")
