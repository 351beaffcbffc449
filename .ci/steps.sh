# shellcheck shell=bash
# Runs steps and counts them, for the gate, the nightly run and the linters. A step passes, fails, or is skipped by name.
#
# Never call `step` within `if`, `&&` or `||`: bash would ignore `set -e` in all that the step runs.

passed=0
failed=0
skipped=0
failures=()
# For each reason, the names of what was skipped, one a line.
declare -A skips=()
# If set, only tests and steps whose names contain this word run.
word=""
# If set, nothing runs until the step with exactly this name is reached.
from_step=""
# If set, each step leaves its output in this folder.
logs=""
# The exit code and the output of the last command that `capture` ran.
code=0
output=""

# is_wanted NAME: whether this test or step runs. Call it in the order of the steps, and not in a subshell.
is_wanted() {
  [[ "$1" != "$from_step" ]] || from_step=""
  [[ -z "$from_step" && "${1,,}" == *"${word,,}"* ]]
}

# skip NAME REASON
skip() {
  skipped=$((skipped + 1))
  skips[$2]+="    $1"$'\n'
}

# fail TEXT
fail() {
  failed=$((failed + 1))
  failures+=("$1")
}

# cannot_run REASON: ends a step as skipped. Any program may exit with 3, so a skip also needs this last line.
cannot_run() {
  echo "skipped: $1" >&2
  exit 3
}

# capture NAME COMMAND...: runs a command in a subshell that stops at the first error, and sets `code` and `output`.
capture() {
  local began=$SECONDS log
  printf '\n== %s\n' "$1" >&2
  if [[ -n "$logs" ]]; then log="$logs/${1//[^a-zA-Z0-9_]/-}.txt"; else log=$(mktemp); fi
  set +e
  (
    set -e
    "${@:2}"
  ) </dev/null 2>&1 | tee "$log" >&2
  code=${PIPESTATUS[0]}
  set -e
  output=$(sed 's/\x1b\[[0-9;]*m//g; s/\x00//g' "$log")
  [[ -n "$logs" ]] || rm "$log"
  printf -- '-- %s: %d s\n' "$1" $((SECONDS - began)) >&2
}

# fail_with_output NAME: repeats the end of `output`, because some runners show only the end of a long log.
fail_with_output() { fail "$1 (exit code $code)"$'\n'"$(tail -n 12 <<<"$output" | cut -c1-400 | sed 's/^/    /')"; }

# step NAME COMMAND...: one step, one count.
step() {
  is_wanted "$1" || return 0
  capture "$@"
  local last=${output##*$'\n'}
  if ((code == 0)); then
    passed=$((passed + 1))
  elif ((code == 3)) && [[ "$last" == "skipped: "?* ]]; then
    skip "$1" "${last#skipped: }"
  else
    fail_with_output "$1"
  fi
}

# Names every skip and every failure, and prints the counts as the last line. Returns 1 if anything failed, or if nothing ran.
summary() {
  local reason line
  if [[ -n "$from_step" ]]; then
    fail "no step is named '$from_step', so nothing ran; give the whole name, as it is printed after =="
  elif ((passed + failed + skipped == 0)); then
    fail "no test and no step has '$word' in its name; try a shorter word"
  elif ((passed + failed == 0)); then
    fail "nothing was checked, because everything was skipped"
  fi
  echo
  for reason in "${!skips[@]}"; do printf '  skipped (%s):\n%s' "$reason" "${skips[$reason]}"; done
  for line in "${failures[@]}"; do echo "  FAILED: $line"; done
  echo "  took $((SECONDS / 60)) min $((SECONDS % 60)) s"
  echo "murmur: $passed passed, $failed failed, $skipped skipped"
  ((failed == 0))
}
