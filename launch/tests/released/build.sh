#!/usr/bin/env bash
# build.sh COMMIT FOLDER: builds the programs of a release into FOLDER, unless they are there. Needs the history of git.
set -euo pipefail
root=$(readlink -f "$(dirname "${BASH_SOURCE[0]}")/../../..")
[[ ! -x "$2/murmur" ]] || exit 0
mkdir -p "$2/source"
git -C "$root" archive "$1" | tar -x -C "$2/source"
torch=$(readlink -f "${LIBTORCH:-$root/.libtorch}")
(cd "$2/source" && LIBTORCH="$torch" CARGO_TARGET_DIR=target cargo build --release --locked -p launch)
mv "$2"/source/target/release/{murmur-compute,murmur} "$2"
rm -r "$2/source"
