"""Writes a PyTorch module as a folder that a run can name, and checks that Murmur computes the module's gradient from it."""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
import tempfile
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.utils.checkpoint

from . import _groups, _mistakes, _tensors, _tokenizer, _transformers
from ._calls import Calls, Function
from ._command import AnyPath, Failed, _call, _warn
from ._graph import WRITES, Program
from ._groups import GROUPS
from ._refusal import Refused, explained, source

# A gradient may differ by this share of its own length, plus a hundredth of this share of the whole gradient's length.
TOLERANCE = 1e-3
# .ci/nightly.sh tests this version.
OLDEST_TORCH = (2, 8)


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
    must_have_recent_torch()
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise Refused(None, f"{folder} is not empty. Delete it, or name another folder")
    if not isinstance(model, torch.nn.Module):
        raise Refused(None, f"the model is a {type(model).__name__}. Give a torch.nn.Module")
    if not all(type(size) is int and size >= 1 for size in shape):
        raise Refused(None, f"micro_batch and seq_len are {shape}. Give whole numbers from 1 on")
    model = _unwrapped(model)
    with explained("the model cannot be captured", "Write this step with plain operations on tensors"), _prepared(model):
        _must_be_plain(model)
        calls = Calls(model, loss, logits, shape)
        doubts = [] if tokenizer is None else _tokenizer.check(tokenizer, calls.tokens)
        module = _Module(model, calls.loss, calls.logits, shape)
        try:
            report = _write(module, folder, groups, tokenizer)
        except OSError as error:
            raise Refused(None, f"capturing into {folder} failed ({error}). Check this path, and the free space") from None
        with _without_zeros(module.parameters):
            doubts += _mistakes.find(calls)
    for doubt in doubts:
        _warn(doubt)
    print(report["cards"].pop("text"), file=sys.stderr)
    return report | {"tokens": calls.tokens}


def must_have_recent_torch() -> None:
    if tuple(map(int, torch.__version__.split(".")[:2])) < OLDEST_TORCH:
        oldest = ".".join(map(str, OLDEST_TORCH))
        raise Refused(None, f"this Python has PyTorch {torch.__version__}. Capture the model with PyTorch {oldest} or newer")


def _write(module: _Module, folder: Path, groups: Mapping[str, str], tokenizer: Any) -> dict[str, Any]:
    assigned = _groups.assign(module.parameters, module.programs["loss"], module.programs["logits"], groups)
    graph = module.graph(assigned)
    folder.parent.mkdir(parents=True, exist_ok=True)
    # A folder that exists has passed the comparison.
    with tempfile.TemporaryDirectory(dir=folder.parent, prefix=f".{folder.name}.") as aside:
        made = Path(aside, "model")
        made.mkdir()
        (made / "graph.json").write_text(json.dumps(graph, separators=(",", ":"), allow_nan=False))
        files = {made / "constants.safetensors": False, made / "model.safetensors": True}
        with _without_zeros(module.parameters) as has_changed:
            for file, saved in files.items():
                _tensors.write(file, module.tensors(saved))
            report = module.compare(made, Path(aside, "results.safetensors"))
        for file, saved in files.items() if has_changed else ():
            _tensors.write(file, module.tensors(saved))
        if tokenizer is not None:
            tokenizer.save_pretrained(made)
        _transformers.save_generation_config(module.model, tokenizer, made)
        os.replace(made, folder)
    named = {group: [name for name in assigned if assigned[name] == group] for group in GROUPS}
    return report | {"groups": named}


class _Module:
    def __init__(self, model: torch.nn.Module, loss: Function, logits: Function, shape: tuple[int, int]) -> None:
        if _transformers.has_other_frequencies(model):
            why = f"it has other rotary frequencies for {shape[1]} tokens than for a short text, and a graph has only one set of them"
            raise Refused(None, f"{why}. Lower seq_len to the model's original_max_position_embeddings")
        self.model, self.loss, self.logits, self.shape = model, loss, logits, shape
        self._published = _transformers.published_names(model)
        self.parameters = {name: one for name, one in self.model.named_parameters() if one.requires_grad}
        first = {id(one): name for name, one in self.parameters.items()}
        tied = self.model.named_parameters(remove_duplicate=False)
        names = {name: first[id(one)] for name, one in tied if one.requires_grad}
        # Three tensors, because PyTorch takes a tensor that is given twice for one input.
        batch = tuple(torch.zeros(shape, dtype=dtype) for dtype in (torch.long, torch.long, torch.float))
        text = (torch.zeros(1, shape[1], dtype=torch.long),)
        with warnings.catch_warnings(), _transformers.fixed_frequencies(model), _transformers.eager_branches(model):
            # llama2.c stores its loss in an attribute, which does no harm.
            warnings.filterwarnings("ignore", "The tensor attributes? .* assigned during export")
            self.programs = {
                "loss": Program(self.model, loss, batch, names, "loss"),
                "logits": Program(self.model, logits, text, names, "logits"),
            }
        self.saved = self.model.state_dict()
        # A frozen tensor that no program uses is still a part of the model's export.
        frozen = {name: one for name, one in self.model.named_parameters() if not one.requires_grad}
        buffers = {name: one for name, one in self.model.named_buffers() if name in self.saved}
        self.constants = frozen | buffers | self.programs["loss"].constants | self.programs["logits"].constants
        # Maps further names of a constant to the one under which it is stored.
        self.aliases: dict[str, str] = {}

    def graph(self, groups: Mapping[str, str]) -> dict[str, Any]:
        training, writing = self.programs["loss"], self.programs["logits"]
        if training.output.node and training.output.node.flags.get("no_grad"):
            line = next(node.line for node in training.nodes if node.flags.get("no_grad") and node.out[0].varies)
            why = "the graph has no gradient after `no_grad` in an `autograd.Function`, so the run would learn nothing"
            raise Refused(line, f"{why}. Call the layers directly, or through `torch.utils.checkpoint`")
        for name, one in self.constants.items():
            if one.dtype not in _tensors.TYPES:
                raise Refused(None, f"{name} has the type {one.dtype}. Store it as real numbers")
        order = sorted(self.parameters, key=lambda name: GROUPS.index(groups[name]))
        indices = {("p", name): at for at, name in enumerate(order)}
        indices |= {("c", name): at for at, name in enumerate(self.constants)}
        indices |= {("c", name): indices["c", first] for name, first in self.aliases.items()}
        constants = [
            {"name": self._stored(name), "shape": list(one.shape), "dtype": _tensors.TYPES[one.dtype], "saved": name in self.saved}
            for name, one in self.constants.items()
        ]
        return {
            "format": 1,
            "micro_batch": self.shape[0],
            "seq_len": self.shape[1],
            "parameters": [{"name": self._stored(n), "shape": list(self.parameters[n].shape), "group": groups[n]} for n in order],
            "constants": constants,
            "loss": training.data(indices, embedded=training.embedded()),
            "logits": writing.data(indices),
            "config": _transformers.config(self.model),
        }

    def tensors(self, saved: bool) -> dict[str, torch.Tensor]:
        """Returns the tensors that are in the module's `state_dict`, or the other ones."""
        constants = {name: one for name, one in self.constants.items() if (name in self.saved) == saved}
        return {self._stored(name): one for name, one in (self.parameters | constants if saved else constants).items()}

    def _stored(self, name: str) -> str:
        """Returns the name that a tensor has in the folder."""
        return self._published.get(name, name)

    def try_out(self, folder: Path, results: Path) -> str:
        """Lets Murmur compute one batch from the folder, and returns its report."""
        return _call("graph", "try", "--out", str(results), "--", str(folder))

    def compare(self, folder: Path, results: Path) -> dict[str, Any]:
        """Compares Murmur's results for one batch with those of PyTorch."""
        try:
            report: dict[str, Any] = json.loads(self.try_out(folder, results))
        except Failed as error:
            raise Refused(None, self._with_line(str(error))) from None
        if report["bf16_failure"]:
            report["bf16_failure"] = self._with_line(report["bf16_failure"])
        found = _tensors.read(results)
        with _unchanged(self.model):
            loss = self.loss(self.model, found["inputs"], found["targets"], found["noise"])
            own_backward = _own_backward(loss)
            gradients = torch.autograd.grad(loss, list(self.parameters.values()), materialize_grads=True)
            with torch.no_grad():
                logits = self.logits(self.model, found["inputs"][:1])[0, -1]
        expected = dict(zip(self.parameters, gradients, strict=True))
        whole = _length(gradients)
        if not 0 < whole < float("inf"):
            raise Refused(source(self.loss), f"the gradient of random tokens has the length {whole}. Check the loss")
        is_same = torch.isclose(found["loss"], loss.detach().float(), rtol=TOLERANCE, atol=1e-6)
        if not is_same or not _length([found["logits"] - logits]) <= TOLERANCE * _length([logits]):
            why = "the graph computes other results than the module. Let them depend only on the arguments and the weights"
            raise Refused(source(self.model.forward), why)
        errors = {name: _length([found[f"gradient.{self._stored(name)}"] - one]) for name, one in expected.items()}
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


@contextlib.contextmanager
def _prepared(model: torch.nn.Module) -> Iterator[None]:
    """Lets the model compute as its graph will: with gradients, without reentrant checkpoints, and with tables in fp32."""
    # nanochat keeps its tables in bf16, and rejects what `model.float()` does to its buffers.
    tables = [(one.weight, one.weight.data) for one in model.modules() if isinstance(one, torch.nn.Embedding)]
    tables = [(table, data) for table, data in tables if table.requires_grad and table.dtype != torch.float32]
    buffers = [(one, one.clone()) for one in model.buffers()]
    direct = mock.patch.object(torch.utils.checkpoint.CheckpointFunction, "apply", lambda function, _, *args: function(*args))
    try:
        for table, data in tables:
            table.data = data.float()
        with torch.inference_mode(False), torch.enable_grad(), torch.compiler.set_stance("force_eager"), direct:
            yield
    except Exception:
        # A layer such as BatchNorm has learned from random tokens before it is refused.
        for buffer, values in buffers:
            buffer.data = values
        raise
    finally:
        for table, data in tables:
            table.data = data


def _must_be_plain(model: torch.nn.Module) -> None:
    if not any(one.requires_grad for one in model.parameters()):
        raise Refused(None, "no parameter takes a gradient, so the run would learn nothing. Call `model.requires_grad_()`")
    for name, one in [*model.named_parameters(), *model.named_buffers()]:
        if one.device.type != "cpu":
            raise Refused(None, f"{name} is on the device {one.device}. Call `model.cpu()`; each peer chooses its device")
        if one.requires_grad and one.dtype != torch.float32:
            why = f'{name} has the type {one.dtype}. Call `model.float()`, and set precision = "bf16" in the run file'
            raise Refused(None, why)


def _length(tensors: Any) -> float:
    return float(sum(float(torch.linalg.vector_norm(one.detach(), dtype=torch.float64)) ** 2 for one in tensors) ** 0.5)


def _own_backward(loss: torch.Tensor) -> str | None:
    """Returns the line of a backward pass in Python through which the gradient of the loss flows."""
    for node in _mistakes.backward_nodes(loss):
        line = source(node._forward_cls.backward) if hasattr(node, "_forward_cls") else None
        if line and not line.startswith(str(Path(torch.__file__).parent)):
            return line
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
            raise Refused(source(model.get_submodule(name.rpartition(".")[0]).forward), WRITES.format(name=name))


def load_into(model: torch.nn.Module, export: Path) -> None:
    """Copies the tensors of an export into the module. Changes nothing if one of them does not fit."""
    tensors, own = _tensors.read(export / "model.safetensors"), _unwrapped(model).state_dict(keep_vars=True)
    if not tensors.keys() <= own.keys():
        published = _transformers.published_names(_unwrapped(model))
        own = {published.get(name, name): one for name, one in own.items()}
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
