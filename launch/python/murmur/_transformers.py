"""The conventions of transformers' models. Each function also takes any other module, and then needs no transformers."""

from __future__ import annotations

import contextlib
import copy
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch


def arguments(model: torch.nn.Module) -> dict[str, Any]:
    """Returns the arguments that turn off the model's cache."""
    has_cache = hasattr(getattr(model, "config", None), "use_cache") and hasattr(model, "save_pretrained")
    return {"use_cache": False} if has_cache else {}


def has_other_frequencies(model: torch.nn.Module) -> bool:
    """Returns whether the model has given its last input other rotary frequencies than it gives a short text."""
    return any(
        not torch.allclose(now.float(), getattr(part, name.replace("inv_freq", "original_inv_freq"), now).float())
        for part in filter(_is_of_transformers, model.modules())
        for name, now in part.named_buffers(recurse=False)
        if name.endswith("inv_freq")
    )


@contextlib.contextmanager
def fixed_frequencies(model: torch.nn.Module) -> Iterator[None]:
    """Keeps the rotary frequencies that the model has chosen for its last input.

    LongRoPE and dynamic scaling choose them by the length of the text, which is fixed in a graph."""

    def fixed(kind: Any) -> Any:
        if isinstance(kind, dict):
            return {layer: fixed(one) for layer, one in kind.items()}
        return "default" if kind in ("longrope", "dynamic") else kind

    kinds = {one: one.rope_type for one in model.modules() if hasattr(one, "rope_type") and _is_of_transformers(one)}
    try:
        for one, kind in kinds.items():
            one.rope_type = fixed(kind)
        yield
    finally:
        for one, kind in kinds.items():
            one.rope_type = kind


@contextlib.contextmanager
def eager_branches(model: torch.nn.Module) -> Iterator[None]:
    """Keeps transformers on the fast branches that it leaves while it is exported.

    It would replace triangular solves by loops, and causal attention by a full mask, which rules out flash attention. It does so
    for other targets, and for shapes that may change."""
    parts = [one for one in model.modules() if _is_of_transformers(one)]
    masks = "transformers.masking_utils"
    find_packed: Any = getattr(sys.modules.get(masks), "find_packed_sequence_indices", None)
    given_positions: list[bool] = []

    def note_positions(_: torch.nn.Module, args: tuple[Any, ...], keywords: dict[str, Any]) -> None:
        given_positions.append(len(args) > 1 or keywords.get("position_ids") is not None)

    def packed_sequences(positions: torch.Tensor) -> Any:
        # Only positions from the caller can begin again within a sequence.
        return None if given_positions and not any(given_positions) else find_packed(positions)

    def never(*_: Any, **__: Any) -> bool:
        return False

    files = {masks} | {type(one).__module__ for one in parts}
    files = {file for file in files if hasattr(sys.modules.get(file), "is_torchdynamo_exporting")}
    # Mamba has a further branch for a model that is compiled but not exported, which no graph can hold.
    questions = ("is_torchdynamo_exporting", "is_torchdynamo_compiling")
    patches: list[tuple[str, str, Any]] = [(file, question, never) for file in files for question in questions]
    patches.append((masks, "find_packed_sequence_indices", packed_sequences))
    # In fp32, a GPU has no fused attention for grouped heads, so they are repeated.
    patches.append(("transformers.integrations.sdpa_attention", "use_gqa_in_sdpa", never))
    with contextlib.ExitStack() as stack:
        for file, name, replacement in patches:
            if parts and hasattr(sys.modules.get(file), name):
                stack.enter_context(mock.patch.object(sys.modules[file], name, replacement))
        for one in parts:
            if hasattr(one, "save_pretrained"):
                stack.enter_context(one.register_forward_pre_hook(note_positions, with_kwargs=True))
        yield


def _is_of_transformers(module: torch.nn.Module) -> bool:
    return type(module).__module__.startswith("transformers.")


def router_loss(model: torch.nn.Module, out: Any) -> torch.Tensor | None:
    """Returns the weighted loss that balances experts, if the configuration asks for it with `output_router_logits`."""
    loss, config = getattr(out, "aux_loss", None), getattr(model, "config", None)
    if not isinstance(loss, torch.Tensor):
        return None
    for holder in (model, getattr(config, "text_config", None)):
        for name in ("router_aux_loss_coef", "aux_loss_coef"):
            if (weight := getattr(holder, name, None)) is not None:
                return weight * loss
    return None


def config(model: torch.nn.Module) -> str | None:
    """Returns the `config.json` of a model of transformers, without the name of the folder that it comes from."""
    config = getattr(model, "config", None)
    if config is None or not hasattr(config, "to_json_string") or not _is_of_transformers(model):
        return None
    keys = json.loads(config.to_json_string()) | {"architectures": [type(model).__name__]}
    return json.dumps({key: value for key, value in keys.items() if not key.startswith("_")})


def save_generation_config(model: torch.nn.Module, tokenizer: Any, folder: Path) -> None:
    """Writes `generation_config.json`, which lists the tokens that end a text."""
    settings = getattr(model, "generation_config", None)
    if settings is None or not hasattr(settings, "to_json_string"):
        return
    keys = {key: value for key, value in json.loads(settings.to_json_string()).items() if not key.startswith("_")}
    ends, own = keys.get("eos_token_id"), getattr(tokenizer, "eos_token_id", None)
    ends = ends if isinstance(ends, list) else [ends]
    if own is not None and own not in ends:
        # A new model has its family's default, which can be an ordinary token of this tokenizer.
        keys["eos_token_id"] = [own, *(one for one in ends if one in tokenizer.added_tokens_decoder)]
    (folder / "generation_config.json").write_text(json.dumps(keys, indent=2))


def published_names(model: torch.nn.Module) -> dict[str, str]:
    """Maps the names in the `state_dict` to those that `save_pretrained` writes.

    Returns no names if saving also splits or joins tensors, because a graph stores the tensors that it computes with."""
    if config(model) is None:
        return {}
    try:
        from transformers.core_model_loading import revert_weight_conversion
    except ImportError:  # Before version 5, transformers renames nothing.
        return {}
    # The names must follow from the family alone, not from the folder that the model was loaded from.
    fresh = copy.copy(model)
    fresh._weight_conversions = None
    tensors = {name: torch.empty_like(one, device="meta") for name, one in model.state_dict().items()}
    try:
        saved = {id(one): name for name, one in revert_weight_conversion(fresh, dict(tensors)).items()}
        return {name: saved[id(one)] for name, one in tensors.items()}
    except Exception:  # A tensor is converted, or its conversion needs the values.
        return {}
