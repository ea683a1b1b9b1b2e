"""Calls MKL's vector math functions once in a single thread.

MKL 2024.2, which torch's wheels contain, selects a function's kernel on its first call. If several threads make that
call together, one may run a low-accuracy kernel (pytorch/pytorch#188792). A RoPE table is then off by about 1e-4, which
changes sampled tokens. Removal: when torch's wheels contain MKL 2025.0 or later.
"""

import torch

_FUNCTIONS = (torch.cos, torch.sin, torch.exp, torch.log, torch.sqrt, torch.tanh, torch.erf)


def apply() -> None:
    """Call MKL's vector math functions (cos, exp and others) once in one thread, so that MKL picks accurate kernels.

    The tensor is too small to be split between threads.
    """
    for dtype in (torch.float32, torch.float64):
        for function in _FUNCTIONS:
            function(torch.ones(1, dtype=dtype, device="cpu"))
