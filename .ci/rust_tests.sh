# shellcheck shell=bash
# shellcheck disable=SC2154 # root and release are launch/murmur's; the counts, code and output are those of steps.sh
# Selects, runs and counts the tests in Rust.
#
# A test that cannot always run names its conditions: `#[ignore = "nightly, needs netns"]`. `nightly` leaves the test to the nightly
# run, and machine.sh knows the others. The runner gets the names of the selected tests, and must report a result for each.

readonly NIGHTLY="too long for the gate; run by launch/murmur nightly"
# With `-p`, cargo would select other features and compile dependencies a second time.
readonly WORKSPACE=(--release --locked --workspace)
# Cargo's options for the test programs to build and run.
programs=("${WORKSPACE[@]}" --tests)
# Nextest starts each test through this script.
runner="$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/run_test"

# in_root COMMAND...
in_root() { (cd "$root" && CARGO_TARGET_DIR="${release%/release}" "$@"); }

has_cargo() { in_root cargo "$1" --version &>/dev/null; }

# select_program NAME: narrows `programs` to the test program of this name, if there is one.
select_program() {
  local options
  read -ra options < <(in_root cargo metadata --locked --no-deps --format-version 1 | python3 -c '
import json, sys
for package in json.load(sys.stdin)["packages"]:
    for target in package["targets"]:
        if target["test"] and target["name"].replace("-", "_") == sys.argv[1]:
            kind, name = target["kind"][0], target["name"]
            # The lab has no library, but needs all other crates. With it, cargo selects the features of the whole workspace.
            print("--lib -p murmur-lab -p " + package["name"] if kind == "lib" else f"--workspace --{kind} {name}")
print()' "$1")
  ((${#options[@]} == 0)) || programs=(--release --locked "${options[@]}")
}

# Prints a line for each test: its binary, and its name.
list_tests() {
  in_root cargo test "${programs[@]}" --color never -- --list --format terse 2>&1 | awk '
    $1 == "Running" { binary = $NF; sub(/.*\//, "", binary); sub(/-[0-9a-f]+\)$/, "", binary) }
    NF == 2 && sub(/: test$/, "") { print binary, $0 }
  '
}

# Prints a line for each function that is marked `#[ignore]`: its name, and its conditions.
list_conditions() {
  find "$root" \( -name target -o -name '.?*' \) ! -path "$root" -prune -o -name '*.rs' -exec awk '
    /^ *#\[ignore/ { conditions = split($0, parts, "\"") > 1 ? parts[2] : "no reason is given" }
    conditions != "" && match($0, /^ *(async )?fn [A-Za-z0-9_]+/) {
      name = substr($0, 1, RLENGTH); sub(/.* /, "", name); print name, conditions; conditions = ""
    }
  ' {} +
}

# count_tests NAME LEAST COMMAND...: runs a test runner and counts its tests. It fails unless at least LEAST tests ran.
count_tests() {
  local name=$1 least=$2 good bad test panics
  capture "$name" in_root "${@:3}"
  # Adds up nextest's summary, or else each result of cargo test. Nextest repeats such results in the output of failed tests.
  read -r good bad < <(awk '
    function before(word,   i) { for (i = 2; i <= NF; i++) if ($i ~ "^" word "[,;]?$") return $(i - 1) + 0; return 0 }
    /^ *Summary \[/ { gsub(/ \([^)]*\)/, ""); good = before("passed"); bad = before("failed") + before("timed"); exit }
    /^test result:/ { good += before("passed"); bad += before("failed") }
    END { print good + 0, bad + 0 }
  ' <<<"$output")
  passed=$((passed + good)) failed=$((failed + bad))
  while read -r test; do
    skip "$test" "marked as ignored"
  done < <(sed -n 's/^test \(.*\) \.\.\. ignored.*/\1/p' <<<"$output")
  if ((bad > 0)); then
    # Repeats the first lines of each panic and the peers' logs, because some runners show only the end of a long log.
    panics=$(sed -nE '/^ *thread .* panicked at /{N;N;s/(^|\n) */\1    /gp}' <<<"$output" | cut -c1-400 | sed -n 1,30p)
    panics+=$(awk '/^ *[^ ]+\.log \| / && ++lines <= 150 { sub(/^ */, ""); printf "\n    %.240s", $0 }' <<<"$output")
    failures+=("$name: $bad failed"$'\n'"${panics:+$panics$'\n'}$(sed -nE 's/^test (.*) \.\.\. FAILED$/    \1/p
      /^ *Summary \[/,$ s/^ *[A-Z][A-Z +-]* \[[^]]*\] (\([^)]*\) )?/    /p' <<<"$output" | sort -u)")
  elif ((code != 0)); then
    fail_with_output "$name"
  elif ((good < least)); then
    fail "$name: $good tests ran, but at least $least were expected"
  fi
}

# Reads the lines of .ci/run_test, and prints the sums of each of nextest's groups, as `times` has them.
sum_groups() {
  awk '
    { wall[$NF] += $1; cpu[$NF] += $2; tests[$NF]++ }
    END { for (group in tests) printf "%d %d tests: the sum of the %d in the group %s\n", wall[group], cpu[group], tests[group], group }
  ' | tr -d '()'
}

# run_tests NAME TEST...: runs exactly these tests.
run_tests() {
  local name=$1
  shift
  if has_cargo nextest; then
    : >"$release/test-times.txt"
    count_tests "$name" $# env TEST_TIMES="$release/test-times.txt" cargo nextest run "${programs[@]}" \
      --config "target.'cfg(unix)'.runner = ['''$runner''']" --run-ignored all -- --exact "$@"
    print_slowest "the slowest tests" <"$release/test-times.txt" >&2
    mapfile -t -O "${#times[@]}" times < <(sum_groups <"$release/test-times.txt")
  else
    # Side by side, tests with real peers starve one another, and only nextest can keep them apart.
    count_tests "$name" $# cargo test "${programs[@]}" --no-fail-fast -- --test-threads 1 --include-ignored --exact "$@"
  fi
}

# run_quick_tests TEST...: runs these tests side by side, and then those with real peers one at a time. Nextest would be slower,
# because it loads libtorch again for each test.
run_quick_tests() {
  local test plain=() swarms=() run=(cargo test "${programs[@]}" --no-fail-fast -- --exact)
  for test; do
    if [[ "$test" == swarms::* ]]; then swarms+=("$test"); else plain+=("$test"); fi
  done
  count_tests "quick tests" "${#plain[@]}" "${run[@]}" "${plain[@]}"
  ((${#swarms[@]} == 0)) || count_tests "quick swarms" "${#swarms[@]}" "${run[@]}" --test-threads 1 "${swarms[@]}"
}

# is_slow BINARY::TEST: whether the last line of `slow_lines` that fits this test calls it slow.
is_slow() {
  local line verdict=1
  for line in "${slow_lines[@]}"; do
    if [[ "$1" == "$line"* ]]; then verdict=0; elif [[ "!$1" == "$line"* ]]; then verdict=1; fi
  done
  return "$verdict"
}

# rust_tests quick|rest|long|all: runs the tests that match `word` and can run here, and names the others that match as skipped.
# `quick` takes the tests that have no condition and are not in .config/slow-tests.txt. `rest` takes the others, but skips those
# marked `nightly`, and `long` takes only these. Sets `left_out` to the number of tests that the other of `quick` and `rest` has.
rust_tests() {
  local length=$1 listed target test conditions condition reason part all=() selected=() slow_lines
  local -A conditions_of=() obstacles=([nightly]="")
  mapfile -t slow_lines < <(grep '^[^#]' "$root/.config/slow-tests.txt")
  left_out=0
  [[ "$length" != rest ]] || obstacles[nightly]=$NIGHTLY
  if ! listed=$(list_tests) || [[ -z "$listed" ]]; then
    fail "the tests cannot be listed; \`cargo test ${WORKSPACE[*]} -- --list\` shows why"
    return
  fi
  while read -r test conditions; do conditions_of[$test]=$conditions; done < <(list_conditions)
  while read -r target test; do
    is_wanted "$target::$test" || continue
    conditions=${conditions_of[${test##*::}]:-} reason=""
    if [[ -n "$conditions" ]] || is_slow "$target::$test"; then part=rest; else part=quick; fi
    if [[ "$length" =~ quick|rest && "$length" != "$part" ]]; then
      left_out=$((left_out + 1))
      continue
    fi
    [[ "$length" != long || ", $conditions," == *", nightly,"* ]] || continue
    IFS=, read -ra all <<<"${conditions//, /,}"
    for condition in "${all[@]}"; do
      [[ -n "${obstacles[$condition]+known}" ]] || obstacles[$condition]=$(obstacle "$condition")
      reason=${reason:-${obstacles[$condition]}}
    done
    if [[ -n "$reason" ]]; then skip "$target::$test" "$reason"; else selected+=("$test"); fi
  done <<<"$listed"
  if ((${#selected[@]} > 0)) && [[ "$length" == quick ]]; then
    run_quick_tests "${selected[@]}"
  elif ((${#selected[@]} > 0)); then
    run_tests "tests" "${selected[@]}"
  elif [[ -z "$word" ]] && ((${#beginnings[@]} == 0)); then
    fail "no test was selected"
  fi
}

# numeric_tests NAME FILTER: runs the tests that nextest's FILTER selects as on older processors, because results must not depend on
# the processor.
numeric_tests() {
  with_instructions "$1" "$2" avx2 default SSE4_2 SSE41
  with_instructions "$1" "$2" avx512f avx2 AVX2 AVX2
  # As on a Xeon before Cooper Lake. There bf16 takes another path, which also needs other memory.
  with_instructions "$1" "$2 + package(trainer) & (binary(memory) + test(/^cpu::buffer::/))" avx512_bf16 avx512 AVX512 AVX512_CORE
}

# with_instructions NAME FILTER FLAG ATEN MKL ONEDNN: the last three name an instruction set as libtorch, MKL and oneDNN do. FLAG
# names a newer one, which this processor must have.
with_instructions() {
  local name="$1, with $4 instructions" filter=$2
  shift 2
  is_wanted "$name" || return 0
  if ! grep -qw "$1" /proc/cpuinfo; then
    skip "$name" "needs a processor with $1"
  elif ! has_cargo nextest; then
    skip "$name" "needs cargo-nextest; cargo install --locked cargo-nextest"
  else
    count_tests "$name" 1 env ATEN_CPU_CAPABILITY="$2" MKL_ENABLE_INSTRUCTIONS="$3" ONEDNN_MAX_CPU_ISA="$4" \
      cargo nextest run "${WORKSPACE[@]}" --test-threads num-cpus --status-level slow -E "$filter"
  fi
}
