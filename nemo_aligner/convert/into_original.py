"""Exports a trained model as a copy of the Hugging Face folder that it came from, with only the weights replaced."""

import shutil
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import torch

from nemo_aligner.checkpoint.archive import opened
from nemo_aligner.convert.hf_source import HFFolder, open_source
from nemo_aligner.convert.name_map import EMBEDDING, hf_names
from nemo_aligner.convert.nemo_to_hf import check_is_new, differing_settings, family_of, hf_tensors
from nemo_aligner.convert.output_folder import appearing_at
from nemo_aligner.convert.safetensors_files import write_sharded
from nemo_aligner.convert.stop_strings import add_stop_strings
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.nlp.gpt.lora_settings import stored_lora_config

_HEAD = "lm_head.weight"
# Any other copy of the weights would be outdated, and some programs would prefer it.
_WEIGHTS = (".safetensors", ".bin", ".pt", ".pth", ".gguf", ".h5", ".msgpack", ".onnx", ".ot", ".tflite", ".index.json")


def export_into_original(
    archive_path: str | Path,
    output_path: str | Path,
    original: Path,
    lora_path: str | Path | None = None,
    all_stop_strings: bool = False,
) -> None:
    """Write the `original` folder with the archive's language model in place of its own.

    Config, tokenizer and processor files are copied. Tensors keep their names and dtypes; those that training does not
    know, such as a vision encoder, keep their values. The folder appears at `output_path` once it is complete.

    Args:
        lora_path: an archive of adapters to merge.
        all_stop_strings: see `add_stop_strings`.

    Raises:
        ConfigError: if the original is another model or is quantized, or as `nemo_to_hf.export`.
    """
    output_path = Path(output_path)
    check_is_new(output_path)
    try:
        source = open_source(original, warns=False)
    except ValueError as error:
        raise ConfigError(f"--original: {error}") from None
    if not isinstance(source, HFFolder) or source.is_quantized:
        raise ConfigError(f"--original: {original} is quantized or a GGUF file; export without --original")
    with (
        opened(archive_path, key="--input") as archive,
        appearing_at(output_path) as folder,
    ):
        cfg = archive.config()
        family = family_of(cfg, Path(archive_path))
        for key, value, other in differing_settings(cfg, source.config.settings_of_export()):
            raise ConfigError(f"--original: {original} is another model: its {key} is {other!r}, not {value!r}")
        for path in original.iterdir():
            if path.is_file() and not path.name.endswith(_WEIGHTS):
                shutil.copyfile(path, folder / path.name)
        if (templates := original / "additional_chat_templates").is_dir():
            shutil.copytree(templates, folder / templates.name)
        of_run = cfg if lora_path is None else stored_lora_config(str(lora_path), "--lora")
        add_stop_strings(folder, of_run, source.tokenizer(), all_stop_strings)
        stored = source.stored_tensors()
        shapes, dtypes = ({name: getattr(each, part) for name, each in stored.items()} for part in ("shape", "dtype"))
        trained = hf_tensors(archive, family, source.config.hf.vocab_size, lora_path)
        write_sharded(folder, shapes, dtypes, _replaced(source, stored, _with_tied_head(source, trained)))


def _with_tied_head(
    source: HFFolder, tensors: Iterable[tuple[str, torch.Tensor]]
) -> Iterator[tuple[str, torch.Tensor]]:
    """Some folders store the embeddings a second time, as the head."""
    (embedding,) = hf_names(EMBEDDING, source.config.family.tensors)
    has_copy = source.config.hf.tie_word_embeddings and source.place_of(_HEAD) is not None
    for name, tensor in tensors:
        yield name, tensor
        if has_copy and name == embedding:
            yield _HEAD, tensor


def _replaced(
    source: HFFolder, stored: dict[str, torch.Tensor], trained: Iterable[tuple[str, torch.Tensor]]
) -> Iterator[tuple[str, torch.Tensor]]:
    """All tensors by their stored names. One that holds all experts of a layer is put together from its parts."""
    untouched, unfinished, num_filled = dict.fromkeys(stored), {}, Counter[str]()
    for name, tensor in trained:
        if (place := source.place_of(name)) is None:
            raise ConfigError(f"--original: {source.path} is another model: it has no tensor {name}")
        key, index = place
        untouched.pop(key, None)
        if not index:
            yield key, tensor
            continue
        if key not in unfinished:
            unfinished[key] = torch.empty_like(stored[key], device="cpu")
        unfinished[key][index] = tensor
        num_filled[key] += tensor.numel()
        if num_filled[key] == stored[key].numel():
            yield key, unfinished.pop(key)
    for key in untouched:
        yield key, source.read_stored(key)
