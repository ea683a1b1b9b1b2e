"""The training loop, `RSTrainer`, with the logs, metrics and warnings that observe it."""
