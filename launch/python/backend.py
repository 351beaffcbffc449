"""The build backend (PEP 517) of pyproject.toml. It gives maturin libtorch, the demo's text and the wheel's linker."""

import hashlib
import os
import subprocess
import sys
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import NoReturn

import maturin  # type: ignore[import-not-found, import-untyped, unused-ignore]

HERE = Path(__file__).resolve().parent

Settings = Mapping[str, object] | None


def prepare(goal: str) -> None:
    """Runs prepare.sh and takes the variables that it prints. Ends the process if the script fails."""
    done = subprocess.run(["bash", HERE / "prepare.sh", sys.executable, goal], stdout=subprocess.PIPE, check=False)
    if done.returncode != 0:
        sys.exit(done.returncode)
    for entry in done.stdout.split(b"\0")[:-1]:
        name, _, value = entry.partition(b"=")
        os.environb[name] = value


def rustc_options() -> list[str]:
    """Returns the options for each program's last step. All libraries stay as ordinary builds have compiled them."""
    linker = HERE / "linker.sh"
    # cargo does not read the script. Its hash makes cargo link again when the script changes.
    digest = hashlib.sha256(linker.read_bytes()).hexdigest()
    return ["-C", f"linker={linker}", "-C", f"metadata={digest}"]


def builder_folders(wheel: Path) -> list[str]:
    """Returns the folders of this build that the wheel's files name."""
    home = Path.home()
    folders = [
        Path(os.environ.get("CARGO_HOME") or home / ".cargo", "registry"),
        Path(os.environ.get("RUSTUP_HOME") or home / ".rustup", "toolchains"),
        Path(os.environ["CARGO_BUILD_BUILD_DIR"], "release"),
        Path(os.environ["LIBTORCH"], "include"),
    ]
    with zipfile.ZipFile(wheel) as archive:
        contents = [archive.read(name) for name in archive.namelist()]
    return [str(folder) for folder in folders if any(bytes(folder) + b"/" in content for content in contents)]


def prepare_metadata_for_build_wheel(metadata_directory: str, config_settings: Settings = None) -> str:
    """Writes the package's metadata, so that an installer can resolve its dependencies before the long build."""
    prepare("metadata")
    return str(maturin.prepare_metadata_for_build_wheel(metadata_directory, config_settings))


def build_sdist(sdist_directory: str, config_settings: Settings = None) -> str:
    """Packs all files that git tracks."""
    prepare("metadata")
    return str(maturin.build_sdist(sdist_directory, config_settings))


def build_wheel(wheel_directory: str, config_settings: Settings = None, metadata_directory: str | None = None) -> str:
    """Builds both programs and packs the wheel."""
    prepare("wheel")
    # Without a value, `--compatibility` asks for the lowest manylinux tag.
    options = [*maturin.get_maturin_pep517_args(config_settings), "--compatibility", "--", *rustc_options()]
    name = str(maturin.build_wheel(wheel_directory, {"maturin.build-args": options}, metadata_directory))
    print("murmur: ignore maturin's warning about external libraries: the package `torch` has them", file=sys.stderr)
    if folders := builder_folders(Path(wheel_directory, name)):
        print(
            f"murmur: warning: the wheel names folders of this machine: {', '.join(folders)}.\n"
            "murmur:   It works, but its users can read these names. Parts were compiled without .cargo/config.toml.\n"
            "murmur:   fix: unset RUSTC_WRAPPER and HOST_CXXFLAGS, run `cargo clean`, and build again",
            file=sys.stderr,
        )
    return name


def build_editable(
    wheel_directory: str, config_settings: Settings = None, metadata_directory: str | None = None
) -> NoReturn:
    """Refuses an editable install. Without this hook, pip would try setuptools."""
    sys.exit(
        "murmur: an editable install is not possible, since the programs would not follow the source code.\n"
        "murmur:   fix: install without -e. To work on the Python package, set PYTHONPATH=launch/python and\n"
        "murmur:   MURMUR_BINARY=launch/murmur instead."
    )
