"""Loads a model of transformers with dequantized weights, and puts a PEFT adapter on it."""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import transformers

from nemo_aligner.hf_weights.adapter_files import NEEDS_PEFT
from nemo_aligner.hf_weights.dequantized import open_weights
from nemo_aligner.hf_weights.quantization import CONFIG_KEYS, quantization_of


class Refused(ValueError):
    """A model that transformers or PEFT would load, but not as it was trained. The message follows its name."""


@contextlib.contextmanager
def quiet_transformers() -> Iterator[None]:
    """Context manager without progress bars and load reports; the caller checks what these would say."""
    verbosity = transformers.logging.get_verbosity()
    transformers.logging.disable_progress_bar()
    transformers.logging.set_verbosity_error()
    try:
        yield
    finally:
        transformers.logging.set_verbosity(verbosity)


def load_model(auto_class: Any, source: str, config: Any, dtype: torch.dtype | str, **options: Any) -> tuple[Any, dict]:
    """The model on the CPU, and the `loading_info` of transformers. Runs no code from the model's files.

    Args:
        auto_class: such as `AutoModelForCausalLM`.
        source: a folder, or a name on the Hugging Face hub.
        dtype: or "auto" for that of the weights.
        options: of `from_pretrained`.
    """
    options |= {"config": config, "dtype": dtype, "output_loading_info": True}
    if quantization_of(raw := config.to_dict()) is None:
        return auto_class.from_pretrained(source, trust_remote_code=False, **options)
    patterns = ["model*.safetensors", "model.safetensors.index.json"]
    files = open_weights(folder_of(source, options.pop("revision", None), patterns), raw)
    weights = {name: files.read(name).to(x.dtype if dtype == "auto" else dtype) for name, x in files.tensors.items()}
    for section in (config, config.get_text_config()):
        for key in CONFIG_KEYS:
            vars(section).pop(key, None)
    model_class = auto_class._model_mapping[type(config)]
    if model_class.config_class is not type(config):  # the language model alone, as the automatic class would load it
        options["config"] = config.get_text_config()
    return model_class.from_pretrained(None, state_dict=weights, **options)


def folder_of(source: str, revision: str | None, patterns: list[str]) -> Path:
    """A local folder as it is, or the cache's folder with a Hub model's matching files. Raises the Hub's errors."""
    from huggingface_hub import snapshot_download

    return Path(
        source if Path(source).is_dir() else snapshot_download(source, revision=revision, allow_patterns=patterns)
    )


def read_adapter(source: str) -> tuple[Any, dict[str, torch.Tensor]]:
    """The config and the weights of the PEFT adapter in a folder or on the Hugging Face hub.

    Raises:
        Refused: without the package peft, or if PEFT would import a module that the config names.
    """
    try:
        import peft
    except ImportError:
        raise Refused(NEEDS_PEFT) from None
    config = peft.PeftConfig.from_pretrained(source)
    if getattr(config, "megatron_config", None):
        raise Refused("has a megatron_config, with which PEFT imports a module that the adapter names; remove that key")
    return config, peft.load_peft_weights(source, device="cpu")


def with_adapter(model: Any, config: Any, weights: dict[str, torch.Tensor], vocab_size: int = 0) -> Any:
    """PEFT's wrapper of the model, with all of the adapter's weights.

    Args:
        vocab_size: embeddings are added up to this number, unless the adapter has its own.

    Raises:
        Refused: if the adapter lacks a weight that its config implies, or has one that the model has no place for.
    """
    import peft

    embeddings = model.get_input_embeddings()
    name = next(name for name, module in model.named_modules() if module is embeddings)
    own = re.compile(rf"\.{re.escape(name)}\.(token_adapter\.)?(base_layer\.)?weight$")
    stored = [len(tensor) for key, tensor in weights.items() if own.search(key)]
    if (size := max(stored, default=max(vocab_size, embeddings.num_embeddings))) != embeddings.num_embeddings:
        model.resize_token_embeddings(size, mean_resizing=False)  # for added tokens
    adapted = peft.get_peft_model(model, config)
    report = peft.set_peft_model_state_dict(adapted, dict(weights))
    # PEFT's files name a parameter without its adapter. They leave out constants, and may repeat a saved module.
    saved = peft.get_peft_model_state_dict(adapted, save_embedding_layers=False)
    for missing in sorted(saved.keys() & {_as_saved(name) for name in report.missing_keys if ".default" in name}):
        raise Refused(f"has no fitting weights for {missing}, which would be random")
    for unused in sorted({*map(_as_saved, report.unexpected_keys)} - {*map(_as_saved, adapted.state_dict())}):
        raise Refused(f"has weights that its base model has no place for, such as {unused}")
    return adapted


def _as_saved(name: str) -> str:
    return name.replace(".default", "")


def classifier_pad_id(tokenizer: Any) -> int | None:
    """The `pad_token_id` that TRL's trainers give a reward model's config. An adapter does not store it."""
    return tokenizer.eos_token_id if tokenizer.pad_token_id is None else tokenizer.pad_token_id
