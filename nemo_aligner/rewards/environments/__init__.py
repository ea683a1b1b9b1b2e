"""An episode's environment, as a reward function sees it."""
