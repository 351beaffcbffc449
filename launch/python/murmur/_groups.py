"""Assigns parameters to the optimizer's groups by their use: a bias of experts has two axes, and is no matrix."""

from __future__ import annotations

import fnmatch
from collections.abc import Mapping

import torch

from ._graph import Node, Program, Value
from ._refusal import Refused

# The groups of parameters, in the order of Murmur's flat vector.
GROUPS = ["embedding", "vector", "matrix"]
# The arguments in which products take their weights.
WEIGHTS = {
    "linear": ["weight"],
    "matmul": ["self", "other"],
    "mm": ["self", "mat2"],
    "bmm": ["self", "mat2"],
    "addmm": ["mat1", "mat2"],
    "baddbmm": ["batch1", "batch2"],
    "einsum": ["tensors"],
    "experts": ["weight"],
}


def assign(parameters: Mapping[str, torch.Tensor], loss: Program, logits: Program, chosen: Mapping[str, str]) -> dict[str, str]:
    """Returns the group of each parameter. `chosen` maps patterns of names to the groups that the author wants."""
    groups, tokens = dict.fromkeys(parameters, "vector"), logits.output.shape[-1]
    groups |= {name: "matrix" for name, _ in _weights(loss) if parameters[name].dim() > 1}
    for name, node, key in loss.uses():
        is_indexed = node.op in ("index.Tensor", "index_select") and parameters[name].dim() == 2
        if (node.op, key) == ("embedding", "weight") or (is_indexed and len(parameters[name]) >= tokens):
            groups[name] = "embedding"
    # A head may have more rows than there are tokens, and the loss may have further heads.
    scores = [node.args["self"] for node in loss.nodes if node.op in ("cross_entropy_loss", "nll_loss_nd")]
    last = _last_products([logits.output, *scores])
    heads = [name for name, node in _weights(logits) + _weights(loss) if node in last and max(parameters[name].shape) >= tokens]
    heads += [name for name, _ in _weights(logits)[-1:] if tokens in parameters[name].shape]
    groups |= dict.fromkeys(heads, "embedding")
    for pattern, group in chosen.items():
        if group not in GROUPS or not (matching := fnmatch.filter(groups, pattern)):
            why = f"expected a pattern such as {next(iter(groups))!r}, and one of {', '.join(GROUPS)}"
            raise Refused(None, f"groups has {pattern!r}: {group!r}; {why}")
        groups |= dict.fromkeys(matching, group)
    return groups


def _weights(program: Program) -> list[tuple[str, Node]]:
    return [(name, node) for name, node, key in program.uses() if key in WEIGHTS.get(node.op, [])]


def _last_products(values: list[Value]) -> set[Node]:
    """Returns the products from which these values follow without a further product."""
    waiting, seen = list(values), set()
    while waiting:
        if (node := waiting.pop().node) and node not in seen:
            seen.add(node)
            waiting += [] if node.op in WEIGHTS else node.operands()
    return {node for node in seen if node.op in WEIGHTS}
