"""Workarounds for differences between transformers 4, which wrote most published models, and transformers 5."""
