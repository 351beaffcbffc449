"""Finds the program `murmur`."""

import os
import shutil
import site
import sysconfig


def binary() -> str:
    """Returns the path that MURMUR_BINARY names, or the program beside this Python, or the first one on the PATH."""
    # `pip install --user` puts the program into a folder that may not be on the PATH.
    for_user = __file__.startswith(site.getusersitepackages() + os.sep)
    scripts = sysconfig.get_path("scripts", "posix_user") if for_user else sysconfig.get_path("scripts")
    beside = os.path.join(scripts, "murmur")
    for path in (os.environ.get("MURMUR_BINARY"), beside, shutil.which("murmur")):
        if path and os.access(path, os.X_OK):
            return path
    raise FileNotFoundError("the program `murmur` is missing; install murmur-train again, or name it in MURMUR_BINARY")
