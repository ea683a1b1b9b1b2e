"""What torchrun, srun or Lightning tell a process about its job. Works before torch is imported."""

import os


def is_first_process() -> bool:
    """Whether this process has global rank 0, or no launcher has started it."""
    if "RANK" in os.environ:
        return _number("RANK") == 0
    return not any(map(_number, ("LOCAL_RANK", "NODE_RANK", "GROUP_RANK", "SLURM_PROCID", "OMPI_COMM_WORLD_RANK")))


def started_layout() -> tuple[int, int] | None:
    """Nodes, and processes per node, that torchrun or srun has started; None if neither has."""
    if "LOCAL_WORLD_SIZE" in os.environ:
        per_node = int(os.environ["LOCAL_WORLD_SIZE"])
        return int(os.environ["WORLD_SIZE"]) // per_node, per_node
    if _is_slurm_task():
        num_nodes = int(os.environ.get("SLURM_NNODES") or 1)
        return num_nodes, int(os.environ["SLURM_NTASKS"]) // num_nodes
    return None


def _is_slurm_task() -> bool:
    """Lightning's rule: in an interactive allocation, it starts the processes itself."""
    return "SLURM_NTASKS" in os.environ and os.environ.get("SLURM_JOB_NAME") not in ("bash", "interactive")


def _number(variable: str) -> int:
    return int(os.environ.get(variable) or 0)
