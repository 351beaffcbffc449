"""Writes run files, and forecasts their runs."""

from __future__ import annotations

import subprocess
import warnings
from collections.abc import Sequence
from typing import cast

from ._binary import binary
from ._command import AnyPath, Failed, _path, _run_file, _words, command
from .options import Init, Plan, Unpack
from .reports import Dataset, PlanReport


def init(model: AnyPath | None, text: AnyPath | Dataset | Sequence[AnyPath], out: AnyPath | None = None, **options: Unpack[Init]) -> str:
    """Returns the text of a run file that suits a model and a text, and writes it to `out` if given: `murmur init`.

    Options are those of the command, with underscores: `lora=True`, `tokens="350B"`, `members=8`, `validators=4`, `card="rtx4090"`.
    With `days`, the model may be None, and the command chooses a preset.
    The command's warnings become Python's. Raises `Failed` if the run could not work."""
    words = _words({"model": model, "text": text, **options}, "init")
    done = subprocess.run([binary(), "init", *words], capture_output=True, encoding="utf-8")
    if done.returncode:
        raise Failed(done.returncode, done.stderr)
    for line in done.stderr.splitlines():
        if line.startswith("Warning: "):
            warnings.warn(line.removeprefix("Warning: "), stacklevel=2)
    if out is not None:
        _path(out).write_text(done.stdout, encoding="utf-8")
    return done.stdout


def plan(run: AnyPath, **options: Unpack[Plan]) -> PlanReport:
    """Forecasts the time, memory and traffic of a run file, and returns what `murmur plan --json` prints."""
    return cast(PlanReport, command("plan", _run_file(run), json=True, **options))
