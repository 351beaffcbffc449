"""Turns a function of a PyTorch module into a list of tensor operations. `trainer/src/graph/format.rs` defines the format."""

from __future__ import annotations

import contextlib
import io
import math
import operator
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

import torch

from ._refusal import Refused, line_of_error, own_line

# Memory that nobody has written differs between peers, so `empty` becomes `zeros`.
RENAMED = {
    "aten::empty.memory_format": "zeros",
    "aten::empty_like": "zeros_like",
    "aten::new_empty": "new_zeros",
    "aten::lift_fresh_copy": "clone",
    "aten::detach_": "detach",
    "aten::_grouped_mm": "experts",
    "transformers::grouped_mm_fallback": "experts",
}
# Each peer chooses these arguments for its own device.
LOCAL = {"device", "layout", "pin_memory", "non_blocking", "cudnn_enable", "sparse", "sparse_grad", "implicit"}
# Operations through which a weight may pass on its way to a product.
VIEWS = {"transpose.int", "t", "numpy_T", "mT", "to.dtype", "type_as", "contiguous", "select.int", "unbind.int"}

BRANCHES = (
    "the code depends on the values of a tensor, as `if x > 0`, `x.item()` and `x[mask]` do. A graph has fixed steps and "
    "shapes. Compute both ways and choose with `torch.where`, or multiply by the mask"
)
RANDOM = (
    "random numbers, such as those of dropout, differ between devices, so nobody could audit a round. Set the rate to 0, "
    "call `model.eval()`, or use the argument `noise` of the loss"
)
WRITES = (
    "the model changes {name} while it runs, and peers would not agree on the result. "
    "Make it a parameter, or compute a new tensor instead"
)


def _annotated(notes: dict[str, Any]) -> Any:
    """Returns a context in which each new node of the graph gets these notes."""
    if hasattr(torch.fx.traceback, "annotate"):
        return torch.fx.traceback.annotate(notes)
    # PyTorch has that function from 2.10 on.
    return mock.patch.dict(torch.fx.traceback.get_current_meta(), custom=notes)


class _Lines(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Notes in each node of the graph the line that calls its operation."""

    def __torch_function__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        with _annotated({"line": own_line(traceback.walk_stack(sys._getframe()))}):
            return function(*args, **(kwargs or {}))


class _Call(torch.nn.Module):  # type: ignore[misc]
    def __init__(self, model: torch.nn.Module, function: Callable[..., torch.Tensor]) -> None:
        super().__init__()
        # A function that is a module itself must not become a part of the model.
        self.model, self.function = model, (function,)

    def forward(self, *inputs: torch.Tensor) -> torch.Tensor:
        with _Lines():
            return self.function[0](self.model, *inputs)


@dataclass(eq=False)
class Value:
    """A tensor: a parameter (`p`), a constant (`c`), or an input or a result (`v`)."""

    kind: str
    shape: list[int]
    name: str = ""
    node: Node | None = None
    # Whether it follows from the inputs.
    varies: bool = False
    # The exported node, if the value follows from plain numbers alone.
    fixed: torch.fx.Node | None = None


@dataclass(eq=False)
class Node:
    op: str
    args: dict[str, Any]
    flags: dict[str, bool]
    line: str | None
    writes: bool
    is_float: bool
    is_view: bool
    out: list[Value] = field(default_factory=list)

    def operands(self) -> Iterator[Value]:
        for arg in self.args.values():
            yield from _values_in(arg)


def _values_in(arg: Any) -> list[Value]:
    return [one for one in (arg if isinstance(arg, (list, tuple)) else [arg]) if isinstance(one, Value)]


class Program:
    """The operations of `function(model, *inputs)`. `names` maps all names of a tied parameter to the first one."""

    def __init__(
        self,
        model: torch.nn.Module,
        function: Callable[..., torch.Tensor],
        inputs: tuple[torch.Tensor, ...],
        names: dict[str, str],
        prefix: str,
    ) -> None:
        try:
            # After an error, PyTorch prints all of the graph that it has.
            with torch.fx.traceback.preserve_node_meta(), contextlib.redirect_stderr(io.StringIO()):
                exported = torch.export.export(_Call(model, function), inputs, strict=False)
        except torch.fx.experimental.symbolic_shapes.GuardOnDataDependentSymNode as error:
            raise Refused(line_of_error(error), BRANCHES) from None
        self.inputs = [Value("v", list(one.shape), varies=True) for one in inputs]
        self.constants: dict[str, torch.Tensor] = {}
        self.nodes: list[Node] = []
        stored, fed, given = exported.state_dict | exported.constants, iter(self.inputs), []
        for spec in exported.graph_signature.input_specs:
            if spec.target is None:
                given.append(next(fed))
                continue
            tensor, name = stored[spec.target], spec.target.removeprefix("model.")
            if name in names:
                given.append(Value("p", list(tensor.shape), names[name]))
                continue
            # PyTorch numbers the tensors that a function creates from lists, and begins anew for each function.
            name = name if spec.target.startswith("model.") and "lifted_tensor" not in name else f"{prefix}.{name}"
            self.constants[name] = tensor.detach()
            given.append(Value("c", list(tensor.shape), name))
        outputs = self._inline(exported.graph_module, given, {})
        if len(outputs) != 1 or not isinstance(outputs[0], Value):
            raise Refused(None, f"the function for the {prefix} must return one tensor")
        self.output: Value = outputs[0]
        self._drop_unused()

    def _inline(self, module: torch.fx.GraphModule, given: Iterable[Any], flags: dict[str, bool]) -> Any:
        known: dict[torch.fx.Node, Any] = {}
        inputs = iter(given)
        for node in module.graph.nodes:
            args, kwargs = torch.fx.map_arg((node.args, node.kwargs), known.__getitem__)
            kind = getattr(node.target, "__name__", None)
            if node.op == "placeholder":
                known[node] = next(inputs)
            elif node.op == "get_attr":
                known[node] = getattr(module, node.target)
            elif node.op == "output":
                return args[0]
            elif node.target is operator.getitem:
                known[node] = args[0][args[1]]
            elif kind == "wrap_with_set_grad_enabled":
                known[node] = self._inline(args[1], args[2:], flags | {"no_grad": not args[0]})
            elif kind == "wrap_with_autocast" and not args[2]:
                known[node] = self._inline(args[4], args[5:], flags | {"fp32": True})
            elif kind == "wrap_with_autocast":
                raise Refused(_line(node), 'the run chooses the precision. Remove `autocast`, and set precision = "bf16"')
            elif not isinstance(node.target, torch._ops.OpOverload):
                why = f"{kind} is no plain operation on tensors. Write it with matmul, softmax, `torch.where` and the like"
                raise Refused(_line(node), why)
            elif not node.target.name().startswith("aten::_assert"):
                known[node] = self._add(node, args, kwargs, flags)

    def _add(self, node: torch.fx.Node, given: Any, kwargs: Any, flags: dict[str, bool]) -> Any:
        name, schema = node.target.name(), node.target._schema
        args = dict(zip((one.name for one in schema.arguments), given, strict=False)) | kwargs
        op = RENAMED.get(name, name.removeprefix("aten::"))
        if "dropout" in op and (args["p"] == 0 or not args["train"]):
            return given[0]
        if op == "scaled_dot_product_attention":
            is_random = bool(args.pop("dropout_p", 0))
            # Without a mask, libtorch can take its fast kernels.
            args |= {"attn_mask": None, "is_causal": True} if _is_causal(args.get("attn_mask")) else {}
        else:
            # Recurrent layers and `rrelu` have the tag even if their arguments turn the random numbers off.
            settings = {one.name: one.default_value for one in schema.arguments} | args
            is_off = any(settings.get(key) == 0 for key in ("dropout", "dropout_p", "train", "training"))
            is_random = torch.Tag.nondeterministic_seeded in node.target.tags and not is_off
        if is_random:
            raise Refused(_line(node), RANDOM)
        if op == "experts":
            args = dict(zip(["input", "weight", "ends"], args.values(), strict=False))
        result = node.meta["val"]
        results = list(result) if isinstance(result, (list, tuple)) else [result]
        if not all(isinstance(one, torch.Tensor) and all(type(n) is int for n in one.shape) for one in results):
            raise Refused(_line(node), BRANCHES)
        args = {key: one for key, one in args.items() if one is not None and key not in LOCAL}
        writes = schema.is_mutable and name not in RENAMED
        added = Node(op, args, flags, _line(node), writes, results[0].is_floating_point(), bool(schema.returns[0].alias_info))
        operands = list(added.operands())
        if writes and operands[0].kind != "v":
            raise Refused(added.line, WRITES.format(name=operands[0].name))
        if writes and _viewed(operands[0]).fixed:
            # The write changes all that views the same memory.
            for earlier in self.nodes:
                for value in earlier.out:
                    value.fixed = None
        is_fixed = not writes and len(results) == 1 and all(one.fixed for one in operands)
        varies = any(one.varies for one in operands)
        added.out = [Value("v", list(one.shape), "", added, varies, node if is_fixed else None) for one in results]
        self.nodes.append(added)
        return added.out if isinstance(result, (list, tuple)) else added.out[0]

    def _drop_unused(self) -> None:
        used, kept = {self.output}, []
        for node in reversed(self.nodes):
            if node.writes or not used.isdisjoint(node.out):
                used.update(node.operands())
                kept.append(node)
        self.nodes = kept[::-1]
        needed = {one.name for one in used if one.kind == "c"}
        self.constants = {name: tensor for name, tensor in self.constants.items() if name in needed}

    def uses(self) -> Iterator[tuple[str, Node, str]]:
        """Yields the name of a parameter, a node that uses it, and the name of the argument.

        A weight still counts as its parameter after it was transposed, cut, joined, scaled or normalised."""
        sources: dict[Value, dict[str, None]] = {}
        for node in self.nodes:
            for key, arg in node.args.items():
                for one in _values_in(arg):
                    names = {one.name: None} if one.kind == "p" else sources.get(one, {})
                    for out in node.out if names and _passes_on(node, key, one) else []:
                        sources[out] = sources.get(out, {}) | names
                    yield from ((name, node, key) for name in names)

    def embedded(self) -> Value:
        """Returns the first vectors that stand for the tokens. Audits compare the gradient there."""
        batch = self.inputs[0].shape
        for node in sorted(self.nodes, key=lambda node: node.op != "embedding"):
            value = node.out[0]
            has_rows = value.shape[:-1] in (batch, [math.prod(batch)])
            if value.varies and has_rows and node.is_float and not node.writes and not node.flags.get("no_grad"):
                return value
        raise Refused(None, "the loss computes no vector for each token. Let the model begin with an `nn.Embedding`")

    def data(self, indices: dict[tuple[str, str], int], **values: Value) -> dict[str, Any]:
        """Returns the program as JSON. `indices` numbers parameters and constants by their kinds and names."""
        results = self.inputs + [value for node in self.nodes for value in node.out]
        numbers = {value: number for number, value in enumerate(results)}

        def plain(arg: Any) -> Any:
            if isinstance(arg, Value):
                return {arg.kind: numbers[arg] if arg.kind == "v" else indices[arg.kind, arg.name]}
            if isinstance(arg, (list, tuple)):
                return [plain(one) for one in arg]
            if isinstance(arg, float) and not math.isfinite(arg):
                return {"float": str(arg)}
            return arg if arg is None or isinstance(arg, (int, float, str)) else str(arg).removeprefix("torch.")

        def entry(node: Node) -> dict[str, Any]:
            args = {key: plain(one) for key, one in node.args.items()}
            flags = {key: True for key, is_set in node.flags.items() if is_set}
            return {"op": node.op, "args": args, "out": [one.shape for one in node.out], **flags}

        named = {key: plain(value) for key, value in {"output": self.output, **values}.items()}
        return {"nodes": [entry(node) for node in self.nodes], **named}


def _passes_on(node: Node, key: str, weight: Value) -> bool:
    """Whether the results of the node are this weight in another form."""
    if node.op in VIEWS:
        return key == "self"
    out, is_matrix = node.out[0], len(weight.shape) > 1 and min(weight.shape[-2:]) > 1
    return is_matrix and not out.varies and (node.is_view or node.op in ("cat", "stack", "pad") or out.shape == weight.shape)


def _line(node: torch.fx.Node) -> str | None:
    line: str | None = node.meta.get("custom", {}).get("line")
    return line


def _viewed(value: Value) -> Value:
    while value.node and value.node.is_view:
        value = next(value.node.operands())
    return value


def _is_causal(mask: Value | None) -> bool:
    def evaluate(node: torch.fx.Node) -> Any:
        args, kwargs = torch.fx.map_arg((node.args, node.kwargs), evaluate)
        return node.target(*args, **kwargs)

    if mask is None or mask.fixed is None or len(mask.shape) < 2 or mask.shape[-1] != mask.shape[-2]:
        return False
    try:
        values = evaluate(mask.fixed)
    except TypeError:  # A part of the mask comes from outside a region such as `no_grad`.
        return False
    return bool(values.dtype == torch.bool and not values.is_meta and torch.equal(values, torch.ones_like(values).tril()))
