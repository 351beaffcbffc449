#!/bin/bash
# One peer for each task of a job array. Slurm queues and preempts the tasks one by one, and the run goes on with the others.
#
#   sbatch --array=0-15 --gpus=8 --time=24:00:00 slurm.sh run.toml /shared/run1 --device cuda:all
#
# After the time limit, the same command continues the run.
#SBATCH --job-name=murmur
#SBATCH --nodes=1
#SBATCH --requeue
#SBATCH --open-mode=append

# With `exec`, Slurm's SIGTERM reaches the peer, and the peer's exit code is that of the task.
exec murmur new "${1:?name the run file}" --meet "${2:?name a folder that all nodes share}" --relay none "${@:3}"
