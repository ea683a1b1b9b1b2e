"""This rank's place in the model-parallel layout, which decides what part of the weights it has."""

from collections.abc import Sequence

from megatron.core import parallel_state

_KINDS = ("tensor", "pipeline", "expert")


def model_parallel_place() -> list[int]:
    """Return this process's rank and the number of ranks, for tensor, pipeline and expert parallelism in turn."""
    return [
        parallel_state.get_tensor_model_parallel_rank(),
        parallel_state.get_tensor_model_parallel_world_size(),
        parallel_state.get_pipeline_model_parallel_rank(),
        parallel_state.get_pipeline_model_parallel_world_size(),
        parallel_state.get_expert_model_parallel_rank(),
        parallel_state.get_expert_model_parallel_world_size() or 1,
    ]


def has_whole_model(place: Sequence[int]) -> bool:
    return all(size == 1 for size in place[1::2])


def place_in_words(place: Sequence[int]) -> str:
    """Return a result of `model_parallel_place` as in "tensor-parallel rank 0 of 2"."""
    triples = zip(_KINDS, place[::2], place[1::2], strict=True)
    parts = [f"{kind}-parallel rank {rank} of {size}" for kind, rank, size in triples if size > 1]
    return " and ".join(parts) or "a rank that has the whole model"
