"""Reward models, their servers, and the client of a reward server."""
