"""Faster forms of the two kernels that read nearly all bytes of a decode step, for H100 and H200.

Triton arranges a loop's loads itself, and begins them with the loop, so the memory idles between two kernels. These are
written in its lower level, Gluon, and fill their shared memory while the previous kernel still runs (see `launch.py`).
Import the modules here only if `can_run`.
"""

import functools

import torch
import triton

# Gluon changes from release to release. DEVELOPING.md says how to try another.
_TRITONS = ("3.6.", "3.7.", "3.8.", "3.9.")


@functools.cache
def can_run(device: torch.device) -> bool:
    is_hopper = device.type == "cuda" and torch.cuda.get_device_capability(device) == (9, 0) and not torch.version.hip
    return is_hopper and triton.__version__.startswith(_TRITONS)
