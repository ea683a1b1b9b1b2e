"""A model's config in NeMo's terms, read without its weights."""

from pathlib import Path

from omegaconf import DictConfig, OmegaConf

from nemo_aligner.convert.hf_source import source_config
from nemo_aligner.convert.hf_to_nemo import padded_vocab_size
from nemo_aligner.convert.hub import local_model
from nemo_aligner.errors import ConfigError
from nemo_aligner.loading.pretrained import is_archive, is_run
from nemo_aligner.loading.trained import beginning_of, model_of_run
from nemo_aligner.models.nlp.gpt.lora_settings import check_whole_model
from nemo_aligner.models.restore import load_checkpoint_model_config


def config_and_tokenizer(model: str) -> Path:
    """Where they are, without downloading weights. A run or a checkpoint has them in the model that it started from."""
    path = local_model(model, needs_weights=False)
    path = model_of_run(path, quiet=True) if is_run(path) else path
    if (path / "common.pt").exists():
        return beginning_of(path)
    if is_archive(path):
        check_whole_model(path)
    return path


def stored_config(model: Path) -> DictConfig:
    """The config of a `.nemo` archive, a Hugging Face folder or a GGUF file.

    Raises:
        ConfigError: if it cannot be read, or the architecture is not supported.
    """
    if is_archive(model):
        return load_checkpoint_model_config(str(model))
    try:
        source = source_config(model)
    except ValueError as error:
        raise ConfigError(str(error)) from error
    settings = source.settings()
    num_rows = padded_vocab_size(source.hf.vocab_size, settings["num_query_groups"])
    more = {"override_vocab_size": num_rows, "encoder_seq_length": source.hf.max_position_embeddings}
    return OmegaConf.create({**settings, **more})
