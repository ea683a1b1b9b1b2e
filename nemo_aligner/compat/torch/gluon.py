"""Gives the functions of Gluon, the low-level language of torch's Triton, the same names in all Triton versions.

Gluon is experimental: Triton 3.7 renamed `thread_barrier`, and 3.8 `async_copy_global_to_shared`. Removal: when torch
with Triton 3.8 is the oldest that we support.
"""

from triton.experimental.gluon import language
from triton.experimental.gluon.language.nvidia.hopper import tma

barrier = getattr(language, "barrier", None) or language.thread_barrier
async_load = getattr(tma, "async_load", None) or tma.async_copy_global_to_shared
