"""A run's config: its sections, where each value comes from, and the checks before anything is loaded."""
