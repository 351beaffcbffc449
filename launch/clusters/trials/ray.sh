#!/usr/bin/env bash
# Tries ../on_ray.py under a real Ray with one node; see trial.sh. Installs Ray from PyPI into the folder TOOLS.
#
#   launch/clusters/trials/ray.sh MURMUR TOOLS
set -euo pipefail
# shellcheck source=trial.sh
source "$(dirname "$(readlink -f "$0")")/trial.sh"
readonly RAY=2.61.0
venv=${2:?give the program murmur, and a folder for tools}/ray-$RAY

install_ray() {
  python3 -m venv "$venv"
  "$venv/bin/pip" install --quiet --disable-pip-version-check "ray==$RAY" || cannot_run "pip cannot install Ray"
}

start_ray() {
  export PYTHONPATH=$recipes/../python MURMUR_BINARY=$PWD/bin/murmur RAY_TMPDIR=$PWD
  # Ray sends no statistics, and uses the loopback address instead of looking for a route to the internet.
  export RAY_USAGE_STATS_ENABLED=0 RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0
  # Without this file, Ray asks the metadata servers of clouds where it runs.
  echo 'provider: {type: local}' >"$HOME/ray_bootstrap_config.yaml"
  # A busy machine needs longer than Ray expects.
  export RAY_worker_register_timeout_seconds=180
  "$venv/bin/ray" get-auth-token --generate &>ray.log
  "$venv/bin/ray" start --head --node-ip-address 127.0.0.1 --num-cpus 4 --num-gpus 0 --include-dashboard false \
    --object-store-memory 100000000 &>ray.log || fail "Ray does not start"
  "$venv/bin/ray" --version
}

submit() {
  "$venv/bin/python" "$recipes/on_ray.py" run.toml run1 --tasks 4 --rounds "$ROUNDS" &>driver.log &
  driver=$!
}

# One peer gets SIGTERM, as on a node that shuts down. Several lose their workers and are killed, as on nodes that fail.
requeue() {
  local workers
  await "the broken task is given up" grep -q 'is given up' driver.log
  touch requeued
  if (($# == 1)); then
    kill -TERM "$1"
  else
    mapfile -t workers < <(ps -o ppid= -p "$*" | tr -d ' ')
    kill -KILL "${workers[@]}" "$@"
  fi
}

has_driver_ended() { ! kill -0 "$driver"; }

finish() {
  await "the tasks end" has_driver_ended
  ! wait "$driver" || fail "the driver hides that a task has failed"
  grep -q '^1 of 4 tasks have failed' driver.log || fail "another task than the broken one has failed"
  grep -q '^The model is in' driver.log || fail "the driver names no model"
  (($(wc -l <crashes) == 6)) || fail "the broken task has not started exactly six times"
}

[[ -x "$venv/bin/ray" ]] || install_ray
isolate "$@"
# A task of Ray has no number. So every peer after the first three is killed at once, until the trial requeues one.
# shellcheck disable=SC2016 # the task expands this
prepare "$1" 'if [[ "$*" == *--meet* && ! -e "$HOME/requeued" ]] && ! { mkdir "$HOME/first" || mkdir "$HOME/second" || mkdir "$HOME/third"; }; then
  echo >>"$HOME/crashes" && kill -KILL $$
fi'
start_ray
trial
