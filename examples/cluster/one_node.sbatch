#!/bin/bash
#SBATCH --nodes=1 --ntasks=1 --cpus-per-task=32
#SBATCH --gpus-per-node=8
megatron-rs train "$@"
