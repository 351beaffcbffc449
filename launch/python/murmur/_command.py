"""Runs the program's commands."""

from __future__ import annotations

import hashlib
import json
import os
import re
import subprocess
import sys
import tempfile
import traceback
import warnings
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Union

from ._binary import binary

AnyPath = Union[str, "os.PathLike[str]"]


class Failed(RuntimeError):
    """`murmur` failed. The text is its own message. `code` is 2 for wrong usage or input, 4 for a ruined model, else 1."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message.strip().removeprefix("murmur: ") or f"murmur ended with exit code {code}")
        self.code = code

    def __reduce__(self) -> tuple[Any, ...]:
        """Lets the exception cross processes, as from a worker of `multiprocessing`."""
        return type(self), (self.code, str(self)), self.__dict__


class StoppedEarly(UserWarning):
    """A signal or a crash has ended a peer before its last round, so its model is not the result that the script has asked for."""


class Repaired(UserWarning):
    """Self-repair has rolled a run back and changed its settings, so its model is not the result of those that it was given."""


def _warn(message: str, category: type[Warning] = UserWarning) -> None:
    """Issues a warning at the line that has called this package."""
    is_own = [frame.f_globals.get("__package__") == __package__ for frame, _ in traceback.walk_stack(sys._getframe())]
    warnings.warn(message, category, stacklevel=[*is_own, False].index(False) + 1)


def _unmet_requests(output: str) -> list[str]:
    """Returns the lines in which the program says that it has not done something that it was asked to do."""
    phrases = (
        "has no effect",
        "will not repeat",
        "takes longer than training",
        "kept models are incomplete",
        "no evaluation:",
        "not used as text",
        "so it ignores",
    )
    return [line for line in output.splitlines() if any(one in line for one in phrases) and "is closed" not in line]


def _call(*args: str, is_heard: bool = False) -> str:
    """Returns what a command prints. With `is_heard`, passes all its messages on to stderr."""
    done = subprocess.run([binary(), *args], capture_output=True, text=True, check=False)
    if done.returncode:
        raise Failed(done.returncode, done.stderr)
    if is_heard:
        sys.stderr.write(done.stderr)
    else:
        for line in _unmet_requests(done.stderr):
            _warn(line)
    return done.stdout


def _path(given: AnyPath) -> Path:
    """Reads a local path as the program does: expands `~` and refuses a URL, unless the path exists as it is written."""
    path = Path(given)
    if path.exists():
        return path
    if re.match(r"[A-Za-z0-9+]{2,}:/", os.fspath(given)):
        raise Failed(2, f"{given} is a URL, and Murmur writes only to this machine; name a local path, and upload from there")
    return Path(os.path.expanduser(path))


def _run_file(run: AnyPath) -> str:
    """Returns the path or name of a run file. Stores a file's text in the cache, since its peer may outlive this process."""
    if not isinstance(run, str) or "\n" not in run or os.path.exists(run):
        return str(run)
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "murmur", "run-files")
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{hashlib.sha256(run.encode()).hexdigest()[:16]}.toml"
    with tempfile.NamedTemporaryFile(dir=folder, delete=False) as file:
        file.write(run.encode())
    os.replace(file.name, path)
    return str(path)


def _plain(value: Any) -> Any:
    """Converts paths, sequences, and the arrays and scalars of numpy and PyTorch to Python's own types."""
    if hasattr(value, "tolist"):
        return value.tolist()
    # The result of `murmur.data.prepare` stands for its folder.
    if isinstance(value, Mapping) and value.keys() >= {"dir", "root", "train_tokens"}:
        return value["dir"]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, Sequence) and not isinstance(value, (str, bytes)):
        return [_plain(one) for one in value]
    return value


def _toml(value: Any) -> str:
    """Writes the value of a setting. TOML has no None, so that becomes the program's word for it."""
    value = _plain(value)
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{_toml(key)} = {_toml(one)}" for key, one in value.items()) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(map(_toml, value)) + "]"
    return "none" if value is None else json.dumps(value, default=os.fspath, ensure_ascii=False)


def _value_name(command: tuple[str, ...], option: str) -> str:
    """Returns what a command's help calls the value of an option, such as `true|false`. A flag has no such name."""
    found = re.search(rf"^ +{re.escape(option)}[ \[=]+<(.+?)>", _call(*command, "--help") if command else "", re.MULTILINE)
    return found[1] if found else ""


def _is_remembered(command: tuple[str, ...], option: str) -> bool:
    """Returns whether a command's help lists an option under a heading of options that the peer remembers."""
    sections = re.split(r"^(?=\S)", _call(*command, "--help"), flags=re.MULTILINE)
    return any("remembered" in one.split("\n")[0] and re.search(rf"^ +{re.escape(option)}[ \[=]", one, re.MULTILINE) for one in sections)


def _words(options: Mapping[str, Any], *command: str) -> Iterator[str]:
    """Writes keyword arguments as options of a command.

    None leaves an option out, and False or an empty list turns it off. A list or a mapping repeats its option, or gets
    commas if the option takes those."""
    for name, value in options.items():
        option = f"--{name.removesuffix('_').replace('_', '-')}"
        value = _plain(value)
        if isinstance(value, Mapping):
            value = [f"{key}={_toml(new)}" for key, new in value.items()]
        given = value if isinstance(value, (list, tuple)) else [value]
        values = [one for one in given if one is not None and one is not False]
        if value is not None and len(values) != 1 and name != "set" and (form := _value_name(command, option)):
            if not values:
                values = [word for word in form.split("|") if word in ("false", "none", "always")][:1]
                values = values or ["default"] * _is_remembered(command, option)
            elif "," in form:
                values = [",".join(map(str, values))]
            if value is False and not values:
                _warn(f"{name}=False has no effect, because {option} takes a value ({form}); give one, or None")
        for one in values:
            yield option if one is True else f"{option}={one}"


def command(name: str, /, *arguments: AnyPath, **options: Any) -> Any:
    """Runs any command of the program until it ends, as in `command("ledger verify", dir=run, json=True)`.

    Returns its output, and passes its messages on to stderr. With `json=True`, returns the object that the command prints, or
    a list for `data show` and `data batches`. Raises `Failed` if the command fails."""
    words = name.split()
    printed = _call(*words, *_words(options, *words), "--", *map(str, _plain(arguments)), is_heard=True)
    if not options.get("json"):
        return printed
    if words in (["data", "show"], ["data", "batches"]):
        return [json.loads(line) for line in printed.split("\n") if line]
    return json.loads(printed)
