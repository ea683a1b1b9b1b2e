"""Linear attention with a decaying state: the gated delta rule (arXiv:2412.06464) and Mamba-2 (arXiv:2405.21060).

Each value head has a float32 state S [K, V]. A token with query q, key k, value v and log-decay g computes

    S <- exp(g) S
    S <- S + k u^T      where u = v for Mamba-2, and u = beta (v - S^T k) for the delta rule
    output = S^T q

The delta rule first normalizes q and k to length 1 and divides q by sqrt(K). The functions over sequences are
differentiable, and return the outputs [T, N, V] and the final states. The steps update B states in place.

Legend: T tokens, Q sequences, B sequences of a step, G groups with a query and a key of K channels, R value heads in a
group, N = G * R value heads of V channels, Z chunks of C tokens.
"""

import torch
from torch.nn import functional as F

from nemo_aligner.layers.dispatch import with_kernel
from nemo_aligner.layers.segments import CHUNK, Segments


@with_kernel
def delta_rule(
    query_TGK: torch.Tensor, key_TGK: torch.Tensor, value_TNV: torch.Tensor, log_decay_TN: torch.Tensor,
    beta_TN: torch.Tensor, state_QNKV: torch.Tensor, segments: Segments,
) -> tuple[torch.Tensor, torch.Tensor]:  # fmt: skip
    """Run the gated delta rule over sequences, and return the outputs [T, N, V] and the final states."""
    return _in_chunks(*_normalized(query_TGK, key_TGK), value_TNV, log_decay_TN, beta_TN, state_QNKV, segments)


@with_kernel
def state_space(
    query_TGK: torch.Tensor, key_TGK: torch.Tensor, value_TNV: torch.Tensor, log_decay_TN: torch.Tensor,
    state_QNKV: torch.Tensor, segments: Segments,
) -> tuple[torch.Tensor, torch.Tensor]:  # fmt: skip
    """Run Mamba-2's recurrence over sequences, and return the outputs [T, N, V] and the final states."""
    return _in_chunks(query_TGK, key_TGK, value_TNV, log_decay_TN, None, state_QNKV, segments)


@with_kernel
def delta_rule_step_(
    query_BGK: torch.Tensor, key_BGK: torch.Tensor, value_BNV: torch.Tensor, log_decay_BN: torch.Tensor,
    beta_BN: torch.Tensor, state_BNKV: torch.Tensor,
) -> torch.Tensor:  # fmt: skip
    """Advance each state by one token of the gated delta rule, in place, and return the outputs [B, N, V]."""
    query_BN1K, key_BN1K = (_per_head(x, state_BNKV) for x in _normalized(query_BGK, key_BGK))
    state_BNKV *= log_decay_BN.exp()[:, :, None, None]
    # one pass over the state for both; the output then gets this token's update separately
    read_BN1V, predicted_BN1V = (torch.cat([query_BN1K, key_BN1K], dim=2) @ state_BNKV).chunk(2, dim=2)
    update_BN1V = beta_BN[:, :, None, None] * (value_BNV[:, :, None] - predicted_BN1V)
    state_BNKV.addcmul_(key_BN1K.mT, update_BN1V)
    return torch.addcmul(read_BN1V, (query_BN1K * key_BN1K).sum(3, keepdim=True), update_BN1V).squeeze(2)


def state_space_step_(
    query_BGK: torch.Tensor, key_BGK: torch.Tensor, value_BNV: torch.Tensor, log_decay_BN: torch.Tensor,
    state_BNKV: torch.Tensor,
) -> torch.Tensor:  # fmt: skip
    """Advance each state by one token of Mamba-2's recurrence, in place, and return the outputs [B, N, V]."""
    state_BNKV *= log_decay_BN.exp()[:, :, None, None]
    state_BNKV.addcmul_(_per_head(key_BGK, state_BNKV).mT, value_BNV[:, :, None])
    return (_per_head(query_BGK, state_BNKV) @ state_BNKV).squeeze(2)


def _normalized(query: torch.Tensor, key: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    both = torch.stack([query, key]).float()
    query, key = (both * torch.rsqrt(both.square().sum(-1, keepdim=True) + 1e-6)).unbind()
    return query * query.size(-1) ** -0.5, key


def _per_head(x_BGK: torch.Tensor, state_BNKV: torch.Tensor) -> torch.Tensor:
    """Repeat each group's query or key for each of the group's value heads, as float32 [B, N, 1, K]."""
    heads_per_group = state_BNKV.size(1) // x_BGK.size(1)
    return x_BGK.float()[:, :, None].expand(-1, -1, heads_per_group, -1).flatten(1, 2)[:, :, None]


def _in_chunks(
    query_TGK: torch.Tensor, key_TGK: torch.Tensor, value_TNV: torch.Tensor, log_decay_TN: torch.Tensor,
    beta_TN: torch.Tensor | None, state_QNKV: torch.Tensor, segments: Segments,
) -> tuple[torch.Tensor, torch.Tensor]:  # fmt: skip
    """Compute linear attention chunk by chunk, and return the outputs [T, N, V] and the final states.

    It is the delta rule if `beta_TN` is given, and otherwise Mamba-2's recurrence. The matmuls within chunks run for
    all chunks at once. Only the state goes from chunk to chunk, for all sequences together.
    """
    chunks, num_groups = segments.chunks, key_TGK.size(1)

    def chunked(x: torch.Tensor) -> torch.Tensor:
        """Arrange tokens in chunks, as float32 [Z, G, 1 or R, C, channels]. Zero padding leaves the state unchanged."""
        padded = F.pad(x, (0, 0, 0, 0, 0, 1)).index_select(0, chunks.tokens).float()
        return padded.view(-1, CHUNK, num_groups, x.size(1) // num_groups, x.size(2)).permute(0, 2, 3, 1, 4)

    query, key, update = chunked(query_TGK), chunked(key_TGK), chunked(value_TNV)
    # decay from the chunk's start through each token, between two of its tokens, and from each token to its end
    log_through = chunked(log_decay_TN[:, :, None]).cumsum(dim=3)
    is_later_CC = torch.ones(CHUNK, CHUNK, dtype=torch.bool, device=key.device).triu(1)
    between = (log_through - log_through.mT).masked_fill(is_later_CC, -torch.inf).exp()
    through, to_end = log_through.exp(), (log_through[..., -1:, :] - log_through).exp()

    corrections = None
    if beta_TN is not None:
        # A token's update depends on the earlier ones of its chunk, and linearly on the state before the chunk.
        beta = chunked(beta_TN[:, :, None])
        known = torch.cat([update * beta, key * (beta * through)], dim=-1)
        solved = torch.linalg.solve_triangular(key @ key.mT * between * beta, known, upper=False, unitriangular=True)
        update, of_state = solved.split([update.size(-1), key.size(-1)], dim=-1)
        corrections = of_state.split(chunks.counts)

    state = state_QNKV.index_select(0, chunks.order_Q).unflatten(1, (num_groups, -1))
    before, updates, finished = [], [], []
    steps = zip(*(x.split(chunks.counts) for x in (update, (key * to_end).mT, through[..., -1:, :])), strict=True)
    for step, (of_step, keys_KC, decay) in enumerate(steps):
        if len(of_step) < len(state):
            state, ended = state.split([len(of_step), len(state) - len(of_step)])
            finished.append(ended)
        before.append(state)
        updates.append(of_step if corrections is None else of_step - corrections[step] @ state)
        state = torch.addcmul(keys_KC @ updates[-1], state, decay)

    output = (query * through) @ torch.cat(before) + (query @ key.mT * between) @ torch.cat(updates)
    output_TNV = output.permute(0, 3, 1, 2, 4).reshape(-1, *value_TNV.shape[1:]).index_select(0, chunks.places_T)
    return output_TNV, torch.cat([state, *reversed(finished)]).index_select(0, chunks.ranks_Q).flatten(1, 2)
