"""The race's model, text and optimizer in plain PyTorch. The model is that of `murmur init --model demo`, with fewer layers."""

from collections import defaultdict
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import Tensor, nn

LAYERS = 1
DIM, HEADS, FFN, VOCABULARY, CONTEXT = 128, 4, 384, 256, 128
HEAD = DIM // HEADS
EVALUATED = 256


def sequences(data: Path, part: str) -> Tensor:
    """Reads the part `train` or `held-out` of a prepared text."""
    return torch.from_numpy(np.fromfile(data / f"{part}-00000.bin", np.uint8)).view(-1, CONTEXT + 1)


def block() -> nn.ModuleDict:
    attention = {f"{name}_proj": nn.Linear(DIM, DIM, False) for name in "qkvo"}
    attention |= {f"{name}_norm": nn.RMSNorm(HEAD, 1e-5) for name in "qk"}
    shapes = {"gate_proj": (DIM, FFN), "up_proj": (DIM, FFN), "down_proj": (FFN, DIM)}
    mlp = {name: nn.Linear(*shape, False) for name, shape in shapes.items()}
    norms = {f"{name}_layernorm": nn.RMSNorm(DIM, 1e-5) for name in ("input", "post_attention")}
    return nn.ModuleDict({"self_attn": nn.ModuleDict(attention), "mlp": nn.ModuleDict(mlp), **norms})


class Decoder(nn.Module):  # type: ignore[misc]
    """Has the names of Murmur's exports, and first weights with the same spread as Murmur's."""

    def __init__(self) -> None:
        super().__init__()
        self.embed_tokens = nn.Embedding(VOCABULARY, DIM)
        self.layers = nn.ModuleList(block() for _ in range(LAYERS))
        self.norm = nn.RMSNorm(DIM, 1e-5)
        for name, weight in self.named_parameters():
            if weight.dim() == 2:
                is_residual = "o_proj" in name or "down_proj" in name
                nn.init.normal_(weight, std=0.02 / (2 * LAYERS if is_residual else 1) ** 0.5)
        angles = torch.outer(torch.arange(CONTEXT), 1e4 ** (-torch.arange(0, HEAD, 2) / HEAD))
        self.cos, self.sin = angles.cos().repeat(1, 2), torch.cat([-angles.sin(), angles.sin()], 1)

    def forward(self, rows: Tensor) -> Tensor:
        """Returns the mean loss of `rows`, [batch, CONTEXT + 1]."""
        x = self.embed_tokens(rows[:, :-1].long())
        for layer in self.layers:
            attention, mlp, normed = layer.self_attn, layer.mlp, layer.input_layernorm(x)
            q, k, v = (attention[f"{name}_proj"](normed).unflatten(2, (HEADS, HEAD)).transpose(1, 2) for name in "qkv")
            q, k = (y * self.cos + y.roll(HEAD // 2, 3) * self.sin for y in (attention.q_norm(q), attention.k_norm(k)))
            x = x + attention.o_proj(F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))
            normed = layer.post_attention_layernorm(x)
            x = x + mlp.down_proj(F.silu(mlp.gate_proj(normed)) * mlp.up_proj(normed))
        logits = F.linear(self.norm(x), self.embed_tokens.weight)
        return F.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten().long())


def held_out_loss(file: Path, data: Path) -> float:
    """Measures the saved model of any arm, on sequences from all over the held-out text."""
    model, rows = Decoder(), sequences(data, "held-out")
    model.load_state_dict({name.removeprefix("model."): weight for name, weight in load_file(file).items()})
    with torch.no_grad():
        batches = rows[:: len(rows) // EVALUATED][:EVALUATED].split(8)
        return float(sum(map(model, batches)) / len(batches))


class Muon(torch.optim.Optimizer):  # type: ignore[misc]
    """Muon for the blocks' matrices, and AdamW for the rest. It multiplies batches of matrices in fp32, because the bf16
    of `torch.optim.Muon` is slow on most processors."""

    def __init__(self, model: Decoder) -> None:
        super().__init__(model.parameters(), {"lr": 0.0})
        others = [weight for name, weight in model.named_parameters() if "_proj" not in name]
        self.adamw = torch.optim.AdamW(others, betas=(0.9, 0.95), weight_decay=0, fused=True)
        self.matrices: dict[torch.Size, list[Tensor]] = defaultdict(list)
        for name, weight in model.named_parameters():
            if "_proj" in name:
                self.matrices[weight.shape].append(weight)
        self.momenta = {shape: torch.zeros(len(weights), *shape) for shape, weights in self.matrices.items()}

    def step(self, closure: None = None) -> None:
        self.adamw.param_groups[0]["lr"] = rate = self.param_groups[0]["lr"]
        self.adamw.step()
        for shape, weights in self.matrices.items():
            gradients = torch.stack([weight.grad for weight in weights])
            updates = orthogonalised(gradients.lerp_(self.momenta[shape].lerp_(gradients, 0.1), 0.9))
            for weight, update in zip(weights, updates, strict=True):
                weight.data.mul_(1 - 0.1 * rate).sub_(update, alpha=rate * 0.2 * max(shape) ** 0.5)


def orthogonalised(matrices: Tensor) -> Tensor:
    if matrices.shape[1] > matrices.shape[2]:
        return orthogonalised(matrices.mT).mT
    x = matrices / (matrices.norm(dim=(1, 2), keepdim=True) + 1e-7)
    for _ in range(5):
        gram = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=-4.775, alpha=2.0315), x, beta=3.4445)
    return x
