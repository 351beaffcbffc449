# shellcheck shell=bash
# shellcheck disable=SC2154 # root, binary and lab are launch/murmur's
# What takes too long for the gate, behind `launch/murmur nightly [DIR]`: storms of many seeds, and the benches whose numbers the READMEs give. Everything
# that is printed goes to DIR as well, one file a command. Sourced by launch/murmur, which has built murmur-lab.

# nightly [DIR]: runs all of it, whatever fails, and returns 1 if anything did.
nightly() {
  local out=${1:-$root/target/nightly} failed=()
  mkdir -p "$out"
  # once NAME ARGS...: one command of murmur-lab.
  once() {
    local name=$1
    shift
    printf '\n== murmur-lab %s\n' "$*" >&2
    (cd "$root" && "$lab" "$@") 2>&1 | tee "$out/$name.txt" >&2 || failed+=("murmur-lab $*")
  }
  local scenario
  for scenario in smoke churn partition regroup byzantine restart clocks; do
    once "$scenario" sim "coordinatorless/scenarios/$scenario.toml" --seeds 100
  done
  # Accidents of whole computers and networks.
  for scenario in twins evening long_cut moved; do
    once "$scenario" sim "coordinatorless/scenarios/$scenario.toml" --seeds 1000
  done
  once storm sim coordinatorless/scenarios/storm.toml --seeds 10000
  once storm-of-liars sim coordinatorless/scenarios/storm_of_liars.toml --seeds 10000
  once rounds rounds
  once trainer trainer
  once codec codec --params 16777216 --trained
  once exchange exchange
  # Strangers do all their attacks at once on a run of three: its pace, memory, disk and connections must stay flat.
  printf '\n== five minutes of attacks by strangers\n' >&2
  (cd "$root" && MURMUR_FLOOD_SECS=300 CARGO_TARGET_DIR="${release%/release}" \
    cargo test --release --locked -p coordinatorless --test attacks a_run_goes_on -- --nocapture) 2>&1 |
    tee "$out/strangers.txt" >&2 || failed+=("attacks by strangers")
  # Cheats in swarms of real peers. The gate has the quicker ones.
  local cheat
  for cheat in hide collude data copy garbage; do
    printf '\n== murmur demo --cheat %s\n' "$cheat" >&2
    (cd "$root" && "$binary" demo --cheat "$cheat" --peers 7 --rounds 40 --kill none) 2>&1 | tee "$out/cheat-$cheat.txt" >&2 ||
      failed+=("murmur demo --cheat $cheat")
  done
  printf '\n== damaged files for the readers of text\n' >&2
  (cd "$root" && PROPTEST_CASES=100000 CARGO_TARGET_DIR="${release%/release}" cargo test --release --locked --workspace --lib fuzz::) 2>&1 |
    tee "$out/damaged-files.txt" >&2 || failed+=("damaged files")
  printf '\n== the Python package with transformers (downloads 2.6 GB once)\n' >&2
  # shellcheck source=../launch/python/wheel.sh
  source "$root/launch/python/wheel.sh"
  try_wheel --transformers 2>&1 | tee "$out/wheel.txt" >&2 || failed+=("the Python package with transformers")
  # Last, for it is the longest; it goes on where an earlier night was stopped.
  once algorithms algorithms --preset short --dir "$out/algorithms"
  if ((${#failed[@]})); then
    printf 'murmur: failed: %s\n' "${failed[@]}" >&2
    return 1
  fi
  printf 'murmur: all of it ran; what it printed is in %s\n' "$out" >&2
}
