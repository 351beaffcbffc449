"""Finds how a module gives its logits and its loss, and calls both before they are traced."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any

import torch

from . import _transformers
from ._refusal import Refused, explained, line_of_error, source

Function = Callable[..., torch.Tensor]

NO_TARGET = -100
# The names under which `forward` may take the targets.
TARGETS = ["targets", "target", "labels", "y"]
GIVE_LOGITS = "Give `logits=`, a function of model and inputs that returns them"


class Calls:
    """The functions `logits` and `loss` of a model, and a `batch` of random tokens on which they work."""

    def __init__(self, model: torch.nn.Module, loss: Function | None, logits: Function | None, shape: tuple[int, int]) -> None:
        self.model, self.has_own_loss, self._has_own_logits = model, loss is not None, logits is not None
        self.loss: Function = loss or self._default_loss
        self.logits: Function = logits or self._default_logits
        taken = inspect.signature(model.forward).parameters
        self.targets_name = next((name for name in TARGETS if name in taken), None)
        self._needs_targets = self.targets_name is not None and taken[self.targets_name].default is inspect.Parameter.empty
        self.tokens = self._try_logits(shape[1])
        generator = torch.Generator().manual_seed(0)
        text = torch.randint(self.tokens, (shape[0], shape[1] + 1), generator=generator)
        self.batch = text[:, :-1].clone(), text[:, 1:].clone(), torch.rand(shape, generator=generator)
        self._try_loss()

    def forward(self, inputs: torch.Tensor, with_targets: bool) -> Any:
        """Returns all that the model returns. The inputs stand in for the targets, which do not change the logits."""
        targets = {self.targets_name: inputs} if with_targets and self.targets_name else {}
        return self.model(inputs, **targets, **_transformers.arguments(self.model))

    def _default_logits(self, _: torch.nn.Module, inputs: torch.Tensor) -> torch.Tensor:
        return _logits_in(self.forward(inputs, self._needs_targets))

    def _default_loss(self, model: torch.nn.Module, inputs: torch.Tensor, targets: torch.Tensor, _: torch.Tensor) -> torch.Tensor:
        if self._has_own_logits:
            return cross_entropy(self.logits(model, inputs), targets)
        out = self.forward(inputs, self._needs_targets)
        loss, balance = cross_entropy(_logits_in(out), targets), _transformers.router_loss(model, out)
        return loss if balance is None else loss + balance

    def _try_logits(self, seq_len: int) -> int:
        """Returns the number of tokens that the model scores."""
        inputs = torch.zeros(1, seq_len, dtype=torch.long)
        remedy = "Check that seq_len fits its context. If it needs more than `model(inputs)`, give `logits=lambda model, inputs: …`"
        with explained(f"the model fails on one sequence of {seq_len} tokens", remedy):
            logits = self.logits(self.model, inputs)
            # Without targets, nanoGPT and llama2.c score only the last position.
            if not self._has_own_logits and self.targets_name and logits.shape[:2] != inputs.shape:
                self._needs_targets = True
                logits = self.logits(self.model, inputs)
        if not isinstance(logits, torch.Tensor):
            why = f"`logits=` returns a {type(logits).__name__}, expected one tensor. Return only the logits"
            raise Refused(source(self.logits), why)
        if logits.shape[:-1] != inputs.shape:
            raise Refused(None, f"the logits have the shape {list(logits.shape)}, expected [1, {seq_len}, tokens]. {GIVE_LOGITS}")
        return int(logits.shape[-1])

    def _try_loss(self) -> None:
        inputs, targets, noise = (one.clone() for one in self.batch)
        targets[:, 0] = NO_TARGET
        remedy = "Check that the model takes these tokens"
        if self.has_own_loss:
            remedy += f", and that `loss=` takes model, inputs, targets and noise. A target without a loss is {NO_TARGET}"
        with explained(f"the loss fails on {list(inputs.shape)} tokens below {self.tokens}", remedy):
            try:
                loss = self.loss(self.model, inputs, targets, noise)
            except IndexError as error:
                if f"Target {NO_TARGET}" not in str(error):
                    raise
                raise Refused(
                    line_of_error(error),
                    f"a target without a loss is {NO_TARGET}, and this loss has another `ignore_index`. Leave out `loss=`, "
                    "or pass `targets.clamp(min=-1)` to a model that ignores -1",
                ) from None
        line = source(self.loss) or source(self.model.forward)
        if not isinstance(loss, torch.Tensor):
            raise Refused(line, f"`loss=` returns a {type(loss).__name__}. Return one tensor with a gradient: the mean loss")
        if loss.dim():
            raise Refused(line, f"the loss has the shape {list(loss.shape)}. Return its mean")
        if not loss.requires_grad:
            why = "the loss has no gradient, so the run would learn nothing"
            raise Refused(line, f"{why}. Remove `detach`, `no_grad` or `argmax` between the trained weights and the loss")


def cross_entropy(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())


def _logits_in(out: Any) -> torch.Tensor:
    """Takes the field or key `logits`, or the only tensor with three axes in a tuple."""
    found = getattr(out, "logits", out.get("logits") if isinstance(out, Mapping) else out)
    if isinstance(found, (tuple, list)):
        fitting = [one for one in found if isinstance(one, torch.Tensor) and one.dim() == 3]
        found = fitting[0] if len(fitting) == 1 else None
    if not isinstance(found, torch.Tensor):
        raise Refused(None, f"the model returns a {type(out).__name__}, in which Murmur cannot identify the logits. {GIVE_LOGITS}")
    return found
