"""Captures the folder of a model of transformers. The program `murmur` runs this module for families that it lacks.

The argument is a request in JSON; see `launch/src/model/capturing.rs`. The last line of the output is the answer, also in JSON.
"""

from __future__ import annotations

import contextlib
import json
import re
import sys
import tempfile
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors import safe_open
from transformers.pytorch_utils import Conv1D

from . import _capture, _mistakes, _tensors, _transformers
from ._calls import Calls
from ._command import Failed
from ._graph import Program
from ._refusal import Refused, explained

ADAPTER = "base_model.model."
OTHER_MODEL = "Update transformers, or choose another model"
# Tokens of the text on which a model is tried before it is captured.
SHORT = 8


def _stage(source: Path, stage: Path, trusts_code: bool) -> tuple[Any, dict[str, Any]]:
    """Gives `stage` the model's files, without what would make transformers load other weights or code.

    Returns the model's configuration, and the keys of its file. The folder of a graph has those inside the graph."""
    file = source / "config.json"
    text = file.read_text("utf-8-sig") if file.exists() else json.loads((source / "graph.json").read_bytes())["config"]

    def harmless(keys: dict[str, Any]) -> dict[str, Any]:
        return {key: one for key, one in keys.items() if not key.endswith("implementation") and key != "transformers_weights"}

    keys = json.loads(text, parse_constant=lambda number: {"__float__": number}, object_hook=harmless)
    kind = keys.get("model_type")
    if keys.get("quantization_config"):
        raise Refused(None, "its weights are quantized. Choose the model's release in bf16")
    if kind in transformers.CONFIG_MAPPING:
        keys.pop("auto_map", None)
    elif not keys.get("auto_map"):
        raise Refused(None, f"transformers {transformers.__version__} does not know the model_type {kind!r}. {OTHER_MODEL}")
    elif not trusts_code:
        why = "it consists of code in its own repository, which could do anything on this computer"
        raise Refused(None, f"{why}. If you trust its authors, run `murmur init` with --trust-remote-code")
    (stage / file.name).write_text(json.dumps(keys))
    for one in source.iterdir():
        if one != file and not one.name.startswith("adapter_"):
            (stage / one.name).symlink_to(one)
    config = transformers.AutoConfig.from_pretrained(stage, trust_remote_code=trusts_code)
    if getattr(config, "is_encoder_decoder", False):
        raise Refused(None, "it has an encoder and a decoder. Choose a model that only continues a text")
    return config, keys


def _class_of(config: Any) -> Any:
    """Returns the class in which the model was published, so that it keeps parts such as one for images."""
    named = getattr(transformers, next(iter(config.architectures or []), ""), None)
    is_whole = named is not None and named.can_generate() and type(config).__module__.startswith("transformers.")
    return named if is_whole else transformers.AutoModelForCausalLM


def foresee(config: Any, trusts_code: bool) -> dict[str, Any]:
    """Traces the model without its weights, and returns its operations. Refuses only what capturing would refuse too."""
    kind = _class_of(config)
    with explained("transformers cannot build this model as one that continues a text", OTHER_MODEL), torch.device("meta"):
        build = getattr(kind, "_from_config", lambda config: kind.from_config(config, trust_remote_code=trusts_code))
        model = build(config).float().eval()

    def logits(model: Any, inputs: torch.Tensor) -> Any:
        return model(inputs, **_transformers.arguments(model)).logits

    inputs = (torch.zeros(1, SHORT, dtype=torch.long, device="meta"),)
    try:
        with _transformers.fixed_frequencies(model):
            program = Program(model, logits, inputs, {}, "logits")
    except Refused:
        raise
    except Exception:  # Some models need real weights.
        return {"operations": []}
    return {"operations": sorted({node.op for node in program.nodes})}


def _load(source: Path, config: Any, trusts_code: bool) -> tuple[Any, dict[str, torch.Tensor]]:
    """Returns the model in fp32, and the tensors of its files that transformers does not load."""
    with explained("transformers cannot open this model", "Check its files. " + OTHER_MODEL):
        options = {"dtype": torch.float32, "output_loading_info": True, "use_safetensors": True}
        model, found = _class_of(config).from_pretrained(source, config=config, trust_remote_code=trusts_code, **options)
    if missing := sorted(found["missing_keys"]):
        raise Refused(None, f"the model's files lack {missing[0]}, so it would start with random weights there. Save it whole")
    ignored = getattr(model, "_keys_to_ignore_on_load_unexpected", None) or []
    rest: dict[str, torch.Tensor] = {}
    for path in sorted(source.glob("model*.safetensors")):
        with safe_open(path, "pt") as file:
            names = list(file.keys())
            left = [name for name in names if name in found["unexpected_keys"] or any(re.search(one, name) for one in ignored)]
            rest |= {name: file.get_tensor(name) for name in left}
    return model.eval(), {name: one for name, one in rest.items() if one.dtype in _tensors.TYPES}


def _used_for_text(model: Any) -> dict[str, torch.nn.Module]:
    """Freezes the parameters that text does not reach. Returns the linear layers that it passes, without the head."""
    names = {one: name for name, one in model.named_modules() if isinstance(one, (torch.nn.Linear, Conv1D))}
    passed: set[torch.nn.Module] = set()
    inputs = torch.arange(1, SHORT + 1)[None]
    with contextlib.ExitStack() as hooks:
        for layer in names:
            hooks.enter_context(layer.register_forward_hook(lambda layer, *_: passed.add(layer)))
        logits = model(inputs, **_transformers.arguments(model)).logits
    reached = {id(getattr(node, "variable", None)) for node in _mistakes.backward_nodes(logits)}
    for one in model.parameters():
        one.requires_grad_(id(one) in reached)
    with torch.no_grad():
        first = model(inputs.tril(0), **_transformers.arguments(model)).logits[:, 0]
    if (first - logits[:, 0]).norm() > _mistakes.ROUNDING * first.norm():
        raise Refused(None, "it sees later tokens, as BERT does. Choose a model that continues a text")
    passed.discard(model.get_output_embeddings())
    return {name: layer for layer, name in names.items() if layer in passed and layer.weight.requires_grad}


def _add_adapters(model: Any, layers: Mapping[str, Any], rank: int, alpha: int) -> None:
    """Freezes the model, and gives each layer an adapter with the names and the initial values of peft."""

    def adapted(layer: Any, inputs: tuple[torch.Tensor, ...], out: torch.Tensor) -> torch.Tensor:
        low = layer.lora_A(inputs[0])
        return out + layer.lora_B(low if alpha == rank else low * (alpha / rank))

    model.requires_grad_(False)
    torch.manual_seed(0)
    for layer in layers.values():
        rows, columns = reversed(layer.weight.shape) if isinstance(layer, Conv1D) else layer.weight.shape
        layer.lora_A, layer.lora_B = torch.nn.Linear(columns, rank, bias=False), torch.nn.Linear(rank, rows, bias=False)
        torch.nn.init.zeros_(layer.lora_B.weight)
        layer.register_forward_hook(adapted)


def _narrow(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a matrix in bf16, if that loses nothing."""
    if tensor.dtype != torch.float32 or tensor.dim() < 2:
        return tensor
    narrow = tensor.detach().bfloat16()
    return narrow if torch.equal(narrow.float(), tensor) else tensor


def _read_back(freed: Mapping[str, list[torch.Tensor]], folder: Path) -> None:
    """Gives tensors their memory again, with the values that the folder's files have under their name."""
    for one in (one for tensors in freed.values() for one in tensors):
        one.untyped_storage().resize_(one.nbytes)
    for path in folder.glob("*.safetensors"):
        with safe_open(path, "pt") as file:
            for name in freed.keys() & file.keys():
                for one in freed[name]:
                    one.copy_(file.get_tensor(name))


class _Published(_capture._Module):
    """A graph of format 2; see `trainer/src/graph/format.rs`. `more` has the keys that this format adds or replaces."""

    def __init__(self, calls: Calls, shape: tuple[int, int], names: dict[str, str], more: dict[str, Any]) -> None:
        super().__init__(calls.model, calls.loss, calls.logits, shape)
        self.more = more
        self._published = names | {name: ADAPTER + name for name in self.parameters if more["adapters"]}
        first: dict[tuple[int, torch.Size], str] = {}
        for name, one in self.constants.items():
            if name in self.saved and one.numel() and first.setdefault((one.data_ptr(), one.shape), name) != name:
                self.aliases[name] = first[one.data_ptr(), one.shape]
        self.wide = {name: one for name, one in self.constants.items() if name not in self.aliases}
        self.constants = {name: _narrow(one) for name, one in self.wide.items()}

    def keep(self, tensors: Mapping[str, torch.Tensor], files: list[Path]) -> None:
        """Adds tensors and files that no program uses, for exports."""
        taken = {self._stored(name) for name in self.saved} | set(self.saved)
        rest = {name: one for name, one in tensors.items() if name not in taken}
        self.saved = self.saved | rest
        self.constants |= rest
        for file in files:
            if data := bytearray(file.read_bytes()):
                self.constants[f"files/{file.name}"] = torch.frombuffer(data, dtype=torch.uint8)

    def graph(self, groups: Mapping[str, str]) -> dict[str, Any]:
        graph = super().graph(groups) | self.more
        for entry, (name, one) in zip(graph["constants"], self.constants.items(), strict=True):
            entry["widened"] = one.dtype != self.wide.get(name, one).dtype
        if graph["adapters"]:
            order = list(self.constants)
            layers = [name.removesuffix(".lora_A.weight") for name in self.parameters if name.endswith(".lora_A.weight")]
            graph["adapters"] |= {"weights": [order.index(f"{layer}.weight") for layer in layers]}
        return graph

    def tensors(self, saved: bool) -> dict[str, torch.Tensor]:
        trained = {self._stored(name): _narrow(one) for name, one in self.parameters.items()}
        frozen = {name: one for name, one in super().tensors(saved).items() if name not in trained}
        return frozen | trained if saved != bool(self.more["adapters"]) else frozen

    def try_out(self, folder: Path, results: Path) -> str:
        """Frees the weights while Murmur holds its own copies, and then reads them back from the folder."""
        freed: dict[str, list[torch.Tensor]] = {}
        for name, one in [*self.parameters.items(), *self.wide.items(), *self.constants.items()]:
            storage = one.untyped_storage()
            if storage.resizable() and one.is_contiguous() and storage.nbytes() == one.nbytes > 0:
                freed.setdefault(self._stored(name), []).append(one.data)
                storage.resize_(0)
        try:
            return super().try_out(folder, results)
        finally:
            _read_back(freed, folder)


def capture(request: Mapping[str, Any], source: Path, config: Any, keys: dict[str, Any]) -> dict[str, Any]:
    shape, lora = (request["micro_batch"], request["seq_len"]), request["lora"]
    model, rest = _load(source, config, request["trusts_code"])
    keys = {key: one for key, one in keys.items() if key not in ("torch_dtype", "_name_or_path")}
    keys |= {"dtype": "float32", "architectures": [type(model).__name__]}
    more: dict[str, Any] = {"format": 2, "config": json.dumps(keys), "adapters": None}
    names, groups = _transformers.published_names(model), {}
    with explained("that has failed", OTHER_MODEL), _capture._prepared(model):
        layers = _used_for_text(model)
        if lora:
            is_transposed = any(isinstance(one, Conv1D) for one in layers.values())
            shared = {id(one.weight): name for name, one in layers.items() if isinstance(one, Conv1D) == is_transposed}
            _add_adapters(model, {name: layers[name] for name in shared.values()}, **lora)
            more["adapters"], groups = {"lora": lora, "transposed": is_transposed}, {"*": "matrix"}
        _capture._must_be_plain(model)
        module = _Published(Calls(model, None, None, shape), shape, names, more)
        module.keep(rest, [source / name for name in request["companions"]])
        return _capture._write(module, Path(request["folder"]), groups, None)


def main() -> None:
    request = json.loads(sys.argv[1])
    warnings.simplefilter("ignore")
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    try:
        _capture.must_have_recent_torch()
        with explained("that has failed", OTHER_MODEL), tempfile.TemporaryDirectory() as stage:
            config, keys = _stage(Path(request["source"]), Path(stage), request["trusts_code"])
            answer = capture(request, Path(stage), config, keys) if "folder" in request else foresee(config, request["trusts_code"])
    except Failed as error:
        answer = {"refusal": str(error)}
    print("\n" + json.dumps(answer))


if __name__ == "__main__":
    main()
