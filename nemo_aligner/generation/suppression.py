"""Keeps the tokens that a model's generation config suppresses from being sampled."""

import contextlib
from collections.abc import Callable, Iterator

import torch

from nemo_aligner.generation.sequence import Decoding


class Suppression:
    """Masks the logits of the S suppressed tokens of a `Decoding`, without making the host wait for the device."""

    def __init__(self, decoding: Decoding, device: torch.device):
        num_ids = min(decoding.num_tokens, decoding.num_logits or decoding.num_tokens)
        always = set(decoding.suppressed_ids)
        ids = sorted(token for token in {*always, *decoding.suppressed_first_ids} if 0 <= token < num_ids)
        self._ids_S = torch.tensor(ids, dtype=torch.int64, device=device)
        self._is_always_S = torch.tensor([token in always for token in ids], dtype=torch.bool, device=device)

    @contextlib.contextmanager
    def applied_to(self, logits_BV: torch.Tensor, count_generated: Callable[[], torch.Tensor]) -> Iterator[None]:
        """Set the logits of the tokens that the generation config suppresses to -inf within the block.

        The logits are changed in place, as a copy of them can take a gigabyte. They are restored afterwards, as the
        log-probabilities of the sampled tokens must equal those that training computes.

        Args:
            count_generated: returns each row's number of generated tokens, int64 [B]. A model without suppressed
                tokens does not pay for calling it.
        """
        if len(self._ids_S) == 0:
            yield
            return
        own_BS = logits_BV.index_select(1, self._ids_S)
        is_suppressed_BS = self._is_always_S | (count_generated()[:, None] == 0)
        logits_BV.index_copy_(1, self._ids_S, own_BS.masked_fill(is_suppressed_BS, -torch.inf))
        yield
        logits_BV.index_copy_(1, self._ids_S, own_BS)
