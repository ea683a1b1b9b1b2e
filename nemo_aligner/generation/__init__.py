"""The inference engine: turns prompts into responses with continuous batching and a paged KV cache."""
