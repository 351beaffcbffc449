# shellcheck shell=bash
# shellcheck disable=SC2154 # root and cache are launch/murmur's
# `launch/murmur wheel [DIR]`, and the gate's test of the wheel. Sourced by launch/murmur. pyproject.toml defines the build.

readonly UV_PACKAGE=uv==0.13.8 TRANSFORMERS_PACKAGE=transformers==5.27.1

export PIP_ROOT_USER_ACTION=ignore PIP_DISABLE_PIP_VERSION_CHECK=1

# cpu_settings: prints settings with which uv leaves out PyTorch's libraries for GPUs.
cpu_settings() {
  local entry needed=""
  for entry in "${CPU_WHEELS[@]:1}"; do needed+=", \"${entry% *}\""; done
  printf '%s\n' "# For a computer without a GPU, which then downloads 540 MB instead of 2.6 GB:" \
    "#   uvx --config-file cpu.toml --from murmur_train-*.whl murmur-train join TICKET" \
    "[[dependency-metadata]]" 'name = "torch"' "version = \"$TORCH_VERSION\"" "requires-dist = [${needed#, }]"
}

# wheel [DIR]: writes the wheel and cpu.toml into DIR [dist], and prints the wheel's path.
wheel() {
  local out=${1:-dist}
  need_python
  # pip runs the build in the root, where a relative CARGO_TARGET_DIR would mean another folder.
  CARGO_TARGET_DIR=$(target_folder) python3 -m pip wheel --verbose --no-deps --wheel-dir "$out" "$root" >&2 ||
    die "the wheel could not be built (the messages are above)."
  cpu_settings >"$out/cpu.toml"
  ls -t "$out"/murmur_train-*.whl | head -n1
}

# Puts uv on the PATH, and installs it the first time.
use_uv() {
  local tools="$cache/${UV_PACKAGE/==/-}"
  [[ -x "$tools/bin/uv" ]] || python3 -m pip install --quiet --target "$tools" "$UV_PACKAGE" || return 1
  export PATH="$tools/bin:$PATH" UV_CACHE_DIR="${UV_CACHE_DIR:-$cache/uv}"
}

# with_torch SCRIPT [ARGS]: runs a script in a Python that has PyTorch and nothing else. Downloads 2.6 GB once.
with_torch() (
  use_uv || exit 1
  PYTHONPYCACHEPREFIX="$cache/pycache" uv run --quiet --no-project --python "$(command -v python3)" --with "torch==$TORCH_VERSION" \
    ${extra_package:+--with "$extra_package"} python "$@"
)

# with_transformers SCRIPT [ARGS]: as with_torch, in a Python that also has transformers.
with_transformers() { extra_package=$TRANSFORMERS_PACKAGE with_torch "$@"; }

# try_wheel [--transformers]: builds the wheel, and uses it as its users do; see try_wheel.py. Run by the gate.
try_wheel() (
  place=$(mktemp -d)
  trap 'rm -rf "$place"' EXIT
  use_uv || exit 1
  (wheel "$place") &>"$place/build.log" || { cat "$place/build.log" && exit 1; }
  CARGO_TARGET_DIR=$(target_folder) && export CARGO_TARGET_DIR && cd "$place" &&
    python3 "$root/launch/python/try_wheel.py" "$@"
)
