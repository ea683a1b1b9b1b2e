"""Converts Hugging Face models to `.nemo`: language models, and sequence classifiers as reward models.

`families.py` lists the models that are supported.
"""

import gc
import math
from pathlib import Path

import torch
from megatron.core.num_microbatches_calculator import destroy_num_microbatches_calculator
from nemo.collections.nlp.models.language_modeling.megatron_gpt_model import MegatronGPTModel
from nemo.collections.nlp.parts.nlp_overrides import NLPDDPStrategy
from nemo.utils import AppState
from omegaconf import DictConfig, OmegaConf, open_dict
from pytorch_lightning import Trainer
from pytorch_lightning.plugins.environments import LightningEnvironment
from transformers import PreTrainedTokenizerFast

from nemo_aligner.checkpoint.archive import ORIGINAL_FILES
from nemo_aligner.checkpoint.hf_weights.adapter_files import ExpertLayout
from nemo_aligner.checkpoint.hf_weights.model_paths import origin_of
from nemo_aligner.common.disk import DISK_IS_FULL, free_bytes, size_in_words
from nemo_aligner.common.log import log
from nemo_aligner.common.precision import EXACT, Rounding, chosen_rounding
from nemo_aligner.common.rounding import rounded
from nemo_aligner.common.stored_files import workspace
from nemo_aligner.common.terminal import counting
from nemo_aligner.common.weight_scale import WEIGHT_RMS
from nemo_aligner.compat.megatron.checkpoint_writer import saving_temporary_files
from nemo_aligner.compat.nemo import checkpoint_format
from nemo_aligner.compat.nemo.archive_writer import packing_in
from nemo_aligner.convert.card_metadata import SOURCE_CARD, facts_of_source
from nemo_aligner.convert.config_values import flat_values
from nemo_aligner.convert.families import KEPT
from nemo_aligner.convert.hf_source import GGUFFile, HFFolder, folder_tokenizer, open_source, source_rms
from nemo_aligner.convert.name_map import EMBEDDING, OF_VOCABULARY, has_rows_of_tokens, hf_names, turned
from nemo_aligner.convert.original_files import OriginalFiles
from nemo_aligner.convert.peft_base import base_of
from nemo_aligner.convert.peft_merge import merge
from nemo_aligner.convert.source_config import SourceConfig
from nemo_aligner.convert.tensor_map import TensorMap
from nemo_aligner.convert.untrained_token import replace_if_untrained_
from nemo_aligner.data.chat.preamble import split_preamble
from nemo_aligner.data.chat.shared_prompt import ADDED_PROMPT
from nemo_aligner.distributed.seeds import keeping_generators
from nemo_aligner.layers.config import ADDED_SETTINGS
from nemo_aligner.models.nlp.gpt.hf_tokenizer import FILES, build_packed_tokenizer, pack_tokenizer
from nemo_aligner.models.nlp.gpt.inference_mode import OFF_IN_INFERENCE
from nemo_aligner.models.nlp.gpt.megatron_gpt_reward_model import MegatronGPTRewardModel
from nemo_aligner.models.nlp.gpt.reward_model_classes import RewardModelType

NEW_EMBEDDING = "hf_original.has_new_embedding"  # in an archive's config; see `replace_if_untrained_`
HAD_PREAMBLE = "hf_original.had_preamble"  # in an archive's config: its source was exported with --with-prompt
QUANTIZED_FROM = "hf_original.quantization"  # in an archive's config: the format that its weights were dequantized from
PRECISIONS = {"32": torch.float32, "bf16": torch.bfloat16}


class ConvertedGPTModel(MegatronGPTModel):
    """`MegatronGPTModel` with the tokenizer's files in its archive."""

    def _build_tokenizer(self):
        self.tokenizer = build_packed_tokenizer(self)


@keeping_generators()
def convert(
    source_path: str | Path,
    output_path: str | Path,
    precision: str | None = "32",
    *,
    tokenizer_path: str | Path | None = None,
    base_model: str | None = None,
    end_of_turn: int | None = None,
    rounding: Rounding | None = None,
    expert_lora_layout: ExpertLayout | None = None,
):
    """Convert the model at `source_path` (a folder or a GGUF file) to the archive `output_path`.

    A language model becomes a GPT model, a sequence classifier a reward model. Tensors are read one at a time into the
    Megatron model, so memory holds one copy of the weights. `precision` ("32" or "bf16") is the dtype they are stored
    in; None is that of the source's weights, and "exact" is float32 also if only a few small tensors have that dtype. A
    reward model's head stays in float32. `tokenizer_path` is a folder
    whose tokenizer replaces the source's. A PEFT adapter is merged into the model that it names, or into `base_model`.
    `end_of_turn` is a token that the model is to learn to stop with; see `replace_if_untrained_`. `rounding` applies if
    the source has a higher precision than the archive. None is "stochastic" for a merged adapter and otherwise
    "nearest", so pass "stochastic" for a model that was fine-tuned in float32. `expert_lora_layout` is the
    order in which an adapter stores its weights for fused experts; None is the order that its config shows.

    Raises:
        ValueError: one line, if the source is broken or cannot be represented, naming the file and the setting, or if
            the output cannot be a file.
    """
    output_path = Path(output_path)
    if output_path.is_dir():
        raise ValueError(f"{output_path}: the output is a folder; give a file name ending in .nemo")
    options = (output_path, precision, tokenizer_path, end_of_turn)
    if (base := base_of(Path(source_path), base_model)) is None:
        if expert_lora_layout is not None:
            raise ValueError(f"{source_path} is no PEFT adapter; leave out expert_lora_layout")
        source = open_source(source_path)
        _convert(source, *options, rounding, source.quantization, facts_of_source(source.path))
        return
    output_path.parent.mkdir(parents=True, exist_ok=True)
    with workspace(output_path, "merged") as merged:
        merge(Path(source_path), base.path, Path(merged), expert_lora_layout)
        gc.collect()  # the model of transformers has reference cycles
        parts = {"adapter": origin_of(Path(source_path))["name"], "base": origin_of(base.path)["name"]}
        quantization = open_source(base.path, warns=False).quantization
        _convert(
            open_source(merged),
            *options,
            rounding,
            quantization,
            facts_of_source(base.path, Path(source_path)),
            parts,
        )


def _convert(
    source: HFFolder | GGUFFile,
    output_path: Path,
    precision: str | None,
    tokenizer_path: str | Path | None,
    end_of_turn: int | None,
    rounding: Rounding | None,
    quantization: str | None,
    card: str,
    merged_from: dict | None = None,
) -> None:
    """A merged model has no name, so adapters that are trained on top of it name no base model."""
    precision = source.precision(is_exact=precision == EXACT) if precision in (None, EXACT) else precision
    tokenizer = source.tokenizer() if tokenizer_path is None else folder_tokenizer(Path(tokenizer_path))
    unusable = check_tokenizer(tokenizer, source.config.hf.vocab_size)
    _, added_prompt = split_preamble(tokenizer.chat_template)
    output_path.parent.mkdir(parents=True, exist_ok=True)
    # Next to the output, so that a complete archive is renamed into place and an interrupted one leaves nothing behind.
    with workspace(output_path, "model") as folder:
        cfg = model_config(source.config, pack_tokenizer(tokenizer, folder, unusable), precision)
        _pack_original_files(source, tokenizer_path, cfg.tokenizer.files, Path(folder, "original_files.zip"))
        cfg.hf_generation_config = source.generation_config
        if isinstance(source, HFFolder):
            cfg.hf_base_model = {"name": None, "revision": None} if merged_from else origin_of(source.path)
            cfg.hf_original = {"has_vision": source.has_vision, "num_left_out": source.num_left_out}
            if source.has_misread_rope:
                cfg.hf_original.has_misread_rope = True
            if merged_from:
                cfg.hf_original.merged_from = merged_from
        if added_prompt is not None:
            cfg[ADDED_PROMPT] = added_prompt.saved()
            OmegaConf.update(cfg, HAD_PREAMBLE, True)
        OmegaConf.update(cfg, SOURCE_CARD, card)
        if quantization is not None:
            OmegaConf.update(cfg, QUANTIZED_FROM, quantization)
        destroy_num_microbatches_calculator()  # NeMo would enforce an earlier model's batch sizes
        model_class = MegatronGPTRewardModel if source.config.is_reward_model else ConvertedGPTModel
        model = model_class(cfg, cpu_trainer())
        rounding = chosen_rounding(rounding, has_updates=bool(merged_from), cfg=cfg)
        _copy_weights(source, model.get_model_module_list()[0], "nearest" if source.precision() == "bf16" else rounding)
        with open_dict(model.cfg):
            model.cfg[WEIGHT_RMS] = source_rms(source)
            if end_of_turn is not None and _prepare_end_of_turn(model, tokenizer, end_of_turn):
                model.cfg.hf_base_model = {"name": None, "revision": None}  # it is no longer that model
                OmegaConf.update(model.cfg, NEW_EMBEDDING, True, force_add=True)
            # These two settings are for the conversion only.
            model.cfg.use_cpu_initialization, model.cfg.perform_initialization = False, True
        _save(model, Path(folder, output_path.name), output_path.parent)
        Path(folder, output_path.name).replace(output_path)


def _save(model: MegatronGPTModel, archive: Path, shown: Path) -> None:
    """Write the model's archive. Raises ValueError, which names the folder `shown`, if its disk is too full."""
    free = free_bytes(archive)
    size = sum(x.nbytes for x in model.parameters()) + sum(x.stat().st_size for x in archive.parent.iterdir())
    # Only that rank writes, and NeMo leaves it unset if the caller has made Megatron's groups.
    AppState().data_parallel_rank = 0
    try:
        with saving_temporary_files(), packing_in(archive.parent, model):
            model.save_to(str(archive))
    except OSError as error:
        if error.errno not in DISK_IS_FULL:
            raise
        raise ValueError(
            f"the converted model needs {size_in_words(size)} in {shown}, where {size_in_words(free)} are free; make "
            "room, or use a folder on a larger disk"
        ) from error


def _prepare_end_of_turn(model: MegatronGPTModel, tokenizer: PreTrainedTokenizerFast, token: int) -> bool:
    """Returns whether that has changed the weights."""
    tables = [x for name, x in model.get_model_module_list()[0].named_parameters() if name in OF_VOCABULARY]
    given = (model.cfg.hf_generation_config or model.cfg.hf_config).get("eos_token_id")
    ends = [given] if isinstance(given, int) else list(given or [tokenizer.eos_token_id])
    if token in ends or ends[0] >= len(tokenizer) or not replace_if_untrained_(tables, token, ends[0]):
        return False
    name, eos = tokenizer.convert_ids_to_tokens([token, ends[0]])
    log.warning(
        f"the model was never trained on {name}, which ends the template's turns, and could hardly learn to write it; "
        f"that token starts with the embedding of {eos}"
    )
    return True


def _pack_original_files(
    source: HFFolder | GGUFFile, tokenizer_path: str | Path | None, files: DictConfig, path: Path
) -> None:
    """Write them to `path`, and add that to the section `tokenizer.files`."""
    folder = source.path if isinstance(source, HFFolder) else None
    original = OriginalFiles.in_folders(folder, folder if tokenizer_path is None else Path(tokenizer_path))
    original.without_preamble().pack(path, (Path(files[key]) for key in FILES))
    files[ORIGINAL_FILES] = str(path)


def check_tokenizer(tokenizer, vocab_size: int) -> list[str]:
    """Refuse a tokenizer that cannot travel in an archive, or that has words without an embedding.

    Returns:
        special tokens without an embedding, such as those for infilling of some Code Llamas.

    Raises:
        ValueError: one line that names the problem.
    """
    if not isinstance(tokenizer, PreTrainedTokenizerFast):
        raise ValueError(f"tokenizer {type(tokenizer).__name__} has no tokenizer.json form; convert it to a fast one")
    if tokenizer.eos_token_id is None:
        raise ValueError("the tokenizer has no end-of-sequence token, so no response could ever end")
    beyond = sorted(token for token, token_id in tokenizer.get_vocab().items() if token_id >= vocab_size)
    added = tokenizer.added_tokens_decoder
    special = {token.content for token in added.values() if token.special} - {tokenizer.bos_token, tokenizer.eos_token}
    needed = next((token for token in beyond if token not in special), None)
    if needed is not None:
        raise ValueError(
            f"the tokenizer has more tokens than the model embeddings, {vocab_size}: "
            f"{tokenizer.convert_tokens_to_ids(needed)} would be the id of {needed!r}; are both of one model? If so, "
            "save it again after resize_token_embeddings"
        )
    if beyond:
        log.warning(f"the model has no embeddings of the special tokens {beyond}: they are left out")
    return beyond


class SingleProcess(LightningEnvironment):
    """A process that is alone, even if its environment says that it is a rank: a job may have started it."""

    creates_processes_externally = True

    def local_rank(self) -> int:
        return 0

    def node_rank(self) -> int:
        return 0


def cpu_trainer() -> Trainer:
    """The trainer that NeMo requires for a model, for one process on the CPU."""
    return Trainer(
        devices=1, num_nodes=1, accelerator="cpu", strategy=NLPDDPStrategy(cluster_environment=SingleProcess()),
        logger=False, enable_checkpointing=False,
    )  # fmt: skip


def model_config(source: SourceConfig, tokenizer: dict, precision: str) -> DictConfig:
    """The NeMo model config that describes a Hugging Face config."""
    hf, settings = source.hf, source.settings()
    return OmegaConf.create(
        {
            # Plain NeMo needs Transformer Engine; this library's own layers have the same checkpoint keys.
            "transformer_engine": True,
            "own_layers": True,
            "megatron_amp_O2": precision == "bf16",
            "precision": precision if precision == "bf16" else int(precision),
            "micro_batch_size": 1,
            "global_batch_size": 1,
            "tensor_model_parallel_size": 1,
            "pipeline_model_parallel_size": 1,
            "virtual_pipeline_model_parallel_size": None,
            "perform_initialization": False,
            "encoder_seq_length": hf.max_position_embeddings,
            "max_position_embeddings": hf.max_position_embeddings,
            **{key: value for key, value in settings.items() if value != ADDED_SETTINGS.get(key, ...)},
            "attention_dropout": 0.0,  # training is to see what generation has computed
            "hidden_dropout": 0.0,
            "ffn_dropout": 0.0,
            "bias_activation_fusion": False,
            "bias_dropout_add_fusion": False,
            "override_vocab_size": padded_vocab_size(hf.vocab_size, settings["num_query_groups"]),
            "unpadded_vocab_size": hf.vocab_size,
            "make_vocab_size_divisible_by": 128,
            "apply_query_key_layer_scaling": False,
            "apply_rope_fusion": False,
            "gradient_accumulation_fusion": False,
            "gradient_as_bucket_view": True,
            **OFF_IN_INFERENCE,
            "seed": 1234,
            "dist_ckpt_format": checkpoint_format.FORMAT,
            "tokenizer": tokenizer,
            "data": {"seq_length": hf.max_position_embeddings},
            "optim": {"name": "adamw", "lr": 1e-6},
            "hf_config": kept_settings(source),
            **_head_config(source),
        }
    )


def padded_vocab_size(vocab_size: int, num_groups: int) -> int:
    """Rows of the embedding table, which is split evenly over any number of tensor-parallel ranks.

    Their number divides that of the key/value groups. A rank's share is a multiple of 8, as tensor cores prefer.
    """
    return math.ceil(vocab_size / (8 * num_groups)) * 8 * num_groups


def kept_settings(source: SourceConfig) -> dict:
    """What exporting needs to know of a Hugging Face config, because training has its own values of it or none."""
    values = flat_values(source.hf)
    return {key: values[key] for key in ("model_type", *KEPT, *source.family.kept) if key in values}


def _head_config(source: SourceConfig) -> dict:
    """Config of the model's head: a vocabulary, or one score per label."""
    if not source.is_reward_model:
        return {}
    num_labels = source.hf.num_labels
    kind = RewardModelType.BINARY_RANKING if num_labels == 1 else RewardModelType.REGRESSION
    more = {} if num_labels == 1 else {"regression": {"num_attributes": num_labels}}
    return {"share_embeddings_and_output_weights": False, "reward_model_type": kind.value, **more}


@torch.no_grad()
def _copy_weights(source: HFFolder | GGUFFile, gpt_model: torch.nn.Module, rounding: Rounding) -> None:
    hf, tensor_map = source.config.hf, TensorMap(source.config.family, source.config.settings())
    in_model = (*gpt_model.named_parameters(), *gpt_model.decoder.named_buffers("decoder"))
    parameters = [(name, tensor_map.hf_names(name), parameter) for name, parameter in in_model]
    _check_all_are_taken(
        source, {hf_name for _, taken, _ in parameters for hf_name in taken} | tensor_map.unused_names()
    )
    for name, taken, parameter in counting(parameters, "converting"):
        tensors = [turned(source.tensor(hf_name), hf_name) for hf_name in taken]
        for hf_name, tensor in zip(taken, tensors, strict=True):
            if not all(bound.isfinite() for bound in tensor.aminmax()):  # no temporary of the tensor's size
                raise ValueError(f"{source.path}: the tensor {hf_name!r} has values that are NaN or infinite")
        packed = tensor_map.pack(name, tensors) if tensors else torch.zeros_like(parameter)
        if parameter.dtype != torch.float32:  # otherwise the copy casts it, without a temporary
            packed = rounded(packed, parameter.dtype, rounding)
        if has_rows_of_tokens(name):
            _check_shape(source, taken[0], packed, (hf.vocab_size, *parameter.shape[1:]))
            parameter[: len(packed)], parameter[len(packed) :] = packed, 0
        else:
            _check_shape(source, name, packed, parameter.shape)
            parameter.copy_(packed)


def _check_shape(source: HFFolder | GGUFFile, name: str, tensor: torch.Tensor, shape: tuple[int, ...]) -> None:
    if tensor.shape != shape:
        raise ValueError(f"{source.path}: {name} has shape {tuple(tensor.shape)}, not {tuple(shape)}")


def _check_all_are_taken(source: HFFolder | GGUFFile, taken: set[str]) -> None:
    """Refuse to lose a tensor. An output head may be left over, of a reward model or equal to tied embeddings."""
    left = source.tensors_beside(taken | {"lm_head.weight"})
    if left:
        raise ValueError(
            f"{source.path}: a {source.config.family.model_type} model with this config has no tensor {left[0]!r} "
            f"({len(left)} such); it would be lost"
        )
    has_own_head = "lm_head.weight" in source.tensors_beside(taken) and not source.config.is_reward_model
    (embedding,) = hf_names(EMBEDDING, source.config.family.tensors)
    if has_own_head and not torch.equal(source.tensor("lm_head.weight"), source.tensor(embedding)):
        raise ValueError(
            f"{source.path}: tie_word_embeddings is True, but lm_head.weight differs from the embeddings; set it to "
            "False in config.json to use that head, or remove the tensor"
        )
