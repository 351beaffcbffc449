# shellcheck shell=bash
# shellcheck disable=SC2154 # root, release and binary are launch/murmur's
# The gate, behind `launch/murmur test`: everything that must hold before a change is taken, in the release profile, so
# that tch and iroh are built once. Sourced by launch/murmur, which has found libtorch and lends its functions.
#
# It needs nothing a fresh toolchain lacks. What cannot run here is named and counted as skipped, never silently left out.
# The last line reads `murmur: N passed, N failed, N skipped`; each test counts as one, and so does each other step.

passed=0
failed=0
skipped=0
notes=()
failures=()

heading() { printf '\n== %s\n' "$*" >&2; }

skip() {
  skipped=$((skipped + 1))
  notes+=("skipped: $1")
}

fail() {
  failed=$((failed + 1))
  failures+=("$1")
}

# step NAME COMMAND...: one step, one count.
step() {
  local name=$1
  shift
  heading "$name"
  if "$@" >&2; then passed=$((passed + 1)); else fail "$name"; fi
}

# in_root COMMAND...
in_root() { (cd "$root" && CARGO_TARGET_DIR="${release%/release}" "$@"); }

has_cargo() { in_root cargo "$1" --version >/dev/null 2>&1; }

# count_tests LOG: adds up what the runners reported: nextest's summary, or each `test result:` line of cargo test.
# Prints: passed failed skipped.
count_tests() {
  awk '
    function before(word,   i) { for (i = 2; i <= NF; i++) if ($i ~ "^" word "[,;]?$") return $(i - 1) + 0; return 0 }
    { gsub(/\033\[[0-9;]*m/, "") }
    /^ *Summary \[/ { sub(/\([^)]*\)/, ""); p += before("passed"); f += before("failed") + before("timed"); s += before("skipped") }
    /^test result:/ { p += before("passed"); f += before("failed"); s += before("ignored") }
    END { print p + 0, f + 0, s + 0 }
  ' "$1"
}

# tests NAME COMMAND...: runs a test runner and counts its tests. A runner that fails without a failed test (it did not
# compile, say) counts as one failure.
tests() {
  local name=$1 log code=0 p f s
  shift
  heading "$name"
  log=$(mktemp)
  in_root "$@" 2>&1 | tee "$log" >&2 || code=$?
  read -r p f s < <(count_tests "$log")
  rm -f "$log"
  passed=$((passed + p)) failed=$((failed + f)) skipped=$((skipped + s))
  ran_ignored=$((p + f))
  if ((f > 0)); then failures+=("$name: $f failed"); elif ((code != 0)); then fail "$name (exit code $code, no test failed)"; fi
}

# Tests marked `#[ignore]` whose name holds WORD need something special of the machine.
# special_tests WORD WHAT POSSIBLE(0 yes) WHY
special_tests() {
  local word=$1 what=$2 possible=$3 why=$4
  if ((possible != 0)); then
    # Where such tests exist the runner has counted them as skipped already.
    if in_root grep -rqE --include='*.rs' "fn [a-z0-9_]*${word}[a-z0-9_]*\(" "${crates[@]}"; then
      notes+=("skipped: $what ($why)")
    else
      skip "$what ($why)"
    fi
    return
  fi
  if [[ "$runner" == nextest ]]; then
    tests "$what" cargo nextest run --release --locked --workspace --no-tests=pass --run-ignored only -E "test($word)"
  else
    tests "$what" cargo test --release --locked --workspace --no-fail-fast --lib --bins --tests "$word" -- --ignored
  fi
  # They were counted as skipped in the main run, and the filter skipped all others in this one.
  skipped=$((skipped_before > ran_ignored ? skipped_before - ran_ignored : 0))
  skipped_before=$skipped
}

# Instruction sets older than this processor's own, as libtorch, MKL and oneDNN name them.
older_instructions() {
  local flags
  flags=" $(awk '/^flags/ { print; exit }' /proc/cpuinfo 2>/dev/null) "
  [[ "$flags" != *" avx2 "* ]] || echo default SSE4_2 SSE41
  [[ "$flags" != *" avx512f "* ]] || echo avx2 AVX2 AVX2
}

# A slow machine takes over an hour to build and test from nothing, and some runners end a gate after 90 minutes. Steps that repeat tests in other
# circumstances are left out, and named, once it has taken this many seconds.
readonly LATE=4000

# is_late WHAT [SECONDS]: whether to leave a step out for lack of time.
is_late() {
  ((SECONDS > ${2:-$LATE})) || return 1
  notes+=("not run: $1 (this machine has taken $((SECONDS / 60)) minutes already)")
}

# Results must not depend on the processor: the numeric tests run again as on older ones.
numeric_tests() {
  local aten mkl onednn before=$skipped
  while read -r -u 3 aten mkl onednn; do
    if [[ "$runner" != nextest ]]; then
      notes+=("not run: numeric tests with $aten instructions (no cargo-nextest; cargo install --locked cargo-nextest)")
      continue
    fi
    ! is_late "numeric tests with $aten instructions" || continue
    tests "numeric tests with $aten instructions" env ATEN_CPU_CAPABILITY="$aten" MKL_ENABLE_INSTRUCTIONS="$mkl" ONEDNN_MAX_CPU_ISA="$onednn" \
      cargo nextest run --release --locked --workspace --no-fail-fast --status-level slow -E 'package(trainer) + package(gradient-verify)'
  done 3< <(older_instructions)
  skipped=$before # not those that the filter leaves out
}

can_unshare() { [[ "$(id -u)" == 0 ]] && unshare --net true 2>/dev/null; }

# contracts NAME COMMAND...: a step that exits with 3 if npm cannot install its tools.
contracts() {
  local name=$1 code=0 log
  shift
  # These steps take less time than those that repeat tests.
  ! is_late "$name" $((LATE + 600)) || return 0
  heading "$name"
  log=$(mktemp)
  "$@" 2>&1 | tee "$log" >&2 || code=$?
  case "$code" in
    0) passed=$((passed + 1)) ;;
    3) skip "$name (npm cannot install the tools; apt install npm)" ;;
    # These steps print much, and some runners show only the end of a long log.
    *) fail "$name; its last lines:"$'\n'"$(tail -n 12 "$log" | cut -c1-400 | sed 's/^/    /')" ;;
  esac
  rm -f "$log"
}

# Every command in a code block of README.md and of the book must exist, and have the options that are shown.
shown_commands_exist() {
  local line word help bad=0 words=() path=() lines
  declare -A helps
  lines=$(awk '
    FNR == 1 { fenced = 0 }
    /^ *```/ { fenced = !fenced; next }
    fenced { sub(/^ *(\$ )?/, ""); sub(/ (#|&&|\|) .*/, "") }
    fenced && /^(\.?\/?launch\/)?murmur [a-z]/ { sub(/^[^ ]* /, ""); print }
  ' "$root/README.md" "$root"/launch/docs/src/*.md | sort -u)
  [[ -n "$lines" ]] || {
    echo "README.md and the book show no command to run"
    return 1
  }
  while read -ra words; do
    path=("$binary" "${words[0]}")
    case "${words[0]}" in
      test | wheel | nightly) continue ;;
      data | ledger | payout | service) path+=("${words[1]:---help}") ;;
      lab) path=("$lab" "${words[1]:---help}") ;;
    esac
    [[ -n "${helps["${path[*]}"]:-}" ]] || helps["${path[*]}"]=$("${path[@]}" --help 2>&1) || helps["${path[*]}"]=unknown
    help=${helps["${path[*]}"]}
    line="murmur ${words[*]}"
    [[ "$help" != unknown ]] || { echo "there is no such command: $line" && bad=1 && continue; }
    for word in "${words[@]}"; do
      [[ "$word" != --* ]] || grep -qE -- "(^|[ ,])${word%%=*}([ ,[]|\$)" <<<"$help" || { echo "it has no option $word: $line" && bad=1; }
    done
  done <<<"$lines"
  return "$bad"
}

# Every file of the source code that the book names must exist.
named_files_exist() {
  local file bad=0
  while read -r file; do
    [[ -e "$root/$file" ]] || { echo "the book names $file, which does not exist" && bad=1; }
  done < <(grep -ohE '`(\.github|coordinatorless|datasets|fuzz|gradient-verify|launch|trainer)/[^` ]*`' "$root"/launch/docs/src/*.md | tr -d '`' | sort -u)
  return "$bad"
}

# Starts clippy and rustdoc in the background. Tests with real peers mostly wait, and the lints use that time.
start_lints() {
  has_cargo clippy || skip "clippy (not installed; rustup component add clippy)"
  (
    # The test runner needs cargo's lock for a moment, and should get it first.
    sleep 15
    if has_cargo clippy; then in_root nice -n 19 cargo clippy --release --locked --workspace --all-targets --quiet -- -D warnings || exit; fi
    in_root env RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" nice -n 19 cargo doc --release --locked --workspace --no-deps --quiet
  ) &>"$release/lints.log" &
  lints=$!
}

finish_lints() { wait "$lints" || { cat "$release/lints.log" && return 1; }; }

gate() {
  local runner=cargo-test ran_ignored=0 skipped_before=0 possible line lints
  local crates=(datasets trainer coordinatorless gradient-verify launch)
  need_cargo
  need_compiler

  if has_cargo fmt; then step "formatting" in_root cargo fmt --all --check; else skip "formatting (no rustfmt; rustup component add rustfmt)"; fi
  step "release build" ensure_built
  step "tests build" in_root cargo test --release --locked --workspace --no-run --quiet --lib --bins --tests
  start_lints

  if has_cargo nextest; then
    runner=nextest
    tests "tests (nextest)" cargo nextest run --release --locked --workspace --no-fail-fast --status-level slow
  else
    notes+=("not used: cargo-nextest (not installed); cargo test ran the same tests")
    tests "tests (cargo test)" cargo test --release --locked --workspace --no-fail-fast --lib --bins --tests
  fi
  skipped_before=$skipped
  step "clippy and the documentation have no warning" finish_lints
  numeric_tests
  if can_unshare; then possible=0; else possible=1; fi
  special_tests netns "network-namespace tests" "$possible" "needs root and the right to make network namespaces"
  if has_gpu; then possible=0; else possible=1; fi
  special_tests cuda "CUDA tests" "$possible" "no NVIDIA GPU"

  # shellcheck source=../launch/python/wheel.sh
  source "$root/launch/python/wheel.sh"
  step "the Python package trains in a new environment" try_wheel

  contracts "payout contracts" "$root/launch/contracts/test.sh"
  contracts "a run pays its members on a local chain" "$root/launch/contracts/pay.sh" "$binary"
  contracts "a machine finds the run that pays best" "$root/launch/contracts/work.sh" "$binary"

  tests "documentation tests" cargo test --release --locked --workspace --no-fail-fast --doc
  if has_cargo deny; then
    step "licences, advisories, bans, sources (cargo-deny)" in_root cargo deny check
  else
    skip "licences, advisories, bans, sources (no cargo-deny; cargo install --locked cargo-deny)"
  fi
  if [[ -x "$binary" && -x "$lab" ]]; then
    step "commands in README.md and the book exist" shown_commands_exist
  else
    skip "commands in README.md and the book (the program was not built)"
  fi
  step "files that the book names exist" named_files_exist
  if command -v mdbook >/dev/null; then
    step "the book builds" mdbook build --dest-dir "$release/book" "$root/launch/docs"
  else
    skip "the book (no mdbook; cargo install --locked mdbook)"
  fi

  echo
  for line in "${notes[@]}"; do echo "  $line"; done
  for line in "${failures[@]}"; do echo "  FAILED: $line"; done
  echo "murmur: $passed passed, $failed failed, $skipped skipped"
  ((failed == 0))
}
