"""Reads and writes safetensors files. The library `safetensors` would need NumPy, which PyTorch does not bring."""

from __future__ import annotations

import ctypes
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

TYPES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}


def _memory(tensor: torch.Tensor) -> Any:
    """Returns the bytes of a contiguous tensor, without a copy."""
    return (ctypes.c_char * tensor.nbytes).from_address(tensor.data_ptr())


def write(path: Path, tensors: Mapping[str, torch.Tensor]) -> None:
    header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    end = 0
    for name, tensor in tensors.items():
        start, end = end, end + tensor.nbytes
        header[name] = {"dtype": TYPES[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with path.open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for tensor in tensors.values():
            dense = tensor.detach().contiguous()
            file.write(_memory(dense))


def read(path: Path) -> dict[str, torch.Tensor]:
    """Reads a file that Murmur has written."""
    types, tensors = {name: dtype for dtype, name in TYPES.items()}, {}
    with path.open("rb") as file:
        length = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(length))
        header.pop("__metadata__", None)
        for name, entry in header.items():
            tensors[name] = torch.zeros(entry["shape"], dtype=types[entry["dtype"]])
            file.seek(8 + length + entry["data_offsets"][0])
            file.readinto(_memory(tensors[name]))
    return tensors
