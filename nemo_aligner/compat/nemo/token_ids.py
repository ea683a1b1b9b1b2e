"""Encoding and decoding with NeMo 2.0.0's wrapper of a Hugging Face tokenizer.

The wrapper splits text into tokens and looks up the id of each. For special tokens that strip adjacent blanks
(`lstrip`, `rstrip`), as those of Phi-3 do, a fast tokenizer (4.49 at least) returns the token with these blanks, which
is not in the vocabulary: its id becomes the unknown token's, or None if there is none, and `ids_to_text` fails.

In decoding, it requests the list of special tokens, which transformers rebuilds each time, once per token of a text:
four fifths of the time to decode a response, during which the interpreter does nothing else.

Removal: with a NeMo whose wrapper requests ids directly, and special tokens once.
"""


def apply() -> None:
    from nemo.collections.common.tokenizers.huggingface.auto_tokenizer import AutoTokenizer

    AutoTokenizer.text_to_ids = _text_to_ids
    AutoTokenizer.ids_to_text = _ids_to_text


def _text_to_ids(self, text: str) -> list[int]:
    # `verbose` warns that a long text will fail in the model, but our callers check lengths themselves.
    return self.tokenizer.encode(text, add_special_tokens=False, verbose=False)


def _ids_to_text(self, ids: list[int]) -> str:
    special, known = set(self.tokenizer.all_special_tokens), vars(self).setdefault("_tokens_by_id", {})
    ids = list(map(int, ids))
    if new := list({*ids}.difference(known)):  # transformers looks tokens up one by one, in Python
        known.update((id_, token) for id_, token in zip(new, self.ids_to_tokens(new), strict=True) if token is not None)
    return self.tokens_to_text([token for token in map(known.get, ids) if token not in special])
