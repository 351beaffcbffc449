"""Runs the program's commands."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import traceback
import warnings
from collections.abc import Iterator, Mapping
from typing import Any, Union

from ._binary import binary

AnyPath = Union[str, "os.PathLike[str]"]


class Failed(RuntimeError):
    """`murmur` failed. The text is its own message. `code` is 2 for wrong usage or input, else 1."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message.strip().removeprefix("murmur: ") or f"murmur ended with exit code {code}")
        self.code = code


def _warn(message: str) -> None:
    """Issues a warning at the line that has called this package."""
    is_own = [frame.f_globals.get("__package__") == __package__ for frame, _ in traceback.walk_stack(sys._getframe())]
    warnings.warn(message, stacklevel=[*is_own, False].index(False) + 1)


def _call(*args: str) -> str:
    done = subprocess.run([binary(), *args], capture_output=True, text=True, check=False)
    if done.returncode:
        raise Failed(done.returncode, done.stderr)
    return done.stdout


def _words(options: Mapping[str, Any]) -> Iterator[str]:
    """Writes keyword arguments as options of a command. A list or a mapping repeats its option."""
    for name, value in options.items():
        option = f"--{name.replace('_', '-')}"
        if isinstance(value, Mapping):
            value = [f"{key}={json.dumps(new, default=os.fspath, ensure_ascii=False)}" for key, new in value.items()]
        for one in value if isinstance(value, (list, tuple)) else [value]:
            if one is not None and one is not False:
                yield option if one is True else f"{option}={one}"
