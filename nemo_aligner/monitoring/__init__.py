"""Logs, metrics and warnings of a training run. Nothing here changes what is trained on."""
