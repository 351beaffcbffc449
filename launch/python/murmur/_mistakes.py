"""Finds signs that a module would train something else than its author means.

Each of them can be deliberate, so they are warnings. The module must already have proved free of random numbers.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from ._calls import Calls, cross_entropy

# Logits that change by less than this share of their length differ only by rounding.
ROUNDING = 1e-4


def find(calls: Calls) -> list[str]:
    found: list[str] = []
    for check in (_wrong_targets, _dropped_parts):
        # The checks make calls that training never makes. A module that rejects them can still train.
        with contextlib.suppress(Exception):
            for message in check(calls):
                found.append(message)
    return found


def backward_nodes(loss: torch.Tensor) -> Iterator[Any]:
    """Yields the nodes of autograd through which the gradient of the loss flows."""
    waiting, seen = [loss.grad_fn], set()
    while waiting:
        if (node := waiting.pop()) is not None and node not in seen:
            yield node
            seen.add(node)
            waiting += [before for before, _ in node.next_functions]


def _logits(calls: Calls, inputs: torch.Tensor) -> torch.Tensor:
    with torch.no_grad():
        return calls.logits(calls.model, inputs.clone()).float()


def _loss(calls: Calls, targets: torch.Tensor) -> float:
    inputs, _, noise = calls.batch
    with torch.no_grad():
        return float(calls.loss(calls.model, inputs.clone(), targets.clone(), noise.clone()))


def _is_close(one: torch.Tensor | float, other: torch.Tensor | float) -> bool:
    return abs(float(one) - float(other)) <= 2e-6 * abs(float(other))


def _wrong_targets(calls: Calls) -> Iterator[str]:
    """Finds which token each position learns to predict, and whether the model can see that token."""
    inputs = calls.batch[0]
    logits = _logits(calls, inputs)
    if not calls.has_own_loss:
        yield from _leaks(calls, logits)
        return
    # The loss is lowest if each target is the favourite token of the position that has to predict it.
    favourites = (logits - logits.mean(1, keepdim=True)).argmax(-1)
    aligned, late = _loss(calls, favourites), _loss(calls, favourites.roll(1, 1))
    favourites[:, 0] = logits[:, 0].argmin(-1)
    if aligned < late:
        yield from _leaks(calls, logits)
    elif late < aligned == _loss(calls, favourites):
        yield (
            "the targets are shifted twice: `targets` already has the next tokens, and the loss shifts them again. The model "
            "would learn the token after the next. Leave out `loss=`, or remove its shift; a model of transformers takes "
            "`labels=targets, shift_labels=targets`"
        )
    elif _is_close(aligned, cross_entropy(logits, inputs)):
        yield (
            "the loss compares the logits with the inputs, without a shift. The model would learn to copy its input. "
            "Compare them with `targets`, or leave out `loss=`"
        )


def _leaks(calls: Calls, logits: torch.Tensor) -> Iterator[str]:
    inputs = calls.batch[0]

    def depends_on_rest(*part: slice) -> bool:
        others = (inputs + 1) % calls.tokens
        others[part] = inputs[part]
        return bool((_logits(calls, others)[part] - logits[part]).norm() > ROUNDING * logits[part].norm())

    # An odd cut lies within a block of a model that works on blocks of positions.
    if any(depends_on_rest(slice(None), slice(cut)) for cut in (1, inputs.shape[1] // 2 | 1)):
        yield (
            "the model sees later tokens: changing them changes the logits of earlier positions. It can read the token that "
            "it should predict, so its loss would fall while it learns nothing. Give attention a causal mask "
            "(`is_causal=True`), and pad convolutions only on the left"
        )
    if len(inputs) > 1 and depends_on_rest(slice(-1, None)):
        yield (
            "the logits of a sequence depend on the other sequences of its batch, which are absent when the model writes "
            "text. Check the order of the axes: PyTorch's attention layers need `batch_first=True`"
        )


def _dropped_parts(calls: Calls) -> Iterator[str]:
    """Finds parameters and auxiliary losses that the gradient of the loss does not reach."""
    model, (inputs, targets, _) = calls.model, calls.batch
    logits = _logits(calls, inputs)
    plain = [cross_entropy(*pair) for pair in [(logits, targets), (logits, inputs), (logits[:, :-1], inputs[:, 1:])]]
    outputs: list[Any] = []
    with model.register_forward_hook(lambda _, __, out: outputs.append(out)):
        loss = calls.loss(model, *(one.clone() for one in calls.batch))
    reached = set(backward_nodes(loss))
    trained = {id(getattr(node, "variable", None)) for node in reached}
    if idle := [name for name, one in model.named_parameters() if one.requires_grad and id(one) not in trained]:
        names = ", ".join(idle[:3]) + (f" and {len(idle) - 3} more" if idle[3:] else "")
        yield (
            f"the loss gives no gradient to {names}, which the run would not train. Look for `detach` and `no_grad`, or "
            "freeze such parameters with `requires_grad_(False)`"
        )
    scalars = _losses_of(model, outputs)
    if not scalars and not calls.has_own_loss and calls.targets_name:
        del loss
        reached, outputs = set(), []  # Frees the activations before the next pass.
        scalars = _losses_of(model, [calls.forward(inputs, with_targets=True)])
    for name, one in scalars.items():
        if one.grad_fn not in reached and not any(_is_close(one.detach(), known) for known in plain):
            yield (
                f"the model computes `{name}`, which the run's loss leaves out. If it has an auxiliary loss, such as one that "
                "balances experts, the run would ignore that. Give `loss=`, a function of model, inputs, targets and noise "
                "that returns the whole loss"
            )
            return


def _losses_of(model: torch.nn.Module, outputs: list[Any]) -> dict[str, torch.Tensor]:
    """Returns the single numbers with a gradient that the model has returned, or has stored under a name like a loss's."""
    found = [pair for out in outputs for pair in _scalars("output", out)]
    for path, module in model.named_modules(prefix="model"):
        found += _scalars(path, {name: one for name, one in vars(module).items() if "loss" in name or "aux" in name})
    return dict(found)


def _scalars(name: str, value: Any) -> Iterator[tuple[str, torch.Tensor]]:
    if isinstance(value, torch.Tensor):
        if value.numel() == 1 and value.grad_fn is not None:
            yield name, value
    elif isinstance(value, (tuple, list)):
        for at, one in enumerate(value):
            yield from _scalars(f"{name}[{at}]", one)
    elif isinstance(value, Mapping) or hasattr(value, "logits"):
        for key, one in (value if isinstance(value, Mapping) else vars(value)).items():
            yield from _scalars(f"{name}.{key}", one)
