"""Workarounds for NeMo 2.0.0."""
