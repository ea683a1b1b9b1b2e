#!/bin/bash
#SBATCH --nodes=4 --ntasks-per-node=8 --cpus-per-task=4
#SBATCH --gpus-per-node=8
srun --kill-on-bad-exit=1 megatron-rs train "$@"
