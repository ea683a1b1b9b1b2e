#!/bin/bash
hf download "$1" --exclude "onnx/*" && megatron-rs train "$@" --dry-run > /dev/null
