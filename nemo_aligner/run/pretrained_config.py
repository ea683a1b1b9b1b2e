"""A model's config in NeMo's terms, read without its weights."""

from pathlib import Path

from omegaconf import DictConfig, OmegaConf

from nemo_aligner.convert.hf_source import source_config
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.restore import load_checkpoint_model_config
from nemo_aligner.run.pretrained import is_archive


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
    more = {"override_vocab_size": source.hf.vocab_size, "encoder_seq_length": source.hf.max_position_embeddings}
    return OmegaConf.create({**source.settings(), **more})
