"""Turns records into prompts, datasets and data loaders."""
