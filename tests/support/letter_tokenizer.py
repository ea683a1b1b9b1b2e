"""A tokenizer with one token for each letter."""


class LetterTokenizer:
    """One token per character: a is 1, b is 2, and so on."""

    eos_id = 0
    vocab_size = 27

    def text_to_ids(self, text):
        return [ord(character) - ord("a") + 1 for character in text]

    def ids_to_text(self, ids):
        return "".join(chr(ord("a") + id - 1) for id in ids)
