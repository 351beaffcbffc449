#!/usr/bin/env bash
# The linker for the wheel's programs. It calls cc with rustc's arguments, but lets the program find libtorch in the package
# `torch` of the environment where it is installed. So one wheel serves every Python, with and without a GPU.
# `murmur` also looks in other places before it starts that program; see launch/observer/src/libtorch.rs.
set -euo pipefail

arguments=()
for argument; do
  case "$argument" in
    # The folder of the builder's libtorch, from build.rs.
    -Wl,--disable-new-dtags,-rpath,*) ;;
    # These would make the CUDA part necessary if the builder has it. The program loads that part when it finds a GPU.
    -ltorch | -ltorch_cuda) ;;
    *) arguments+=("$argument") ;;
  esac
done

if [[ "${CARGO_BIN_NAME:-}" == murmur-compute ]]; then
  arguments+=("-Wl,--enable-new-dtags")
  for minor in 10 11 12 13 14 15; do
    # Debian's own Python has dist-packages.
    for place in site-packages dist-packages; do
      arguments+=("-Wl,-rpath,\$ORIGIN/../lib/python3.$minor/$place/torch/lib")
    done
  done
fi
exec cc "${arguments[@]}"
