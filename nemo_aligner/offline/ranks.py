"""The processes of an offline job: several for a local model, one for everything else."""

import torch
from megatron.core import parallel_state

from nemo_aligner.compat import cpu
from nemo_aligner.distributed.agreement import world_size


def work_alone() -> None:
    """Set up the process groups of a single-process job, which the rollout phase needs, without initializing CUDA.

    A process that is part of a larger job leaves it first.
    """
    if world_size() > 1:
        parallel_state.destroy_model_parallel()
        torch.distributed.destroy_process_group()
    if not torch.cuda.is_initialized():  # a local server may need all of the GPU's memory
        cpu.enable()
    if not torch.distributed.is_initialized():
        torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    if not parallel_state.is_initialized():
        parallel_state.initialize_model_parallel()
