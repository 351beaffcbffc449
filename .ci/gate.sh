# shellcheck shell=bash
# shellcheck disable=SC2154 # root, release, binary and lab are launch/murmur's
# The gate, behind `launch/murmur test --all`: everything that must hold before a change is taken, in the release profile, so
# that tch and iroh are built once. Sourced by launch/murmur, which has found libtorch and lends its functions.
#
# Every test and step runs, or is named and counted as skipped, however long that takes.
# The last line reads `murmur: N passed, N failed, N skipped`; each test counts as one, and so does each other step.

# shellcheck source=steps.sh
source "$root/.ci/steps.sh"
# shellcheck source=machine.sh
source "$root/.ci/machine.sh"
# shellcheck source=rust_tests.sh
source "$root/.ci/rust_tests.sh"
# shellcheck source=linters.sh
source "$root/.ci/linters.sh"
# shellcheck source=changed.sh
source "$root/.ci/changed.sh"

# The tests of the codecs, the sum, the outer step, the initial model and stored proofs.
readonly SAME_BITS='package(trainer) & (binary(exchange) + test(/^model::layout::/)) + package(gradient-verify) & test(/^formats::/)'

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
      test | wheel | nightly | incremental) continue ;;
      data | ledger | payout | service) [[ "${words[1]:--}" == -* ]] || path+=("${words[1]}") ;;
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
  local file files bad=0
  # Without a match, grep fails, and so does the step.
  files=$(grep -ohE '`(\.ci|\.config|\.github|coordinatorless|datasets|fuzz|gradient-verify|launch|trainer)/[^` ]*`' "$root"/launch/docs/src/*.md)
  while read -r file; do
    [[ -e "$root/$file" ]] || { echo "the book names $file, which does not exist" && bad=1; }
  done < <(tr -d '`' <<<"$files" | sort -u)
  return "$bad"
}

check_formatting() {
  has_cargo fmt || cannot_run "needs rustfmt; rustup component add rustfmt"
  in_root cargo fmt --all --check
}

build_tests() {
  up_to_date || begin_build
  in_root cargo test "${programs[@]}" --no-run --quiet
  # The tests of `murmur` start murmur-lab, and those of murmur-lab start `murmur`.
  if [[ "${programs[-1]}" =~ ^(program|commands)$ ]]; then in_root cargo build "${WORKSPACE[@]}" --quiet; fi
}

check_with_clippy() {
  has_cargo clippy || cannot_run "needs clippy; rustup component add clippy"
  in_root cargo clippy "${WORKSPACE[@]}" --all-targets --quiet -- -D warnings
}

check_with_rustdoc() {
  in_root env RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" \
    cargo doc "${WORKSPACE[@]}" --no-deps --quiet
}

need_deny() { has_cargo deny || cannot_run "needs cargo-deny; cargo install --locked cargo-deny"; }

check_dependencies() {
  need_deny
  in_root cargo deny --locked check --hide-inclusion-graph --allow duplicate licenses bans sources
}

check_advisories() {
  local said ended=0
  need_deny
  said=$(in_root timeout 60 cargo deny fetch db 2>&1) || ended=$?
  echo "$said"
  if ((ended == 124)) || [[ "$said" == *"failed to fetch advisory database"* ]]; then
    cannot_run "the database of advisories cannot be fetched"
  fi
  in_root cargo deny --locked check advisories
}

build_book() {
  has mdbook || cannot_run "needs mdbook; cargo install --locked mdbook"
  mdbook build --dest-dir "$release/book" "$root/launch/docs"
}

build_simulated_gpu() { "$root/trainer/tests/simulated_gpu/run.sh" "$binary" doctor --relay none --device cuda; }

check_wheel() {
  # shellcheck source=../launch/python/wheel.sh
  source "$root/launch/python/wheel.sh"
  try_wheel
}

check_own_model() {
  reaches_pypi || cannot_run "pip cannot reach its package index"
  # shellcheck source=../launch/python/wheel.sh
  source "$root/launch/python/wheel.sh"
  MURMUR_BINARY="$binary" with_torch "$root/launch/python/tests/test_own_model.py" &&
    MURMUR_BINARY="$binary" with_transformers "$root/launch/python/tests/test_transformers.py"
}

check_token_ids() {
  reaches_pypi || cannot_run "pip cannot reach its package index"
  # shellcheck source=../launch/python/wheel.sh
  source "$root/launch/python/wheel.sh"
  MURMUR_BINARY="$binary" with_transformers "$root/datasets/tests/token_ids.py"
}

# left_to_nightly NAME: names a step that only the nightly run has.
left_to_nightly() { if is_wanted "$1"; then skip "$1" "$NIGHTLY"; fi; }

# Prints the number of lines of Rust outside tests. A file's unit tests stand at its end.
count_product_lines() {
  (cd "$root" && find . \( -name target -o -name tests -o -name tests.rs -o -name '.?*' \) -prune -o -name '*.rs' -exec awk '
    FNR == 1 { in_tests = 0 }
    !in_tests && /^(pub[^ ]* )?mod tests \{$/ { in_tests = 1; lines -= attributes }
    { attributes = /^#\[/ ? attributes + 1 : 0; lines += !in_tests }
    END { print lines }
  ' {} +) | awk '{ lines += $1 } END { print lines }'
}

# gate [--all|--rest|--changed [COMMIT]|WORD]: runs the quick tests. --rest runs all else, and --all both. --changed adds what the
# changed files need. WORD runs the tests and steps with it in their names, and PROGRAM::WORD builds only that test program.
# The seconds of all steps are added to the file STEP_TIMES, if that variable is set.
gate() {
  local mode=${1:---quick} changed
  case "$#:$mode" in
    0:* | 1:--all | 1:--rest) ;;
    [12]:--changed)
      changed=$(changed_files "${2:-}") || {
        say "git cannot tell which files have changed. Name a commit of this checkout, or use --all."
        exit 2
      }
      [[ -n "$changed" ]] || say "no file has changed, so no slow test runs. To include commits, name their base: --changed HEAD~3"
      ;;
    1:[!-]*) word=$1 ;;
    *)
      say "test takes --all, --rest, --changed [COMMIT] or one word; got: $*"
      exit 2
      ;;
  esac
  need_cargo
  need_compiler
  [[ "$word" != *::* ]] || select_program "${word%%::*}"
  [[ "${programs[-1]}" == --tests ]] || beginnings=("${word%%::*}::") word=${word#*::}

  # The build counts only if it fails, so that a word that matches nothing leaves nothing counted.
  capture "build" build_tests
  if ((code != 0)); then
    fail_with_output "build"
    skip "all tests and all other steps" "the build failed"
    summary
    return
  fi

  if [[ "$mode" =~ ^--(quick|all|changed)$ ]]; then rust_tests quick; fi
  if [[ "$mode" == --changed ]]; then select_checks "$changed"; fi
  case "$mode" in
    --quick)
      echo
      echo "  \`launch/murmur test --all\` adds $left_out slower tests (more swarms, attacks, storms, the simulated GPU), the linters, the"
      echo "  contracts, the book and the Python package. It downloads tools, and some of its tests need root."
      ;;
    --*)
      beside steps_without_peers
      beside steps_with_peers
      # A test without deadlines would build it at the lowest priority, while tests with real peers wait for the lock.
      step "the simulated GPU builds, with Murmur's kernels" build_simulated_gpu
      rust_tests rest
      say "waiting for the steps that run beside the tests"
      gather
      printf '%s\n' "${times[@]}" | print_slowest "the slowest steps"
      printf '\n  Murmur has %d lines of Rust outside its tests.\n' "$(count_product_lines)"
      ;;
    *)
      rust_tests all
      steps_with_tools
      steps_with_cargo
      steps_with_peers
      ;;
  esac
  [[ -z "${STEP_TIMES:-}" ]] || printf '%s\n' "${times[@]}" >>"$STEP_TIMES"
  summary
}

# The steps that hold cargo's lock come last, because the test runner needs that lock when it starts. They have no deadlines, so
# they take only the CPU time that real peers leave.
steps_without_peers() {
  steps_with_tools
  chrt --idle --pid 0 "$BASHPID" || true
  steps_with_cargo
}

steps_with_tools() {
  step "formatting (rustfmt)" check_formatting
  lint_steps
  step "the gate notices failures" "$root/.ci/selftest"
  step "launcher: libtorch follows the machine's GPU" "$root/launch/tests/libtorch.sh"
  step "dependencies: licences, bans, sources (cargo-deny)" check_dependencies
  step "dependencies: advisories (cargo-deny)" check_advisories
  step "docs: commands in README.md and the book exist" shown_commands_exist
  step "docs: commands and memory tables match the program" "$root/launch/docs/generate.py" --check "$binary"
  step "docs: files that the book names exist" named_files_exist
  step "docs: the book builds" build_book
}

steps_with_cargo() {
  if is_wanted "docs: examples in comments"; then
    count_tests "docs: examples in comments" 1 cargo test "${WORKSPACE[@]}" --no-fail-fast --doc
  fi
  step "lint: Rust (clippy)" check_with_clippy
  step "lint: Rust's documentation (rustdoc)" check_with_rustdoc
  numeric_tests "numeric tests of what all peers must compute alike" "$SAME_BITS"
  left_to_nightly "numeric tests of all of trainer and gradient-verify, with older instructions"
}

steps_with_peers() {
  step "wheel: the Python package trains in a new environment" check_wheel
  step "contracts: their own tests" "$root/launch/contracts/test.sh"
  step "contracts: a run pays its members on a local chain" "$root/launch/contracts/pay.sh" "$binary" --short
  step "contracts: an offer is made once, and with consent" "$root/launch/contracts/offer.sh" "$binary"
  step "contracts: one command pays all members of an ended run" "$root/launch/contracts/ended.sh" "$binary"
  left_to_nightly "contracts: a contract follows a run whose members are all replaced"
  step "contracts: a machine finds the run that pays best" "$root/launch/contracts/work.sh" "$binary"
  step "own model: a module written by hand is captured, and trains on three peers" check_own_model
  step "tokenizers: the ids are those of Python's library" check_token_ids
}
