#!/bin/bash
torchrun --nnodes "$NUM_NODES" --node-rank "$NODE_RANK" --nproc-per-node "${PER_NODE:-gpu}" --max-restarts 3 \
    --master-addr "$MASTER_ADDR" --master-port 29500 --no-python -- megatron-rs train "$@"
