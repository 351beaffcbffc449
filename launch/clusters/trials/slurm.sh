#!/usr/bin/env bash
# Tries ../slurm.sh under a real Slurm with three nodes on this machine; see trial.sh. Installs nothing: it unpacks Debian's
# packages into the folder TOOLS.
#
#   launch/clusters/trials/slurm.sh MURMUR TOOLS
set -euo pipefail
# shellcheck source=trial.sh
source "$(dirname "$(readlink -f "$0")")/trial.sh"
slurm=${2:?give the program murmur, and a folder for tools}/slurm

unpack() {
  local wanted=(slurmctld slurmd slurm-client slurm-wlm-basic-plugins) missing package
  missing=$(apt-get install -s --no-install-recommends "${wanted[@]}" | awk '/^Inst lib/ { print $2 }') ||
    cannot_run "apt-get has no packages of Slurm"
  mkdir -p "$slurm"
  # shellcheck disable=SC2086 # one name a word
  (cd "$slurm" && apt-get download -qq "${wanted[@]}" $missing) || cannot_run "apt-get cannot download Slurm"
  for package in "$slurm"/*.deb; do dpkg -x "$package" "$slurm"; done
  touch "$slurm/unpacked"
}

start_slurm() {
  local node plugins=("$slurm"/usr/lib/*/slurm-wlm)
  export SLURM_CONF=$PWD/slurm.conf PATH=$PATH:$slurm/usr/bin LD_LIBRARY_PATH=${plugins[0]}:${plugins[0]%/*}
  mkdir state
  cat >slurm.conf <<END
ClusterName=trial
SlurmctldHost=localhost
SlurmUser=root
AuthType=auth/none
CredType=cred/none
ProctrackType=proctrack/linuxproc
MpiDefault=none
PluginDir=${plugins[0]}
StateSaveLocation=$PWD/state
SlurmctldPidFile=$PWD/slurmctld.pid
SlurmdPidFile=$PWD/%n.pid
SlurmdSpoolDir=$PWD/spool-%n
SlurmdParameters=config_overrides
# A requeued task waits until its credential has expired, by default for two minutes.
AuthInfo=cred_expire=10
MessageTimeout=60
NodeName=node[1-3] NodeHostname=localhost NodeAddr=127.0.0.1 Port=[7001-7003] CPUs=1
PartitionName=all Nodes=ALL Default=YES
END
  "$slurm/usr/sbin/slurmctld-wlm" -D &>slurmctld.log &
  for node in node1 node2 node3; do
    mkdir "spool-$node"
    "$slurm/usr/sbin/slurmd-wlm" -D -N "$node" -d "$slurm/usr/sbin/slurmstepd-wlm" &>"$node.log" &
  done
  await "Slurm has three idle nodes" has_idle_nodes
  sbatch --version
}

has_idle_nodes() { [[ "$(sinfo -h -t idle -o %D)" == 3 ]]; }

submit() { sbatch --array=0-3 "$recipes/slurm.sh" run.toml run1 --rounds "$ROUNDS" --threads 1 --device cpu; }

requeue() {
  local pid jobs=()
  for pid in "$@"; do
    jobs+=("$(tr '\0' '\n' <"/proc/$pid/environ" | sed -n 's/^SLURM_ARRAY_TASK_ID=/1_/p')")
  done
  scontrol requeue "$(IFS=, && echo "${jobs[*]}")"
}

is_queue_empty() { [[ -z "$(squeue -h)" ]]; }

finish() {
  await "the tasks end" is_queue_empty
  (($(scontrol -o show job | grep -c 'JobState=COMPLETED .* Restarts=[12] .* ExitCode=0:0') == 3)) ||
    fail "a task has failed, or was not requeued: $(scontrol -o show job)"
  scontrol -o show job 1_3 | grep 'JobState=FAILED .* Restarts=0 .* ExitCode=2:0' >/dev/null || fail "the broken task has not failed"
}

[[ -e "$slurm/unpacked" ]] || unpack
isolate "$@"
# shellcheck disable=SC2016 # the task expands this
prepare "$1" '[[ "$SLURM_ARRAY_TASK_ID" != 3 ]] || set -- "${@/#cpu/cuda:99}"'
start_slurm
trial
