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
# If this list has items, only tests and steps whose names begin with one of them run.
beginnings=()
# If set, nothing runs until the step with exactly this name is reached.
from_step=""
# If set, each step leaves its output in this folder.
logs=""
# The exit code and the output of the last command that `capture` ran.
code=0
output=""
# For each command that `capture` ran, a line with its wall seconds, its CPU seconds and its name.
times=()
# The log of each job that `beside` has started, by the descriptor from which the job's results come.
jobs_beside=()

# is_wanted NAME: whether this test or step runs. Call it in the order of the steps, and not in a subshell.
is_wanted() {
  local beginning
  [[ "$1" != "$from_step" ]] || from_step=""
  [[ -z "$from_step" && "${1,,}" == *"${word,,}"* ]] || return 1
  for beginning in "${beginnings[@]-}"; do [[ "${1,,}" != "${beginning,,}"* ]] || return 0; done
  return 1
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
  local log wall user system TIMEFORMAT='%0R %0U %0S'
  printf '\n== %s\n' "$1" >&2
  if [[ -n "$logs" ]]; then log="$logs/${1//[^a-zA-Z0-9_]/-}.txt"; else log=$(mktemp); fi
  set +e
  # The outer subshell keeps the CPU time of other jobs out of the measurement.
  (
    time (
      set -e
      "${@:2}"
    ) </dev/null 2>&1 | tee "$log"
    exit "${PIPESTATUS[0]}"
  ) >&2 2>"$log.time"
  code=$?
  set -e
  read -r wall user system < <(tail -n 1 "$log.time")
  rm "$log.time"
  times+=("$wall $((user + system)) $1")
  output=$(sed 's/\x1b\[[0-9;]*m//g; s/\x00//g' "$log")
  [[ -n "$logs" ]] || rm "$log"
  printf -- '-- %s: %d s, %d s of CPU\n' "$1" "$wall" $((user + system)) >&2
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

# beside COMMAND...: runs a command's steps while the caller goes on. `gather` prints and counts them.
beside() {
  local log results
  log=$(mktemp)
  # A job that starts with & would ignore Ctrl-C, and so would its peers.
  exec {results}< <(
    passed=0 failed=0 skipped=0 failures=() skips=() times=()
    "$@" &>"$log"
    # Prints the results as commands for the caller's shell.
    echo "passed=\$((passed + $passed)) failed=\$((failed + $failed)) skipped=\$((skipped + $skipped))"
    echo "failures+=(${failures[*]@Q}) times+=(${times[*]@Q})"
    for reason in "${!skips[@]}"; do printf 'skips[%q]+=%q\n' "$reason" "${skips[$reason]}"; done
  )
  jobs_beside[results]=$log
}

# Waits for all jobs that `beside` has started.
gather() {
  local job results
  for job in "${!jobs_beside[@]}"; do
    results=$(cat <&"$job")
    cat "${jobs_beside[job]}" >&2
    rm "${jobs_beside[job]}"
    exec {job}<&-
    if [[ -n "$results" ]]; then eval "$results"; else fail "a job ended before its last step; its output is above"; fi
  done
  jobs_beside=()
}

# print_slowest TITLE [COUNT]: reads lines as `times` has them, and prints the slowest, by default twenty.
print_slowest() {
  sort -rn | awk -v title="$1" -v count="${2:-20}" '
    NR == 1 { printf "\n  wall s   CPU s  %s\n", title }
    NR <= count { printf "  %6d  %6d ", $1, $2; $1 = $2 = ""; print substr($0, 2) }
  '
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
