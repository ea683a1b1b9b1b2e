"""What torchrun, srun or Lightning tell a process about its job. Works before torch is imported."""

import os

from nemo_aligner.errors import ConfigError


def is_first_process() -> bool:
    """Whether this process has global rank 0, or no launcher has started it."""
    if "RANK" in os.environ:
        return _number("RANK") == 0
    return not any(map(_number, ("LOCAL_RANK", "NODE_RANK", "GROUP_RANK", "SLURM_PROCID", "OMPI_COMM_WORLD_RANK")))


def started_layout() -> tuple[int, int] | None:
    """Nodes, and processes per node, that torchrun or srun has started; None if neither has.

    Raises:
        ConfigError: if SLURM was not told the number of tasks per node.
    """
    if "LOCAL_WORLD_SIZE" in os.environ:
        per_node = int(os.environ["LOCAL_WORLD_SIZE"])
        return int(os.environ["WORLD_SIZE"]) // per_node, per_node
    if _is_slurm_task():
        num_nodes, num_tasks = _number("SLURM_NNODES") or 1, _number("SLURM_NTASKS")
        if num_tasks > 1 and "SLURM_NTASKS_PER_NODE" not in os.environ:
            raise ConfigError(f"SLURM's --ntasks={num_tasks} is not supported by Lightning; use --ntasks-per-node")
        return num_nodes, num_tasks // num_nodes
    return None


def ignore_slurm_without_tasks() -> None:
    """In a batch script without srun, or as a single task, let Lightning start a process for each GPU."""
    is_in_step = "SLURM_STEP_ID" in os.environ or "SLURM_STEPID" in os.environ
    if _is_slurm_task() and (_number("SLURM_NTASKS") == 1 or not is_in_step):
        os.environ["SLURM_JOB_NAME"] = "bash"  # Lightning's documented switch


def _is_slurm_task() -> bool:
    """Lightning's rule: in an interactive allocation, it starts the processes itself."""
    return "SLURM_NTASKS" in os.environ and os.environ.get("SLURM_JOB_NAME") not in ("bash", "interactive")


def _number(variable: str) -> int:
    return int(os.environ.get(variable) or 0)
