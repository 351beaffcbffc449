#!/bin/bash
# One peer for each task of a job array. Slurm queues and preempts the tasks one by one, and the run goes on with the others.
#
#   sbatch --array=0-15 --gpus=8 --cpus-per-task=32 --mem=128G --time=24:00:00 slurm.sh run.toml /shared/run1 --device cuda:all
#
# Without --cpus-per-task, Slurm gives a task one core. `murmur plan run.toml` says how much memory a peer needs.
# After the time limit, the same command continues the run.
#SBATCH --job-name=murmur
#SBATCH --nodes=1
#SBATCH --requeue
#SBATCH --open-mode=append
# A peer may need 45 seconds to hand over its votes. By default, Slurm kills it 30 seconds after the time limit's SIGTERM.
#SBATCH --signal=B:TERM@90

# With `exec`, Slurm's SIGTERM reaches the peer, and the peer's exit code is that of the task.
exec murmur new "${1:?name the run file}" --meet "${2:?name a folder that all nodes share}" --relay none "${@:3}"
