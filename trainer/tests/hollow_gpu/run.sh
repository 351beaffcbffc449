#!/usr/bin/env bash
# Runs a command on the hollow GPU. PACKAGES is a folder into which pip has installed PyTorch with its libraries for GPUs.
# Builds the hollow GPU first, unless the target folder has it. The exit code is the command's, or 125 if the build fails.
#
#   trainer/tests/hollow_gpu/run.sh PACKAGES COMMAND...
set -euo pipefail
shopt -s inherit_errexit
trap 'exit 125' ERR

here=$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")
# shellcheck source=../../../launch/tools.sh
source "$here/../../../launch/tools.sh"
packages=$(readlink -f "${1:?expected the folder with PyTorch, and a command}")
folder="$(target_folder)/hollow-gpu/$({ echo "$packages" && cat "$here"/*.{cpp,sh}; } | sha256sum | cut -c1-16)"
library="$folder/libcuda.so.1"

if [[ ! -e "$library" ]]; then
  mkdir -p "$folder"
  "${CXX:-c++}" -std=c++17 -shared -fPIC -Wl,-soname,libcuda.so.1,-Bsymbolic-functions \
    -isystem "$packages/nvidia/cu13/include" -isystem "$packages/triton/backends/nvidia/include" \
    "$here/hollow.cpp" -o "$library.$$"
  mv "$library.$$" "$library"
fi
LD_PRELOAD="$library" LD_LIBRARY_PATH="$packages/torch/lib:$folder" exec "${@:2}"
