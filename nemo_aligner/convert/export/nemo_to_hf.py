"""Exports `.nemo` archives of the supported families to Hugging Face folders, reward models included."""

import functools
import json
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import torch
from omegaconf import DictConfig, OmegaConf
from transformers import (
    CONFIG_MAPPING,
    AutoModelForCausalLM,
    AutoModelForSequenceClassification,
    PretrainedConfig,
    PreTrainedTokenizerFast,
)

from nemo_aligner.checkpoint.archive import ORIGINAL_FILES, Checkpoint
from nemo_aligner.checkpoint.in_place import opened_in_place
from nemo_aligner.checkpoint.stored_tensors import StoredTensors
from nemo_aligner.common.log import log
from nemo_aligner.common.precision import Rounding, chosen_rounding, is_bf16
from nemo_aligner.common.rounding import rounded
from nemo_aligner.compat.transformers.configs import build_config
from nemo_aligner.convert.config_values import GLOBAL_HEAD_KEYS, ROPE_KEYS, flat_values
from nemo_aligner.convert.export.config import restore_config, write_generation_config
from nemo_aligner.convert.export.extras import write_extras
from nemo_aligner.convert.export.merge_lora import lora_updates
from nemo_aligner.convert.export.options import PromptParts
from nemo_aligner.convert.export.safetensors_files import write_sharded
from nemo_aligner.convert.export.stop_strings import add_stop_strings
from nemo_aligner.convert.export.tokenizer import restore_tokenizer, save_tokenizer
from nemo_aligner.convert.families import COMMON, FAMILIES, KEPT, Family
from nemo_aligner.convert.fused_experts import joined, unfused, with_published_root
from nemo_aligner.convert.hf_source import folder_tokenizer
from nemo_aligner.convert.hf_to_nemo import NEW_EMBEDDING, PRECISIONS, check_tokenizer
from nemo_aligner.convert.name_map import has_rows_of_tokens, turned
from nemo_aligner.convert.original_files import CONFIG, OriginalFiles, write_files
from nemo_aligner.convert.output_folder import appearing_at
from nemo_aligner.convert.tensor_map import TensorMap
from nemo_aligner.errors import ConfigError
from nemo_aligner.layers.config import ADDED_SETTINGS
from nemo_aligner.models.nlp.gpt.hf_tokenizer import FILES, MEMBER, fix_tokenizer_files, pack_tokenizer
from nemo_aligner.models.nlp.gpt.lora_base import check_same_base, sample_of_archive
from nemo_aligner.models.nlp.gpt.lora_settings import check_same_model, stored_lora_config

# Settings of a reward model's head that a Hugging Face head lacks, and their values without effect.
_PLAIN_HEAD = {"output_sequence": False, "use_avg_pool": False, "reward_standardization.enable": False}
_EXPERTS = ".experts.experts."


class Cast(NamedTuple):
    """How an export's weights get their dtypes. `dtype_of` takes a tensor's name, as in `hf_names`."""

    dtype_of: Callable[[str], torch.dtype]
    rounding: Rounding


def export(
    archive_path: str | Path,
    output_path: str | Path,
    precision: str | None = None,
    lora_path: str | Path | None = None,
    tokenizer_path: str | Path | None = None,
    all_stop_strings: bool = False,
    rounding: Rounding | None = None,
    prompt_parts: PromptParts = "flags",
    keeps_published_dtype: bool = False,
) -> None:
    """Write the model in a `.nemo` archive, or the folder it was extracted to, as a Hugging Face folder.

    The folder appears at `output_path` once it is complete. `precision` ("32" or "bf16") is the dtype of the written
    weights, by default the one in which the original was published.
    Any parallel layout of the training is supported. Memory holds one group of tensors at a time.
    The other files are the original model's, as far as the archive has them; see this package's docstring.
    With `lora_path`, an archive of LoRA adapters trained on this model, the adapters are merged into it.
    `tokenizer_path` is a folder whose tokenizer takes the place of the archive's, which may have only its name.
    For `all_stop_strings`, see `add_stop_strings`. `rounding` applies to float32 and merged weights in a bf16 export;
    see `export_rounding`. For `prompt_parts`, see `prompt_to_add`. With `keeps_published_dtype`, the config names the
    original's dtype whatever the weights have, for a folder that is only converted back.

    Raises:
        ConfigError: the input is not a complete archive of a supported model with its tokenizer, the adapters do not
            belong to this model, the prompt cannot be added, or the output exists.
    """
    archive_path, output_path = Path(archive_path), Path(output_path)
    check_is_new(output_path)
    with (
        opened_in_place(archive_path, key="--input") as archive,
        appearing_at(output_path) as folder,
    ):
        cfg = archive.config()
        family = family_of(cfg, archive_path)
        trained = cfg if lora_path is None else stored_lora_config(lora_path, "--lora")
        if tokenizer_path is None:
            tokenizer = _copy_tokenizer(archive.folder, cfg.tokenizer, folder, archive_path)
        else:
            tokenizer = _write_tokenizer(Path(tokenizer_path), cfg, folder)
        config = hf_config(cfg, family, tokenizer)
        original = _original_files(archive, cfg, tokenizer_path)
        published = _published_dtype(original, cfg)
        dtype = published if precision is None else PRECISIONS[precision]
        config.dtype = published if keeps_published_dtype else dtype
        generation_config = OmegaConf.to_container(cfg.get("hf_generation_config") or OmegaConf.create())
        padding = {}
        if tokenizer.pad_token is None:
            tokenizer.pad_token = _choose_pad_token(tokenizer, config, generation_config)
            # A response continues the right end of its row, but a classifier counts positions from the left end.
            side = "right" if _is_reward_model(cfg) else "left"
            tokenizer.padding_side = tokenizer.init_kwargs["padding_side"] = side
            padding = {"pad_token": tokenizer.pad_token, "padding_side": side}
        try:
            save_tokenizer(folder, tokenizer)
        except ValueError as error:  # the name of a chat template is a path
            raise ConfigError(f"{archive_path}: {error}; give another --tokenizer") from error
        _write_config(config, family, folder)
        write_files(folder, {name: content for name, content in original.of_model.items() if name != CONFIG})
        restore_config(folder, original.of_model)
        restore_tokenizer(folder, original.of_tokenizer, tokenizer, padding)
        if generation_config or not _is_reward_model(cfg):
            write_generation_config(folder, generation_config, original.of_model)
        if not _is_reward_model(cfg):
            add_stop_strings(folder, trained, tokenizer, all_stop_strings)
        write_extras(folder, trained, prompt_parts, bool(tokenizer.chat_template))
        config.dtype = dtype
        cast = Cast(functools.partial(_dtype_of, config), export_rounding(cfg, lora_path, rounding))
        _write_weights(folder, config, family, hf_tensors(archive, family, config.vocab_size, lora_path, cast))


def _published_dtype(original: OriginalFiles, cfg: DictConfig) -> torch.dtype:
    """Return the dtype in the original's config.json, to which servers cast a model; without one, the archive's."""
    stored = json.loads(original.of_model.get(CONFIG, b"{}"))
    sections = (stored, stored.get("text_config") or {})
    names = [section.get(key) for section in sections for key in ("dtype", "torch_dtype")]
    of_archive = "bfloat16" if is_bf16(cfg.get("precision")) else "float32"
    return getattr(torch, next((name for name in names if name in ("bfloat16", "float16", "float32")), of_archive))


def _original_files(archive: Checkpoint, cfg: DictConfig, tokenizer_path: str | Path | None) -> OriginalFiles:
    """Archives from before 0.8.0, and those of NeMo, have none."""
    names = {key: str((cfg.tokenizer.get("files") or {}).get(key)) for key in (ORIGINAL_FILES, *FILES)}
    original = OriginalFiles()
    if all(name.startswith(MEMBER) for name in names.values()):
        packed, *of_tokenizer = (archive.folder / name.removeprefix(MEMBER) for name in names.values())
        original = OriginalFiles.unpack(packed, of_tokenizer, archive.where)
    if tokenizer_path is None:
        return original
    given = OriginalFiles.in_folders(None, Path(tokenizer_path)).without_preamble()
    return replace(original, of_tokenizer=given.of_tokenizer)


def mention_omitted(cfg: DictConfig) -> None:
    """After a plain `export`, given the config of the model or of the one that its run started from."""
    if count := OmegaConf.select(cfg, "hf_original.num_left_out"):
        log.warning(
            f"the export is a text-only model: it lacks {count} tensors of the original, for images or multi-token "
            "prediction. For a complete copy, give `megatron-rs convert` the model that training started from as "
            "--original"
        )
    if family_of(cfg, Path()).model_type == "gemma4_unified_text":
        log.warning("llama.cpp and vLLM cannot load a text-only Gemma 4 12B; for them, export with --original MODEL")


def hf_tensors(
    archive: Any, family: Family, vocab_size: int, lora_path: str | Path | None, cast: Cast | None = None
) -> Iterator[tuple[str, torch.Tensor]]:
    """The tensors of an `opened` archive by their names in `hf_names`, with the adapters at `lora_path` merged.

    Without a `cast`, they have their stored dtypes, or float32 if they are merged.

    Raises:
        ConfigError: if the adapters do not belong to this model.
    """
    cfg, updates = archive.config(), {}
    stored = StoredTensors(archive.folder, cfg.num_layers, archive.where)
    if lora_path is not None:
        trained, where = stored_lora_config(lora_path, key="--lora"), f"--lora: {lora_path}"
        check_same_model(trained, cfg, where)
        _check_changed_base(trained, cfg, where)
        check_same_base(trained, cfg, sample_of_archive(stored, cfg.num_layers), where)
        updates = lora_updates(lora_path, key="--lora")
    return _tensors(stored, cfg, vocab_size, family, updates, cast)


def merged_from(cfg: DictConfig) -> str | None:
    """In words, the PEFT adapter and the base that an archive's model was merged from; None if it was not."""
    parts = OmegaConf.select(cfg, "hf_original.merged_from")
    return None if parts is None else f"{parts.adapter} merged into {parts.base}"


def export_rounding(cfg: DictConfig, lora_path: str | Path | None, given: Rounding | None) -> Rounding:
    """Return the rounding mode for an export.

    Uses `given` if it is set. The default is stochastic for trained or merged weights, and nearest otherwise.
    A model that was only dequantized is always rounded to nearest, unless `lora_path` is given.
    """
    has_updates = "rs" in cfg or lora_path is not None or bool(merged_from(cfg))
    return chosen_rounding(given, has_updates=has_updates, cfg=cfg if lora_path is None else None)


def _check_changed_base(of_adapters: DictConfig, cfg: DictConfig, where: str) -> None:
    """Adapters that were trained on a merged model also fit its unmerged base, but give a model that nobody trained.

    The same holds for a model with and without another chat template.
    """
    if OmegaConf.select(of_adapters, NEW_EMBEDDING) and not OmegaConf.select(cfg, NEW_EMBEDDING):
        raise ConfigError(
            f"{where} was trained on a model that --chat-template gave a new embedding; give the run's folder, or the "
            "original Hugging Face model with that flag"
        )
    if has_other_template(of_adapters) and not has_other_template(cfg):
        raise ConfigError(f"{where} was trained with --chat-template; give that flag here too, or the run's folder")
    if (needed := merged_from(of_adapters)) is None or needed == merged_from(cfg):
        return
    problem = f"{where} was trained on {needed}"
    if OmegaConf.select(cfg, "hf_base_model.name") == of_adapters.hf_original.merged_from.base:
        raise ConfigError(
            f"{problem}, not on that base model alone; give the adapter as the model, or the run's folder"
        )
    log.warning(f"{problem}; the result is the trained model only if the model that you gave is that merged one")


def differing_settings(cfg: DictConfig, other: Mapping) -> list[tuple[str, object, object]]:
    """Key, value in an archive's config, and value in `other`, which is from `Family.settings`."""
    found = {**ADDED_SETTINGS, **other}
    return [(key, value, found.get(key)) for key, value in _settings(cfg).items() if found.get(key) != value]


def check_is_new(output_path: Path) -> None:
    """Refuse to write to a folder that has content.

    Raises:
        ConfigError: naming it.
    """
    if output_path.exists() and not (output_path.is_dir() and next(output_path.iterdir(), None) is None):
        raise ConfigError(f"--output: {output_path} exists already; give a new folder")


def family_of(cfg: DictConfig, path: Path) -> Family:
    """The family that can represent the whole model that an archive's config describes.

    Raises:
        ConfigError: naming the key of the model's config and its value, if there is none.
    """
    scheme = OmegaConf.select(cfg, "peft.peft_scheme") or "none"
    if scheme != "none":
        raise ConfigError(
            f"{path}: model.peft.peft_scheme is {scheme!r}: it holds adapters alone; give it as --lora, and the model "
            "they were trained on as the model to convert"
        )
    for key, value, same in (("name", "", "te_gpt"), ("mcore_customization_config", {}, {})):
        if cfg.get(key, value) not in (value, same):
            raise ConfigError(f"{path}: model.{key} is {cfg.get(key)!r}: a Hugging Face model needs {value!r}")
    for key, value in _PLAIN_HEAD.items():
        if _is_reward_model(cfg) and (OmegaConf.select(cfg, key) or value) != value:
            raise ConfigError(f"{path}: model.{key}: a Hugging Face model's head has no such thing")
    return matching_family(cfg, path)


def matching_family(cfg: DictConfig, path: Path) -> Family:
    """The family of the model that an archive's config describes, be it whole or adapters. Raises as `family_of`."""
    settings, kept = _settings(cfg), OmegaConf.to_container(cfg.get("hf_config") or OmegaConf.create())
    known_as = kept.get("model_type")  # missing in archives of older converters, and of NeMo's
    candidates = [each for each in FAMILIES.values() if not each.has_rope_by_layer_type]
    candidates = [FAMILIES[known_as]] if known_as in FAMILIES else candidates
    closest = None
    for family in candidates:
        try:
            differing = differing_settings(cfg, family.settings(flat_values(_completed(family, settings, kept))))
        except Exception:  # transformers' config classes raise anything for the settings of another architecture
            if len(candidates) == 1:
                raise
            continue
        if not differing:
            return family
        if closest is None or len(differing) < len(closest[1]):
            closest = family, differing
    if closest is None:
        raise ConfigError(f"{path}: the model fits no Hugging Face family that can be exported")
    family, ((key, value, needed), *_) = closest
    raise ConfigError(f"{path}: model.{key} is {value!r}: a {family.model_type} model needs {needed!r}")


def _is_reward_model(cfg: DictConfig) -> bool:
    return cfg.get("reward_model_type") is not None


def _settings(cfg: DictConfig) -> dict:
    """The keys that `Family.settings` gives, with NeMo's defaults for missing ones."""
    num_heads, has_biases, activation = cfg.num_attention_heads, cfg.get("bias", True), cfg.get("activation", "gelu")
    has_own_head = _is_reward_model(cfg) or not cfg.get("share_embeddings_and_output_weights", True)
    attention_bias, mlp_bias = (
        cfg.get(key) is not False if has_biases else None for key in ("attention_bias", "mlp_bias")
    )
    found = {
        **{key: cfg.get(key, default) for key, (_, default) in COMMON.items()},
        **{key: cfg.get(key, value) for key, value in ADDED_SETTINGS.items()},
        "activation": {"swiglu": "fast-swiglu", "geglu": "fast-geglu"}.get(activation, activation),
        "openai_gelu": cfg.get("openai_gelu", False),
        "rotary_percentage": cfg.get("rotary_percentage", 1.0),
        "num_layers": cfg.num_layers,
        "hidden_size": cfg.hidden_size,
        "ffn_hidden_size": cfg.ffn_hidden_size,
        "num_attention_heads": num_heads,
        "num_query_groups": cfg.get("num_query_groups") or num_heads,
        "kv_channels": cfg.get("kv_channels") or cfg.hidden_size // num_heads,
        "layernorm_epsilon": cfg.get("layernorm_epsilon", 1e-5),
        "init_method_std": cfg.get("init_method_std", 0.02),
        "share_embeddings_and_output_weights": not has_own_head,
        "rotary_base": cfg.get("rotary_base", 10000),
        "rope_scaling": cfg.get("rope_scaling"),
        "bias": has_biases,
        "attention_bias": attention_bias,
        "mlp_bias": mlp_bias,
        "window_size": cfg.get("window_size"),
        "window_layers": cfg.get("window_layers") if cfg.get("window_size") else None,
    }
    if cfg.get("num_moe_experts") is not None:
        found |= {"moe_router_topk": cfg.get("moe_router_topk", 2)}
        found |= {"moe_router_pre_softmax": cfg.get("moe_router_pre_softmax", False)}
    return OmegaConf.to_container(OmegaConf.create(found))


def _completed(family: Family, settings: Mapping, kept: Mapping, **more) -> PretrainedConfig:
    """transformers' config with these settings, without those that its class would fill in alike.

    `kept` has those that the archive carries for the family, see `Family.kept`.
    """
    known = {**family.hf_settings(settings), **{key: kept[key] for key in family.kept if key in kept}}
    defaults = CONFIG_MAPPING[family.model_type]()
    known = {key: value for key, value in known.items() if value is not None or hasattr(defaults, key)}
    head_dim = {"head_dim": known.pop("head_dim")}
    config = build_config(family.model_type, {**more, **known})
    fits = family.settings(flat_values(config))["kv_channels"] == settings["kv_channels"]
    return config if fits else build_config(family.model_type, {**more, **known, **head_dim})


def hf_config(cfg: DictConfig, family: Family, tokenizer: PreTrainedTokenizerFast) -> PretrainedConfig:
    """The Hugging Face config that describes the NeMo model config `cfg`; the inverse of `model_config`.

    Archives of older converters have no `hf_config`; the context length is then that of training, and the special
    tokens are the tokenizer's.
    """
    kept = {
        "attention_dropout": cfg.get("attention_dropout", 0.1),
        "max_position_embeddings": cfg.max_position_embeddings,
        "bos_token_id": tokenizer.bos_token_id,
        "eos_token_id": tokenizer.eos_token_id,
        **OmegaConf.to_container(cfg.get("hf_config") or OmegaConf.create()),
    }
    known = CONFIG_MAPPING[family.model_type]()
    more = {key: value for key, value in kept.items() if key in KEPT and hasattr(known, key)}
    if _is_reward_model(cfg):
        more["num_labels"] = OmegaConf.select(cfg, "regression.num_attributes") or 1
    more["architectures"] = [family.architectures[_is_reward_model(cfg)]]
    more["vocab_size"] = cfg.get("unpadded_vocab_size") or cfg.get("override_vocab_size") or len(tokenizer)
    return _completed(family, _settings(cfg), kept, **more)


def _write_config(config: PretrainedConfig, family: Family, folder: Path) -> None:
    config.save_pretrained(folder)
    file = folder / "config.json"
    content = json.loads(file.read_text(encoding="utf-8"))
    content["torch_dtype"] = content["dtype"]  # its name before transformers 4.56, and in programs made for that
    # Programs that do not know the keys of transformers 5 would silently use their defaults for RoPE and experts.
    values, read = flat_values(config), {*family.common_keys, *family.keys, *family.options}
    content |= {key: values[key] for key in (*ROPE_KEYS, "num_experts") if key in read}
    content |= {key: values[key] for key in GLOBAL_HEAD_KEYS if key in family.kept and key in values}
    file.write_text(json.dumps(content, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def _write_weights(
    folder: Path, config: PretrainedConfig, family: Family, parts: Iterator[tuple[str, torch.Tensor]]
) -> None:
    expected = _expected(config, family)
    places = {
        part: (name, index)
        for name, tensor in expected.items()
        for part, index in unfused(name, tensor.shape, family, config.num_hidden_layers)
    }
    shapes, dtypes = ({name: getattr(x, key) for name, x in expected.items()} for key in ("shape", "dtype"))
    write_sharded(folder, shapes, dtypes, joined(parts, lambda name: places.get(name, (name, ())), expected))


def _expected(config: PretrainedConfig, family: Family) -> dict[str, torch.Tensor]:
    """Every tensor that the files of transformers' own model have, tied ones once, on the meta device."""
    is_reward_model = config.architectures[0].endswith("ForSequenceClassification")
    with torch.device("meta"):
        model = (AutoModelForSequenceClassification if is_reward_model else AutoModelForCausalLM).from_config(config)
    expected = {}
    for name, tensor in model.state_dict().items():
        for part, index in [(name, ())] if family.has_fused_experts else unfused(name, tensor.shape, family):
            expected[with_published_root(part, family)] = tensor[index].to(_dtype_of(config, name))
    if config.tie_word_embeddings:
        expected.pop("lm_head.weight", None)
    return expected


def _dtype_of(config: Any, name: str) -> torch.dtype:
    """Return the dtype in which an export with this Hugging Face config has a tensor."""
    return torch.float32 if name.endswith(".e_score_correction_bias") else config.dtype


def _tensors(
    stored: StoredTensors,
    cfg: DictConfig,
    vocab_size: int,
    family: Family,
    updates: Mapping[str, Callable[[], torch.Tensor]],
    cast: Cast | None,
) -> Iterator[tuple[str, torch.Tensor]]:
    """Every Hugging Face tensor and its name, in the order of the layers. One parameter is in memory at a time."""
    parts_of = functools.partial(_unpacked, TensorMap(family, cfg), updates, cast, vocab_size)
    for name in stored.names:
        packed = stored.read(name)
        if _EXPERTS not in name:
            yield from parts_of(name, packed)
            continue
        names = (name.replace(_EXPERTS, f".experts.local_experts.{number}.") for number in range(len(packed)))
        for of_expert in zip(names, packed, strict=True):
            yield from parts_of(*of_expert)


def _unpacked(
    tensor_map: TensorMap,
    updates: Mapping[str, Callable[[], torch.Tensor]],
    cast: Cast | None,
    vocab_size: int,
    name: str,
    packed: torch.Tensor,
) -> Iterator[tuple[str, torch.Tensor]]:
    if name in updates:
        packed = packed.float() + updates[name]()
    if cast is not None and (hf_names := tensor_map.hf_names(name)):
        # Before it is split, so that it gets the same noise as when a policy in bf16 loads the archive.
        packed = rounded(packed, cast.dtype_of(hf_names[0]), cast.rounding)
    parts = tensor_map.unpack(name, packed)
    if not parts and packed.any():
        log.warning(
            f"the model's head adds {packed.tolist()} to all scores, which a Hugging Face head cannot: they will be "
            "lower by that"
        )
        return
    for hf_name, tensor in parts:
        yield hf_name, turned(tensor[:vocab_size] if has_rows_of_tokens(name) else tensor, hf_name)


def _write_tokenizer(source: Path, cfg: DictConfig, folder: Path) -> PreTrainedTokenizerFast:
    """Write the tokenizer in the folder `source` to `folder`, and load it."""
    try:
        tokenizer = folder_tokenizer(source)
        rows = cfg.get("unpadded_vocab_size") or cfg.get("override_vocab_size")
        unusable = [] if rows is None else check_tokenizer(tokenizer, rows)
    except ValueError as error:
        raise ConfigError(f"--tokenizer: {error}") from error
    pack_tokenizer(tokenizer, folder, unusable)
    return PreTrainedTokenizerFast.from_pretrained(folder)


def has_other_template(cfg: DictConfig) -> bool:
    """Whether `--chat-template` has replaced that of the model which an archive with this config comes from."""
    return bool(OmegaConf.select(cfg, "hf_original.has_other_template"))


def stored_tokenizer(archive: Checkpoint, path: Path) -> PreTrainedTokenizerFast:
    """The tokenizer of the archive at `path`. Raises ConfigError if it holds none in Hugging Face's format."""
    with tempfile.TemporaryDirectory() as folder:
        return _copy_tokenizer(archive.folder, archive.config().tokenizer, Path(folder), path)


def _copy_tokenizer(archive_folder: Path, cfg: DictConfig, folder: Path, path: Path) -> PreTrainedTokenizerFast:
    """Write the tokenizer's files, members of the archive that its section `cfg` names, to `folder`, and load them."""
    files = cfg.get("files") or {}
    if not all(str(files.get(key)).startswith("nemo:") for key in FILES):
        known_as = cfg.get("type") or cfg.get("model") or cfg.library
        raise ConfigError(
            f"{path}: the archive does not hold its tokenizer in Hugging Face's format, but {known_as!r}; give the "
            "name or the folder of the model that it belongs to as --tokenizer"
        )
    for key, file_name in FILES.items():
        shutil.copy(archive_folder / files[key].removeprefix("nemo:"), folder / file_name)
    fix_tokenizer_files(folder)  # of archives by earlier versions of this library
    return PreTrainedTokenizerFast.from_pretrained(folder)


def _choose_pad_token(tokenizer: PreTrainedTokenizerFast, hf_config: PretrainedConfig, generation_config: dict) -> str:
    """A pad token for a tokenizer without one, so that texts can be padded to a batch; named in both configs as well.

    It is the one that the source's configs name, or else a spare token, or else the end token.
    """
    added = sorted(tokenizer.get_added_vocab().items(), key=lambda item: item[1], reverse=True)
    spare = [token_id for word in ("pad", "reserved", "unk") for token, token_id in added if word in token.lower()]
    candidates = (generation_config.get("pad_token_id"), hf_config.pad_token_id, *spare, tokenizer.eos_token_id)
    size = min(len(tokenizer), hf_config.vocab_size)
    pad_token_id = next(token_id for token_id in candidates if token_id is not None and 0 <= token_id < size)
    if pad_token_id == tokenizer.eos_token_id and hf_config.architectures[0].endswith("ForSequenceClassification"):
        log.warning(
            f"{tokenizer.eos_token} is both the end token and the pad token: transformers scores a text that ends with "
            "it at the token before; set config.pad_token_id to None to score single texts at their last token"
        )
    elif pad_token_id == tokenizer.eos_token_id:
        log.warning(
            f"{tokenizer.eos_token} is both the end token and the pad token: code that trains the exported model must "
            "not leave it out of the loss as padding, or the model forgets how to end"
        )
    hf_config.pad_token_id = pad_token_id
    if generation_config:
        generation_config["pad_token_id"] = pad_token_id
    return tokenizer.convert_ids_to_tokens(pad_token_id)
