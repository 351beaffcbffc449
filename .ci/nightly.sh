# shellcheck shell=bash
# shellcheck disable=SC2154 # root, cache, binary and lab are launch/murmur's
# The checks that take too long for the gate, behind `launch/murmur nightly`. They come in parts that are sized for an hour on two
# cores, besides the build. A part fails if it skips a step. Each step also leaves its output in a file. Sourced by launch/murmur.

# shellcheck source=steps.sh
source "$root/.ci/steps.sh"
# shellcheck source=machine.sh
source "$root/.ci/machine.sh"
# shellcheck source=rust_tests.sh
source "$root/.ci/rust_tests.sh"

# Each part has a function `part_NAME`, and a job in .github/workflows/nightly.yml.
readonly PARTS=(swarms gpu protocol numerics contracts clusters cheats rehearsal python models aarch64 friends steering validators)
# The beginnings of the long tests that belong to the parts gpu and protocol. The part swarms has all others.
readonly GPU_TESTS='^(program::)?gpu::' PROTOCOL_TESTS='^coordinatorless::'
# The oldest and the newest PyTorch with which the book says that capturing works.
readonly CAPTURING_TORCH=(2.8.0 2.16.0)

# simulate SCENARIO... --OPTION...: plays each of these files of coordinatorless/scenarios as a step.
simulate() {
  local scenario scenarios=()
  while [[ "$1" != --* ]]; do
    scenarios+=("$1")
    shift
  done
  for scenario in "${scenarios[@]}"; do
    step "$scenario $*" in_root "$lab" sim "coordinatorless/scenarios/$scenario.toml" "$@"
  done
}

# long_tests GREP_ARGUMENT...: runs the tests marked `nightly` whose BINARY::MODULE:: grep selects, as one step named "tests".
long_tests() {
  local beginnings=()
  # Listing the tests would build them too, but would print nothing meanwhile.
  step build in_root cargo test "${WORKSPACE[@]}" --no-run
  is_wanted tests || return 0
  mapfile -t beginnings < <(list_tests | sed -E 's/::.*/::/; s/ /::/' | sort -u | grep -E "$@")
  if ((${#beginnings[@]} > 0)); then rust_tests long; else fail "no test fits: $*"; fi
}

# tests_with NAME VARIABLE=VALUE ARGS...: runs `cargo test ARGS` with a variable that makes these tests longer.
tests_with() { if is_wanted "$1"; then count_tests "$1" 1 env "$2" cargo test "${WORKSPACE[@]}" "${@:3}"; fi; }

check_wheel_with_transformers() {
  # shellcheck source=../launch/python/wheel.sh
  source "$root/launch/python/wheel.sh"
  try_wheel --transformers
}

# capture_with VERSION: captures and trains modules in a Python that has another PyTorch than the program. Downloads 3 GB once.
capture_with() (
  # shellcheck source=../launch/python/wheel.sh
  source "$root/launch/python/wheel.sh"
  use_uv || exit 1
  MURMUR_BINARY="$binary" uv run --quiet --no-project --python "$(command -v python3)" --with "torch==$1" \
    python "$root/launch/python/tests/test_own_model.py" Capture Meaning
)

# compare_with_peers FILE [PROGRAM...]: runs a test that needs the libraries of Hugging Face, and these programs.
compare_with_peers() (
  for program in "${@:2}"; do has "$program" || cannot_run "needs llama.cpp's $program on the PATH"; done
  # shellcheck source=../launch/python/wheel.sh
  source "$root/launch/python/wheel.sh"
  use_uv || exit 1
  MURMUR_BINARY="$binary" uv run --quiet --no-project --python "$(command -v python3)" \
    --with "torch==$TORCH_VERSION,transformers==5.27.1,peft==0.22.0,lm-eval==0.4.13,sentencepiece" python "$root/launch/tests/peers/$1"
)

# fetch_client NAME: installs conda-forge's build of llama.cpp or Ollama, unless it is there.
fetch_client() (
  has micromamba || cannot_run "needs micromamba, to install $1"
  [[ -d "$cache/ci/$1/bin" ]] || micromamba create --quiet -y -p "$cache/ci/$1" -c conda-forge "$1=*=cpu*"
)

# fetch_cuda FOLDER: installs PyTorch with its libraries for GPUs, and the library of NVIDIA's driver. Neither needs a card.
fetch_cuda() (
  has micromamba || cannot_run "needs micromamba, to install the library of NVIDIA's driver"
  # shellcheck source=../launch/python/wheel.sh
  source "$root/launch/python/wheel.sh"
  use_uv || exit 1
  uv pip install --quiet --python "$(command -v python3)" --target "$1" "torch==$TORCH_VERSION"
  [[ -e "$1/driver/cuda-compat/libcuda.so.1" ]] || micromamba create --quiet -y -p "$1/driver" -c conda-forge cuda-compat=13.2.0
)

try_hollow_gpu() {
  [[ -e "$cache/cuda/torch/lib/libtorch_cuda.so" ]] || cannot_run "needs the step 'libraries of CUDA'"
  MURMUR_BINARY="$binary" MURMUR_CUDA_PACKAGES="$cache/cuda" python3 "$root/launch/tests/test_hollow_gpu.py"
}

rehearse_fresh_seeds() {
  local obstacles
  obstacles=$(obstacle "needs netns" && obstacle "needs tun" && obstacle "needs mount")
  [[ -z "$obstacles" ]] || cannot_run "${obstacles%%$'\n'*}"
  "$lab" rehearse --seeds 40 --jobs 6
}

# for_aarch64 PROGRAM COMMAND...: runs a trial that needs PROGRAM and the programs for aarch64. Their first build takes half an hour.
for_aarch64() {
  { has aarch64-linux-gnu-g++ && has "$1"; } || cannot_run "needs $1 and aarch64-linux-gnu-g++"
  "$root/launch/tests/aarch64/build.sh" "$cache/aarch64"
  "${@:2}" "$binary" "$cache/aarch64"
}

# use_clients NAME...
use_clients() {
  local client
  for client; do
    # shellcheck disable=SC2031 # the steps that change PATH in a subshell mean to
    PATH="$PATH:$cache/ci/$client/bin"
    step "$client" fetch_client "$client"
  done
}

part_swarms() {
  use_clients llama.cpp ollama
  long_tests -v "$GPU_TESTS|$PROTOCOL_TESTS"
}

part_gpu() {
  export MURMUR_CUDA_LIBRARIES="$cache/cuda/torch/lib:$cache/cuda/driver/cuda-compat"
  step "libraries of CUDA" fetch_cuda "$cache/cuda"
  step "hollow GPU" try_hollow_gpu
  long_tests "$GPU_TESTS"
}

part_protocol() { long_tests "$PROTOCOL_TESTS"; }

part_numerics() { numeric_tests "numeric tests" "package(trainer) + package(gradient-verify)"; }

part_contracts() {
  step "contracts" "$root/launch/contracts/pay.sh" "$binary"
  step "contracts: killed commands" "$root/launch/contracts/pay.sh" "$binary" --killed
  step "contracts: signers that are gone" "$root/launch/contracts/gone.sh" "$binary"
  step "contracts: validators that change" "$root/launch/contracts/validators.sh" "$binary"
  step "contracts: the book's walk from init to every member's money" "$root/launch/contracts/test/walk.py" "$binary"
  # Contracts that sponsors have deployed must keep paying.
  step "contracts: pay with the released ones" "$root/launch/contracts/pay.sh" "$binary" --released
  step "contracts: work with the released ones" "$root/launch/contracts/work.sh" "$binary" --released
}

part_clusters() {
  step "cluster: Slurm" "$root/launch/clusters/trials/slurm.sh" "$binary" "$cache/clusters"
  step "cluster: Ray" "$root/launch/clusters/trials/ray.sh" "$binary" "$cache/clusters"
}

part_cheats() {
  local cheat
  # Strangers do all their attacks at once on a run of three: its pace, memory, disk and connections must stay flat.
  tests_with strangers MURMUR_FLOOD_SECS=300 --test attacks a_run_goes_on -- --nocapture
  # Cheats in swarms of real peers. The tests have the quicker ones.
  for cheat in hide collude data copy garbage; do
    step "cheat-$cheat" in_root "$binary" demo --cheat "$cheat" --peers 7 --rounds 40 --kill none
  done
  step demo-open in_root "$binary" demo --open --cheat collude --cheat collude
  tests_with damaged-files PROPTEST_CASES=100000 --lib fuzz::
  # The fuzz targets with libFuzzer itself. They have their own workspace, so cargo checks their dependencies again.
  step fuzz-targets in_root cargo check --release --locked --manifest-path launch/lab/fuzz/Cargo.toml
}

part_rehearsal() { step rehearsal rehearse_fresh_seeds; }

part_python() {
  local version
  # Downloads 2.6 GB once.
  step wheel check_wheel_with_transformers
  for version in "${CAPTURING_TORCH[@]}"; do step "capturing with PyTorch $version" capture_with "$version"; done
}

part_models() {
  use_clients llama.cpp
  step "exports in transformers and llama.cpp" compare_with_peers test_exports.py llama-simple
  step "popular models, from init to export" compare_with_peers test_families.py
  step "scores of lm-evaluation-harness" compare_with_peers test_harness.py
}

part_aarch64() {
  step aarch64-peers for_aarch64 qemu-aarch64-static "$root/launch/lab/python/aarch64.py"
  step aarch64-sandbox for_aarch64 qemu-system-aarch64 "$root/launch/tests/aarch64/sandbox.sh"
}

part_friends() {
  simulate storm storm_of_liars --seeds 3000
  simulate smoke churn partition regroup byzantine restart clocks twins moved --seeds 100
  simulate evening long_cut --seeds 30
  simulate end/storm friends/{gathered,one_break,orphans,slow_newcomers} absences/{friends,private} --seeds 200
  simulate churn newcomers --private --seeds 100
}

part_steering() {
  simulate steering/{storm,storm_of_liars,partition,dispute,diverged,pause,stolen_key,end,batch} --seeds 300
  simulate lines/{home_lines,shrinking} --seeds 300
  simulate slices/{home_lines,summers_vanish,lying_summers,choosy_summers,partial_authors,shrinking,storm} --seeds 300
  simulate slices/billion_disputes --rounds 22 --seeds 4
  simulate slices/{billion_liars,hidden_inputs} --seeds 4
}

part_validators() {
  simulate validators/{four,seven,cheats,slow_lines} --seeds 100
  simulate validators/{storm,replaced,day_one,late_strangers,slices} --seeds 200
  simulate storm end/storm slices/storm --validators 4 --seeds 1000
  simulate smoke partition regroup byzantine restart clocks twins moved --validators 4 --seeds 100
}

# nightly [--only PART] [--from STEP] [DIR]: runs all steps, or those of one part, or those from STEP on, whatever fails, and
# returns 1 if any failed or was skipped. DIR is the folder for their output [target/nightly].
nightly() {
  local part parts=("${PARTS[@]}")
  while [[ -n "${2:-}" ]]; do
    case "$1" in
      --only) if [[ "$2" != *" "* && " ${PARTS[*]} " == *" $2 "* ]]; then parts=("$2"); else break; fi ;;
      --from) from_step=$2 ;;
      *) break ;;
    esac
    shift 2
  done
  if (($# > 1)) || [[ "${1:-}" == -* ]]; then
    say "nightly takes [--only PART] [--from STEP] [DIR], and cannot use: $*. The parts are: ${PARTS[*]}"
    exit 2
  fi
  build_lab
  mkdir -p "${1:-$root/target/nightly}"
  logs=$(readlink -f "${1:-$root/target/nightly}")
  for part in "${parts[@]}"; do "part_$part"; done
  ((skipped == 0)) || fail "the skipped steps have checked nothing; give this machine what they need, or run them on another"
  say "what the steps printed is in $logs"
  summary
}
