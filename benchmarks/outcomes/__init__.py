"""Whether a run with default flags gives a better model, on four small tasks."""
