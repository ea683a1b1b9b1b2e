"""Seeds the global random generators of a rank."""

import random

import numpy as np
import torch
from megatron.core import parallel_state, tensor_parallel


def seed_process(seed: int, step: int) -> None:
    """Seed Python, NumPy, torch and Megatron's RNG tracker from `seed`, `step`, the pipeline stage and the replica.

    A resumed run then draws the same numbers as an uninterrupted one, although checkpoints hold no generator state.
    """
    stage, replica = parallel_state.get_pipeline_model_parallel_rank(), parallel_state.get_data_parallel_rank()
    for_python, for_numpy, for_torch = np.random.SeedSequence([seed, step, stage, replica]).generate_state(3).tolist()
    random.seed(for_python)
    np.random.seed(for_numpy)
    torch.manual_seed(for_torch)
    tensor_parallel.model_parallel_cuda_manual_seed(for_torch)
