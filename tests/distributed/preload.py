"""What the server of `launch.py` imports before it forks the first process: the training script, and so NeMo."""

import gc
import runpy

import pytest  # noqa: F401  used by all modules of tests
import torch.utils.tensorboard  # noqa: F401  the script imports it late

from tests.distributed.launch import SCRIPT

gc.disable()  # imports leave little garbage
runpy.run_path(str(SCRIPT), run_name="imports_only")
gc.freeze()  # a fork's garbage collections then don't touch, and so don't copy, the memory that all forks share
gc.enable()
