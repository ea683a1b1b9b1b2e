"""Reading archives, saving checkpoints, and resuming from them."""
