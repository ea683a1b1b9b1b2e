"""Splits a replica's share of a global batch into micro-batches, whatever its number of rows.

Shapes: B sequences, S their padded length.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from megatron.core import parallel_state
from megatron.core.num_microbatches_calculator import get_num_microbatches
from torch.nn.functional import pad

from nemo_aligner.common.tensors import round_up
from nemo_aligner.data.rollout import is_intact, sequence_weights
from nemo_aligner.distributed.agreement import check_same_within_replica
from nemo_aligner.distributed.collectives import of_all_replicas
from nemo_aligner.layers.packing import rows_of
from nemo_aligner.models.nlp.gpt import passes
from nemo_aligner.models.nlp.gpt.batch_checks import checked_rows


class BatchShare:
    """This replica's share of a global batch, as `get_loss_and_metrics` takes it. Collective over the replicas.

    All replicas run the same number of equally large micro-batches, which pipeline stages and collectives within a loss
    function require. Filler rows, whose mask is 0, make up for missing rows.

    Attributes:
        batch: the columns, with `response_tokens` and `mask` on the CPU.
        num_rows: B.
        width: S, rounded up as sequence parallelism needs.
        num_loss_tokens: the sum of all replicas' masks.
        num_microbatches: on each replica.
        num_with_rows: the micro-batches of all replicas that have more than filler rows; at least 1.
        is_weighted: whether any replica has `weights`.

    Raises:
        ValueError: as in `checked_rows`; for a negative mask, malformed weights, or weights together with a loss that
            is normalized per micro-batch; if the ranks of the replica have different batches.
    """

    def __init__(self, policy: passes.PipelineModel, batch: Mapping):
        if is_intact(batch):
            width = batch.width
        else:
            tokens, mask = checked_rows(batch, policy.tokenizer, passes.vocab_size(policy))
            batch, width = {**batch, "response_tokens": tokens, "mask": mask}, tokens.size(1)
        self.batch, self._rows, self._weights = batch, rows_of(batch), sequence_weights(batch)
        if not policy.learner.is_exclusive:
            check_same_within_replica((part for ids, mask in self._rows for part in (ids, mask != 0)), "batches")
        self.num_rows, self._size = len(self._rows), policy.cfg.micro_batch_size
        multiple = parallel_state.get_tensor_model_parallel_world_size() if policy.trains_with_sequence_parallel else 1
        self.width: int = round_up(max(2, width), multiple)
        self._is_per_micro_batch = passes.is_loss_per_micro_batch(policy)

        num_tokens = sum(mask.sum(dtype=torch.float64).item() for _, mask in self._rows)
        own = (-(-self.num_rows // self._size), num_tokens, self._weights is not None)
        counts, token_counts, are_weighted = zip(*of_all_replicas(own), strict=True)
        has_chunks = len(policy.get_model_module_list()) > 1  # virtual stages take one micro-batch per stage at a time
        stride = parallel_state.get_pipeline_model_parallel_world_size() if has_chunks else 1
        self.num_microbatches: int = round_up(max(1, *counts), stride)
        self.num_with_rows: int = max(1, sum(counts))
        self.num_loss_tokens: float = sum(token_counts)
        self.is_weighted = any(are_weighted)
        if self.is_weighted and self._is_per_micro_batch:
            raise ValueError("a batch with weights needs model.rs.loss_normalization=global_batch")

    @property
    def filler_factor(self) -> float:
        """The factor of a micro-batch's loss that keeps pure filler micro-batches out of Megatron's mean."""
        return self.num_microbatches * parallel_state.get_data_parallel_world_size() / self.num_with_rows

    @property
    def max_packs(self) -> int:
        """The number of packs that the rows may take. A configured pack size may need those of a full global batch."""
        return self.num_microbatches if self._is_per_micro_batch else max(self.num_microbatches, get_num_microbatches())

    def rows(self) -> passes.Rows:
        """Return a pair for each sequence, for sequence packing: its tokens, and its loss mask times its weight."""
        rows = self._rows
        if self._weights is not None:
            rows = [(tokens, mask * weight) for (tokens, mask), weight in zip(rows, self._weights, strict=True)]
        filler = torch.zeros(2, dtype=torch.int64), torch.zeros(1)
        return rows + [filler] * (self.num_microbatches * self._size - self.num_rows)

    def micro_batches(self) -> list[dict[str, Any]]:
        """Return the padded micro-batches; `get_actor_forward_output_and_loss_func` documents their keys."""
        columns, width = dict(self.batch), self.batch["response_tokens"].size(1)
        if self._weights is not None:
            columns["mask"] = columns["mask"] * self._weights[:, None]
            del columns["weights"]
        microbatches = []
        for start in range(0, self.num_microbatches * self._size, self._size):
            microbatch = {name: self._rows_from(start, column, width) for name, column in columns.items()}
            num_rows = min(self._size, max(0, self.num_rows - start))
            microbatch["response_tokens"] = _widened(microbatch["response_tokens"], self.width)
            microbatch["mask"] = _widened(microbatch["mask"], self.width - 1)
            microbatch["mask"][num_rows:] = 0
            scale, count = self.num_with_rows, self.num_loss_tokens
            if self._is_per_micro_batch:
                scale, count = 1, microbatch["mask"].sum().item()
            microbatches.append(microbatch | {"num_rows": num_rows, "loss_scale": scale, "num_loss_tokens": count or 1})
        return microbatches

    def _rows_from(self, start: int, column: Any, width: int) -> Any:
        """Return a micro-batch's part of a column. Fillers repeat the first row, so that any loss is defined on them.

        A value that has no entry per row is returned whole.
        """
        has_rows = isinstance(column, list | tuple) or (isinstance(column, torch.Tensor | np.ndarray) and column.ndim)
        if not has_rows or len(column) != self.num_rows:
            return column
        rows = [row if row < self.num_rows else 0 for row in range(start, start + self._size)]
        if not isinstance(column, torch.Tensor):
            return [column[row] for row in rows if self.num_rows]
        part = column[rows] if self.num_rows else column.new_zeros(self._size, *column.shape[1:])
        is_per_token = part.dim() == 2 and part.size(1) > 1 and part.size(1) in (width - 1, width)
        return pad(part, (0, self.width - width)) if is_per_token else part


def _widened(rows: torch.Tensor, width: int) -> torch.Tensor:
    return pad(rows, (0, width - rows.size(1)))
