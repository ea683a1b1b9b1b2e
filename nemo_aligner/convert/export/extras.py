"""Completes an export with the prompt in its chat template, the Modelfile and the model card."""

from pathlib import Path

from omegaconf import DictConfig

from nemo_aligner.chat.shared_prompt import SharedPrompt
from nemo_aligner.convert.export.model_card import training_facts, write_card
from nemo_aligner.convert.export.modelfile import write_modelfile
from nemo_aligner.convert.export.prompt import add_prompt, fitted_to
from nemo_aligner.convert.original_files import CONFIG
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer


def write_extras(folder: Path, trained: DictConfig, prompt: SharedPrompt | None, has_chat_template: bool) -> None:
    """Write the model card into an export that already has its configs and tokenizer.

    If `prompt` is given, also add it to the chat template and, except for adapters, write an Ollama Modelfile.

    Args:
        trained: the config of the exported archive, or that of the adapters which are merged into it.
        prompt: from `prompt_to_add`.

    Raises:
        ConfigError: if the chat template cannot add the prompt.
    """
    if prompt is not None:
        tokenizer = load_tokenizer(folder)
        add_prompt(folder, prompt := fitted_to(prompt, tokenizer), tokenizer)
        if (folder / CONFIG).exists():  # an adapter has none
            write_modelfile(folder, prompt, tokenizer, training_facts(trained).get("sampling", {}))
    write_card(folder, trained, prompt is not None and bool(prompt.parts()), has_chat_template)
