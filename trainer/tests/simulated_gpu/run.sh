#!/usr/bin/env bash
# Runs a command on the simulated GPU. Without a command, prints the folder of its libraries. Builds them first, unless
# the target folder has them. Many calls may run at once. The exit code is the command's, or 125 if the build fails.
#
#   trainer/tests/simulated_gpu/run.sh [COMMAND...]
set -euo pipefail
shopt -s inherit_errexit
trap 'exit 125' ERR

here=$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")
# shellcheck source=../../../launch/tools.sh
source "$here/../../../launch/tools.sh"
torch=$(readlink -f "${LIBTORCH:-$root/.libtorch}")
builds="$(target_folder)/simulated-gpu"
# Other sources or another libtorch get another folder.
folder="$builds/$({ echo "$torch" && cat "$here"/*.{h,cpp,sh}; } | sha256sum | cut -c1-16)"

# compile SOURCE TARGET [OPTION...]
compile() { "${CXX:-c++}" -std=c++20 -Wall -Wextra -Werror -isystem "$torch/include" "$here/$1" -o "$folder.new/$2" "${@:3}"; }

build() {
  local library=(-shared -fPIC -fvisibility-inlines-hidden)
  local libtorch=(-L"$torch/lib" -ltorch_cpu -lc10 "-Wl,--disable-new-dtags,-rpath,$torch/lib")
  rm -rf "$folder.new"
  mkdir "$folder.new"
  # The library compiles Murmur's kernels later, perhaps in a process without a PATH.
  cp "$here"/{emulation,launch}.h "$folder.new"
  compile libtorch_cuda.cpp libtorch_cuda.so "${library[@]}" -Wl,-soname,libtorch_cuda.so "${libtorch[@]}" \
    -DCOMPILER="\"export PATH='$PATH' LD_PRELOAD=; ${CXX:-c++}\"" -DBUILDS="\"$folder\""
  compile nccl.cpp libnccl.so.2 "${library[@]}" -O2 -Wl,-soname,libnccl.so.2
  compile self_test.cpp self_test "${libtorch[@]}"
  # A real driver has both names.
  ln -s libtorch_cuda.so "$folder.new/libcuda.so.1"
  ln -s libtorch_cuda.so "$folder.new/libcuda.so"
  mv "$folder.new" "$folder"
}

if [[ ! -d "$folder" ]]; then
  mkdir -p "$builds"
  {
    flock 9
    [[ -d "$folder" ]] || build >&2
  } 9>"$builds/lock"
fi
if (($# == 0)); then
  echo "$folder"
  exit
fi
export LD_LIBRARY_PATH="$folder${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
# Murmur looks in libtorch's own folder first. If the real libraries lie there, only loaded ones take precedence.
if [[ -e "$torch/lib/libtorch_cuda.so" ]]; then export LD_PRELOAD="$folder/libtorch_cuda.so:$folder/libnccl.so.2"; fi
exec "$@"
