"""Workarounds for torch: for removed features that megatron-core 0.9.0 and NeMo 2.0.0 need, and for its slow paths."""
