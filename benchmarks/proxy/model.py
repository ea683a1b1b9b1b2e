"""A two-layer GPT with a KV cache. It is independent of the library, and has little overhead per step."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.proxy.task import END, MAX_RESPONSE, PROMPT_LENGTH, VOCABULARY

WIDTH, NUM_HEADS, NUM_LAYERS, CONTEXT = 64, 2, 2, PROMPT_LENGTH + MAX_RESPONSE
_TEMPERATURE, _TOP_K = 3.0, 16  # of a retry


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.qkv = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.out = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.ReLU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, hidden: Tensor, cache: Tensor | None, start: int) -> Tensor:
        heads = self.qkv(hidden).unflatten(2, (3, NUM_HEADS, -1)).permute(2, 0, 3, 1, 4)
        keys_and_values, end = heads[1:], start + hidden.shape[1]
        if cache is not None:
            cache[..., start:end, :] = keys_and_values
            keys_and_values = cache[..., :end, :]
        attended = F.scaled_dot_product_attention(heads[0], *keys_and_values.unbind(), is_causal=start == 0)
        hidden = hidden + self.out(attended.transpose(1, 2).flatten(2))
        return hidden + self.mlp(hidden)


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(VOCABULARY, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.layers = nn.ModuleList(Layer() for _ in range(NUM_LAYERS))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY))

    def forward(self, tokens: Tensor, caches: Tensor | None = None, start: int = 0) -> Tensor:
        """Logits [rows, length, VOCABULARY]. With `start` > 0, `tokens` is one position that follows the cache."""
        hidden = self.tokens(tokens) + self.positions.weight[start : start + tokens.shape[1]]
        for number, layer in enumerate(self.layers):
            hidden = layer(hidden, None if caches is None else caches[number], start)
        return self.head(hidden)

    def logprobs(self, prompts: Tensor, responses: Tensor) -> Tensor:
        """float32 [rows, MAX_RESPONSE], padding included."""
        logits = self(torch.cat([prompts, responses[:, :-1]], 1))[:, PROMPT_LENGTH - 1 :]
        return -F.cross_entropy(logits.flatten(0, 1), responses.flatten(), reduction="none").view_as(responses)

    @torch.no_grad()
    def sample(self, prompts: Tensor, generator: torch.Generator | None, explores: Tensor | None = None) -> Tensor:
        """Responses [rows, MAX_RESPONSE], padded with END: at temperature 1, or greedy without a generator.

        Args:
            explores: bool [rows]; these sample as the library's retry of a prompt that repeats itself.
        """
        caches = torch.empty(NUM_LAYERS, 2, len(prompts), NUM_HEADS, CONTEXT, WIDTH // NUM_HEADS)
        tokens, start, has_ended, columns = prompts, 0, torch.zeros(len(prompts), 1, dtype=torch.bool), []
        for _ in range(MAX_RESPONSE):
            logits, start = self(tokens, caches, start)[:, -1], start + tokens.shape[1]
            if explores is not None:
                is_unlikely = logits < logits.topk(_TOP_K).values[:, -1:]
                hot = logits.masked_fill(is_unlikely, -torch.inf) / _TEMPERATURE
                logits = torch.where(explores[:, None], hot, logits)
            if generator is None:
                tokens = logits.argmax(1, keepdim=True)
            else:
                draws = torch.rand(len(prompts), 1, generator=generator)
                tokens = torch.searchsorted(logits.softmax(1).cumsum(1), draws).clamp(max=END)
            columns.append(tokens.masked_fill_(has_ended, END))
            has_ended |= tokens == END
        return torch.cat(columns, 1)
