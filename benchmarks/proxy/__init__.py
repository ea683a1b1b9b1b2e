"""Long runs of several training methods on a small synthetic task, in plain PyTorch; see `__main__.py`."""
