"""Refusals of a module, and the lines of its author's code that they name."""

from __future__ import annotations

import contextlib
import inspect
import sys
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import torch

from ._command import Failed


class Refused(Failed):
    """Murmur cannot train this module. The text names the line of code, and what to write instead."""

    def __init__(self, line: str | None, why: str) -> None:
        super().__init__(2, f"{line}: {why}" if line else why)


def own_line(frames: Iterable[tuple[FrameType, int]]) -> str | None:
    """Returns the first of these frames that belongs neither to PyTorch, nor to Python, nor to this package."""
    foreign = (str(Path(torch.__file__).parent) + "/", str(Path(__file__).parent) + "/", "<frozen", "<eval_with_key")
    for frame, line in frames:
        file = frame.f_code.co_filename
        if not file.startswith(foreign) and frame.f_globals.get("__name__") not in sys.stdlib_module_names:
            return f"{file}:{line}"
    return None


def line_of_error(error: Exception) -> str | None:
    return own_line(reversed(list(traceback.walk_tb(error.__traceback__))))


def source(function: Any) -> str | None:
    """Returns the first line of a function, unless it belongs to this package."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return f"{code.co_filename}:{code.co_firstlineno}" if code and Path(code.co_filename).parent != Path(__file__).parent else None


@contextlib.contextmanager
def explained(what: str, remedy: str) -> Iterator[None]:
    """Turns any exception into a refusal, which keeps it as its cause."""
    try:
        yield
    except Failed:
        raise
    except Exception as error:
        cause = ": ".join([type(error).__name__, *str(error).strip().splitlines()[:1]])
        raise Refused(line_of_error(error), f"{what} ({cause}). {remedy}") from error
