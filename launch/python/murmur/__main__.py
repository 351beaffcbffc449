"""`python -m murmur ARGS` and `murmur-train ARGS` run the program `murmur`."""

import importlib.util
import os
import sys

from ._binary import binary


def _print_torch_folder() -> None:
    """Tells the program `murmur` where this Python finds PyTorch. Importing it would take seconds."""
    found = importlib.util.find_spec("torch")
    if found and found.origin:
        # A module that Python loads at its start may have printed something.
        print(flush=True)
        sys.stdout.buffer.write(os.fsencode(os.path.dirname(found.origin)))


def main() -> None:
    if sys.argv[1:] == ["--where-is-torch"]:
        _print_torch_folder()
        return
    path = binary()
    os.execv(path, [path, *sys.argv[1:]])


if __name__ == "__main__":
    main()
