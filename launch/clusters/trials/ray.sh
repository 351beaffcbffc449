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
  "$venv/bin/ray" start --head --node-ip-address 127.0.0.1 --num-cpus 3 --num-gpus 0 --include-dashboard false \
    --object-store-memory 100000000 &>ray.log || fail "Ray does not start"
  "$venv/bin/ray" --version
}

submit() {
  "$venv/bin/python" "$recipes/on_ray.py" run.toml run1 --tasks 3 --rounds "$ROUNDS" &>driver.log &
  driver=$!
}

# One peer gets SIGTERM, as on a node that shuts down. Several lose their workers and are killed, as on nodes that fail.
requeue() {
  local workers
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
  wait "$driver" || fail "a task has failed"
}

[[ -x "$venv/bin/ray" ]] || install_ray
isolate "$@"
prepare "$1"
start_ray
trial
