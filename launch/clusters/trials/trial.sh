# shellcheck shell=bash
# The trial that slurm.sh and ray.sh share. Three tasks train a tiny model, and a fourth fails at every start. The engine
# requeues the founder, and then all tasks. Each start has another address. The shared folder lies on bindfs, which keeps deleted
# files while they are open, as NFS does.
# In the end the peers must have one branch and equal models.
#
# The script that sources this file defines `submit`, `requeue PID...` for the tasks of these peers, and `finish`, which waits
# until all tasks have ended.

readonly ROUNDS=${ROUNDS:-60} SLOTS=(0 1 2)
recipes=$(readlink -f "$(dirname "${BASH_SOURCE[0]}")/..")
# shellcheck disable=SC2034 # for the scripts that source this one
readonly recipes

cannot_run() {
  echo "skipped: $1" >&2
  exit 3
}

# isolate MURMUR TOOLS: runs the script again with only the network `lo`, and in a folder of its own. All processes end with it.
isolate() {
  [[ -z "${MURMUR_TRIAL:-}" ]] || return 0
  local alone=(unshare --net --uts --pid --fork --kill-child --mount-proc) code=0
  "${alone[@]}" true || cannot_run "needs root, for namespaces"
  command -v bindfs >/dev/null || cannot_run "needs bindfs; apt install bindfs"
  MURMUR_TRIAL=$(mktemp -d)
  export MURMUR_TRIAL
  trap 'rm -rf "$MURMUR_TRIAL"' EXIT
  timeout -s KILL 1500 "${alone[@]}" "$BASH" "$0" "$(readlink -f "$1")" "$(readlink -f "$2")" || code=$?
  exit "$code"
}

# prepare MURMUR BROKEN: writes the run, and a program `murmur` that listens at a random address of `lo`. The shell
# code BROKEN runs before it, and makes one task fail.
prepare() {
  program=$1
  [[ "$(ip -o link | wc -l)" == 1 ]] || fail "the namespace has another network than lo"
  ip link set lo up
  # Slurm resolves no name on a machine whose only address is 127.0.0.1.
  ip addr add 127.0.0.2/8 dev lo
  hostname localhost
  cd "$MURMUR_TRIAL" || exit
  mkdir bin server run1
  bindfs server run1 || cannot_run "bindfs cannot mount a folder"
  export HOME=$PWD PATH=$PWD/bin:$PATH
  cat >bin/murmur <<END
#!/bin/bash
$2
MURMUR_BIND=127.1.\$((RANDOM % 250)).\$((RANDOM % 250 + 1)):0 exec "$program" "\$@"
END
  chmod +x bin/murmur
  seq -f 'line %g: the quick brown fox jumps over the lazy dog' 4000 >text.txt
  cat >run.toml <<END
name = "trial"
text = ["text.txt"]
model = { dim = 32, layers = 1, heads = 2, ffn = 64 }
training = { seq_len = 32, batch_sequences = 16, max_inner_steps = 1000 }
membership = { round_batches = 3000, regroup_secs = 120 }
timing = { train_secs = 2.0 } # a round has more work than that, so the run outlasts the requeues on any machine
END
}

fail() {
  tail -n 25 ./*.log ./*.out run1/logs/* ray/session_latest/logs/raylet.* 2>/dev/null || true
  echo "FAILED: $1" >&2
  exit 1
}

# await WHAT COMMAND...: waits until the command succeeds.
await() {
  local began=$SECONDS
  until "${@:2}" 2>/dev/null; do
    ((SECONDS - began < 400)) || fail "not in time: $1"
    sleep 0.5
  done
  echo "$1: after $((SECONDS - began)) s"
}

# field SLOT NAME: prints a plain field of a peer's status. It is the first one of that name.
field() { grep -oE "\"$2\":[^,}]*" "run1/peers/$1/status.json" | awk -F: 'NR == 1 { print $2 }'; }

# counted SLOT: prints for each member the last round in which its work has counted.
counted() { grep -oE '"last_round":[0-9]+' "run1/peers/$1/status.json" | cut -d: -f2; }

newest_round() { for slot in "${SLOTS[@]}"; do counted "$slot"; done | sort -n | tail -n 1; }

# all_train_after ROUND: whether all three peers are members, and the work of each has counted in a later round.
all_train_after() {
  local slot
  for slot in "${SLOTS[@]}"; do
    (($(counted "$slot" | awk "\$1 > $1" | wc -l) == 3)) || return 1
  done
}

has_restarted() { (($(field "$1" pid) != $2)); }

# requeue_slots WHAT SLOT...
requeue_slots() {
  local slot pids=()
  for slot in "${@:2}"; do pids[slot]=$(field "$slot" pid); done
  echo "$1 in round $(newest_round)"
  requeue "${pids[@]}"
  for slot in "${@:2}"; do await "slot $slot runs again" has_restarted "$slot" "${pids[slot]}"; done
  await "all three train" all_train_after "$(($(newest_round) + 1))"
}

trial() {
  local slot founder results
  submit
  await "all three train" all_train_after 8
  founder=$(basename "$(readlink run1/founder)")
  requeue_slots "requeueing the founder" "$founder"
  requeue_slots "requeueing all tasks" "${SLOTS[@]}"
  finish
  results=$(for slot in "${SLOTS[@]}"; do
    echo "branch $(field "$slot" branch), round $(field "$slot" round), model $(field "$slot" model_root)"
  done)
  echo "$results"
  [[ "$(sort -u <<<"$results" | wc -l)" == 1 ]] || fail "the peers differ"
  (($(field 0 round) == ROUNDS)) || fail "the run has not reached round $ROUNDS"
  echo "one branch, equal models"
}
