"""Builds the model, the data and the trainer from a resolved config, and runs them."""
