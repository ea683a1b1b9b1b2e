"""Helpers that users' tests import: tiny random models, and in `utils` process groups."""

from nemo_aligner.testing.tiny_models import save_tiny_model, tiny_policy

__all__ = ["save_tiny_model", "tiny_policy"]
