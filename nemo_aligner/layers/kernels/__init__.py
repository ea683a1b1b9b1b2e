"""Triton kernels, with the same names as the operations in `layers` that they replace."""
