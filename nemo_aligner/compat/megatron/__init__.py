"""Workarounds for megatron-core 0.9.0."""
