"""Writes a PyTorch module as a folder that a run can name, and checks that Murmur computes the module's gradient from it."""

from __future__ import annotations

import contextlib
import fnmatch
import inspect
import json
import os
import re
import tempfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from . import _tensors
from ._command import AnyPath, Failed, _call
from ._graph import WRITES, Program, Refused

Function = Callable[..., torch.Tensor]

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
# A gradient may differ by this share of its own length, plus a hundredth of this share of the whole gradient's length.
TOLERANCE = 1e-3


def default_logits(model: torch.nn.Module, inputs: torch.Tensor) -> torch.Tensor:
    """Calls the model, which returns the logits, or an object with the field `logits` as those of transformers do."""
    has_cache = hasattr(getattr(model, "config", None), "use_cache") and hasattr(model, "save_pretrained")
    out = model(inputs, use_cache=False) if has_cache else model(inputs)
    return getattr(out, "logits", out)


def next_token(logits: Function) -> Function:
    def loss(model: torch.nn.Module, inputs: torch.Tensor, targets: torch.Tensor, _: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(logits(model, inputs).flatten(0, 1).float(), targets.flatten())

    return loss


def capture(
    model: torch.nn.Module,
    folder: AnyPath,
    shape: tuple[int, int],
    loss: Function | None,
    logits: Function | None,
    groups: Mapping[str, str],
    tokenizer: Any,
) -> dict[str, Any]:
    """See `murmur.capture`. `shape` is `(micro_batch, seq_len)`."""
    folder = Path(folder)
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise Refused(None, f"{folder} is not empty. Delete it, or name another folder")
    logits = logits or default_logits
    module = _Module(model, loss or next_token(logits), logits, shape)
    graph = module.graph(groups)
    folder.parent.mkdir(parents=True, exist_ok=True)
    # A folder that exists has passed the comparison.
    with tempfile.TemporaryDirectory(dir=folder.parent, prefix=f".{folder.name}.") as aside:
        made = Path(aside, "model")
        made.mkdir()
        (made / "graph.json").write_text(json.dumps(graph, separators=(",", ":"), allow_nan=False))
        _tensors.write(made / "constants.safetensors", module.tensors(saved=False))
        with _without_zeros(module.parameters) as has_changed:
            _tensors.write(made / "model.safetensors", module.tensors(saved=True))
            report = module.compare(made, Path(aside, "results.safetensors"))
        if has_changed:
            _tensors.write(made / "model.safetensors", module.tensors(saved=True))
        if tokenizer is not None:
            tokenizer.save_pretrained(made)
        os.replace(made, folder)
    named = {group: [one["name"] for one in graph["parameters"] if one["group"] == group] for group in GROUPS}
    return report | {"groups": named}


class _Module:
    def __init__(self, model: torch.nn.Module, loss: Function, logits: Function, shape: tuple[int, int]) -> None:
        if not isinstance(model, torch.nn.Module):
            raise Refused(None, f"the model is a {type(model).__name__}. Give a torch.nn.Module")
        if not all(type(size) is int and size >= 1 for size in shape):
            raise Refused(None, f"micro_batch and seq_len are {shape}. Give whole numbers from 1 on")
        self.model, self.loss, self.logits, self.shape = _unwrapped(model), loss, logits, shape
        _must_be_plain(self.model)
        self.parameters = {name: one for name, one in self.model.named_parameters() if one.requires_grad}
        first = {id(one): name for name, one in self.parameters.items()}
        tied = self.model.named_parameters(remove_duplicate=False)
        names = {name: first[id(one)] for name, one in tied if one.requires_grad}
        # Three tensors, because PyTorch takes a tensor that is given twice for one input.
        batch = tuple(torch.zeros(shape, dtype=dtype) for dtype in (torch.long, torch.long, torch.float))
        text = (torch.zeros(1, shape[1], dtype=torch.long),)
        with torch.enable_grad():
            self.programs = {
                "loss": Program(self.model, loss, batch, names, "loss"),
                "logits": Program(self.model, logits, text, names, "logits"),
            }
        self.saved = self.model.state_dict()
        # A frozen tensor that no program uses is still a part of the model's export.
        frozen = {name: one for name, one in self.model.named_parameters() if not one.requires_grad}
        buffers = {name: one for name, one in self.model.named_buffers() if name in self.saved}
        self.constants = frozen | buffers | self.programs["loss"].constants | self.programs["logits"].constants

    def graph(self, chosen: Mapping[str, str]) -> dict[str, Any]:
        training, writing = self.programs["loss"], self.programs["logits"]
        if training.output.shape != []:
            raise Refused(_source(self.loss), f"the loss has the shape {training.output.shape}. Return its mean")
        if len(writing.output.shape) != 3 or writing.output.shape[:2] != [1, self.shape[1]]:
            why = f"the logits have the shape {writing.output.shape}, expected [1, {self.shape[1]}, tokens]"
            raise Refused(None, f"{why}. Give `logits=`, a function of model and inputs that returns them")
        for name, one in self.constants.items():
            if one.dtype not in _tensors.TYPES:
                raise Refused(None, f"{name} has the type {one.dtype}. Store it as real numbers")
        groups = self._groups(chosen)
        order = sorted(self.parameters, key=lambda name: GROUPS.index(groups[name]))
        indices = {("p", name): at for at, name in enumerate(order)}
        indices |= {("c", name): at for at, name in enumerate(self.constants)}
        constants = [
            {"name": name, "shape": list(one.shape), "dtype": _tensors.TYPES[one.dtype], "saved": name in self.saved}
            for name, one in self.constants.items()
        ]
        return {
            "format": 1,
            "micro_batch": self.shape[0],
            "seq_len": self.shape[1],
            "parameters": [{"name": n, "shape": list(self.parameters[n].shape), "group": groups[n]} for n in order],
            "constants": constants,
            "loss": training.data(indices, embedded=training.embedded()),
            "logits": writing.data(indices),
            "config": _config(self.model),
        }

    def _groups(self, chosen: Mapping[str, str]) -> dict[str, str]:
        """The use of a parameter decides its group: a bias of experts has two axes, and is no matrix."""
        groups = dict.fromkeys(self.parameters, "vector")
        uses = list(self.programs["loss"].uses())
        for name, node, key in uses:
            if key in WEIGHTS.get(node.op, []) and self.parameters[name].dim() > 1:
                groups[name] = "matrix"
        groups |= {name: "embedding" for name, node, key in uses if (node.op, key) == ("embedding", "weight")}
        writing = self.programs["logits"]
        products = [name for name, node, key in writing.uses() if key in WEIGHTS.get(node.op, [])]
        heads = [name for name in products[-1:] if writing.output.shape[-1] in self.parameters[name].shape]
        groups |= dict.fromkeys(heads, "embedding")
        for pattern, group in chosen.items():
            if group not in GROUPS or not (matching := fnmatch.filter(groups, pattern)):
                why = f"expected a pattern such as {next(iter(groups))!r}, and one of {', '.join(GROUPS)}"
                raise Refused(None, f"groups has {pattern!r}: {group!r}; {why}")
            groups |= dict.fromkeys(matching, group)
        return groups

    def tensors(self, saved: bool) -> dict[str, torch.Tensor]:
        """Returns the tensors that are in the module's `state_dict`, or the other ones."""
        constants = {name: one for name, one in self.constants.items() if (name in self.saved) == saved}
        return self.parameters | constants if saved else constants

    def compare(self, folder: Path, results: Path) -> dict[str, Any]:
        """Lets Murmur compute one batch from the folder, and compares the results with those of PyTorch."""
        try:
            report: dict[str, Any] = json.loads(_call("graph", "try", "--out", str(results), "--", str(folder)))
        except Failed as error:
            raise Refused(None, self._with_line(str(error))) from None
        if report["bf16_failure"]:
            report["bf16_failure"] = self._with_line(report["bf16_failure"])
        found = _tensors.read(results)
        with torch.enable_grad(), _unchanged(self.model):
            loss = self.loss(self.model, found["inputs"], found["targets"], found["noise"])
            own_backward = _own_backward(loss)
            gradients = torch.autograd.grad(loss, list(self.parameters.values()), materialize_grads=True)
            with torch.no_grad():
                logits = self.logits(self.model, found["inputs"][:1])[0, -1]
        expected = dict(zip(self.parameters, gradients, strict=True))
        whole = _length(gradients)
        if not 0 < whole < float("inf"):
            raise Refused(_source(self.loss), f"the gradient of random tokens has the length {whole}. Check the loss")
        is_same = torch.isclose(found["loss"], loss.detach().float(), rtol=TOLERANCE, atol=1e-6)
        if not is_same or not _length([found["logits"] - logits]) <= TOLERANCE * _length([logits]):
            why = "the graph computes other results than the module. Let them depend only on the arguments and the weights"
            raise Refused(_source(self.model.forward), why)
        errors = {name: _length([found[f"gradient.{name}"] - one]) for name, one in expected.items()}
        for name, distance in errors.items():
            if not distance <= TOLERANCE * (_length([expected[name]]) + whole / 100):
                raise self._differs(name, own_backward)
        return report | {"distance": sum(one**2 for one in errors.values()) ** 0.5 / whole}

    def _with_line(self, message: str) -> str:
        """Replaces the place of a node in Murmur's message by its line."""
        if not (place := re.search(r"\b(loss|logits), node (\d+): (.*)", message)):
            return message
        return f"{self.programs[place[1]].nodes[int(place[2])].line or place[1]}: {place[3]}"

    def _differs(self, name: str, own_backward: str | None) -> Refused:
        uses = (node.line for used, node, _ in self.programs["loss"].uses() if used == name)
        return Refused(
            own_backward or next(uses, None),
            f"the graph gives {name} another gradient than the module does. A graph has only the forward pass, and loses "
            "hooks and the `backward` of an `autograd.Function`. Write them with `detach`: `x + (f(x) - x).detach()` has "
            "the value of f(x) and the gradient of x",
        )


def _unwrapped(model: torch.nn.Module) -> torch.nn.Module:
    """Returns the module within `torch.compile`."""
    return getattr(model, "_orig_mod", model)


def _must_be_plain(model: torch.nn.Module) -> None:
    for name, one in [*model.named_parameters(), *model.named_buffers()]:
        if one.device.type != "cpu":
            raise Refused(None, f"{name} is on the device {one.device}. Call `model.cpu()`; each peer chooses its device")
        if one.requires_grad and one.dtype != torch.float32:
            why = f'{name} has the type {one.dtype}. Call `model.float()`, and set precision = "bf16" in the run file'
            raise Refused(None, why)


def _config(model: torch.nn.Module) -> str | None:
    """Returns the `config.json` of a model of transformers, without the name of the folder that it comes from."""
    config = getattr(model, "config", None)
    if config is None or not hasattr(config, "to_json_string") or not type(model).__module__.startswith("transformers."):
        return None
    keys = json.loads(config.to_json_string()) | {"architectures": [type(model).__name__]}
    return json.dumps({key: value for key, value in keys.items() if not key.startswith("_")})


def _length(tensors: Any) -> float:
    return float(sum(float(torch.linalg.vector_norm(one, dtype=torch.float64)) ** 2 for one in tensors) ** 0.5)


def _source(function: Any) -> str | None:
    code = getattr(inspect.unwrap(function), "__code__", None)
    return f"{code.co_filename}:{code.co_firstlineno}" if code and code.co_filename != __file__ else None


def _own_backward(loss: torch.Tensor) -> str | None:
    """Returns the line of a backward pass in Python through which the gradient of the loss flows."""
    waiting, seen = [loss.grad_fn], set()
    while waiting:
        if (node := waiting.pop()) is None or node in seen:
            continue
        line = _source(node._forward_cls.backward) if hasattr(node, "_forward_cls") else None
        if line and not line.startswith(str(Path(torch.__file__).parent)):
            return line
        seen.add(node)
        waiting += [before for before, _ in node.next_functions]
    return None


@contextlib.contextmanager
def _without_zeros(parameters: Mapping[str, torch.Tensor]) -> Iterator[bool]:
    """Gives parameters that are all zero other values for a while. Zeros would hide the layers before them."""
    zeros, generator = [one.data for one in parameters.values() if not one.any()], torch.Generator().manual_seed(0)
    try:
        for one in zeros:
            one.normal_(std=0.02, generator=generator)
        yield bool(zeros)
    finally:
        for one in zeros:
            one.zero_()


@contextlib.contextmanager
def _unchanged(model: torch.nn.Module) -> Iterator[None]:
    """Refuses a model that replaces a buffer by other values, which no graph shows."""
    before = dict(model.named_buffers())
    yield
    for name, one in model.named_buffers():
        if name in before and one is not before[name] and not torch.equal(one, before[name]):
            raise Refused(_source(model.get_submodule(name.rpartition(".")[0]).forward), WRITES.format(name=name))


def load_into(model: torch.nn.Module, export: Path) -> None:
    """Copies the tensors of an export into the module. Changes nothing if one of them does not fit."""
    tensors, own = _tensors.read(export / "model.safetensors"), _unwrapped(model).state_dict(keep_vars=True)
    for name, one in tensors.items():
        if name not in own or own[name].shape != one.shape:
            has = f"the shape {list(own[name].shape)}" if name in own else "no such tensor"
            raise Refused(None, f"the run has {name} with the shape {list(one.shape)}, and this module has {has}")
    loaded = {id(own[name]) for name in tensors}
    for name, one in own.items():
        if isinstance(one, torch.nn.Parameter) and id(one) not in loaded:
            raise Refused(None, f"this module has the parameter {name}, which the run lacks")
    with torch.no_grad():
        for name, one in tensors.items():
            own[name].copy_(one)
