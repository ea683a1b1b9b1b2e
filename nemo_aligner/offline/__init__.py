"""Sampling without training: datasets and evaluations, from a local model or an endpoint."""
