"""Gives a reward function access to an episode's environment, which runs in another process."""
