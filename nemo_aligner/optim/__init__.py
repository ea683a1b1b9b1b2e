"""The optimizer step, gradient reduction and clipping, and offloading of the optimizer state."""
