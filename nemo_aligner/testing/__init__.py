"""Helpers that users' tests import."""
