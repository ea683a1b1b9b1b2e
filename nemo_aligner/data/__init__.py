"""Reading prompts and responses."""
