"""The training loop, `RSTrainer`."""
