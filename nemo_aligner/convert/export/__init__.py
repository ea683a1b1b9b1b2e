"""Writes a `.nemo` archive as a Hugging Face folder or a PEFT adapter, with its model card and Modelfile.

An export is first built from the archive's config and tokenizer; `config` and `tokenizer` then put back the original's
files where these mean the same.

Without a carried prompt, `--chat-template` or `--end`, the original's files are unchanged, except as follows:

- The generation config also ends at the tokenizer's EOS token.
- config.json loses the keys for custom code, quantization and multi-token prediction, and describes only the language
  model. If transformers 5 wrote it, the keys that transformers 4 needs are added.
- The tokenizer's class or tokenizer.json is corrected if transformers would otherwise give other token ids than in
  training, as version 5 does for SmolLM2.
- Files that would override the chat template of training are left out: other templates, tekken.json and
  tokenizer.model.v*. A text-only export also loses the key `processor_class`.
- A tokenizer without a pad token gets one, and pads on the left. A reward model's tokenizer pads on the right.

For a GGUF source, and for an archive that lacks the original's files, all these files are rebuilt.
"""
