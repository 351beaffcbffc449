"""The folder of `meet`, which holds one peer's directory (a slot) for each task."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

from ._command import _call


def has_slots(folder: Path) -> bool:
    return not (folder / "run.toml").is_file() and all((folder / name).is_dir() for name in ("peers", "tickets"))


def newest_slot(folder: Path) -> tuple[Path, bool]:
    """Returns the slot that commands choose for the folder, and whether its peer runs. Raises `Failed` if no task has started."""
    status = json.loads(_call("status", "--json", "--dir", str(folder)))
    for path in sorted(folder.glob("peers/*/status.json")):
        with contextlib.suppress(OSError, ValueError):
            if json.loads(path.read_bytes())["me"]["id"] == status["me"]["id"]:
                return path.parent, status["running"]
    return folder / "peers" / "0", False
