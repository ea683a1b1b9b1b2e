"""Has PEFT merge an adapter into its base model, and writes the result as a Hugging Face folder."""

import re
import shutil
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
import transformers

from nemo_aligner.convert.export_config import add_end_of_turn
from nemo_aligner.convert.hf_source import folder_tokenizer, open_source
from nemo_aligner.convert.original_files import CONFIG, GENERATION_CONFIG, OriginalFiles, write_files
from nemo_aligner.convert.peft_base import has_tokenizer, lone_template, tokenizer_folder_of
from nemo_aligner.errors import one_line
from nemo_aligner.hf_weights.models import (
    Refused,
    classifier_pad_id,
    load_model,
    quiet_transformers,
    read_adapter,
    with_adapter,
)
from nemo_aligner.log import log

_WRAPPED = ".language_model."  # in the names of a vision-language model's text layers
_TOLERANCE = 1e-2  # of the largest logit; rounding in float32 stays far below it
_NUM_TOKENS = 8


def merge(adapter: Path, base: Path, folder: Path) -> None:
    """Write the merged model to an empty `folder`, with the base model's other files unless the adapter has its own.

    It is merged and written in float32, as bf16 would round small updates away. Memory holds that one copy.

    Raises:
        ValueError: one line, if the base model is not supported, or the adapter does not fit it.
    """
    open_source(base, warns=False)  # explains a model that cannot be converted before it is loaded
    try:
        with quiet_transformers(), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # of tied weights and of keys, which are checked here
            _merged_model(adapter, base).save_pretrained(folder, max_shard_size="5GB")
    except Refused as error:
        raise ValueError(f"{adapter} {error}; is {base} its base model?") from None
    except Exception as error:  # PEFT, safetensors and torch each have their own classes
        if isinstance(error, OSError) and error.errno is not None:
            raise
        raise ValueError(f"{adapter}: PEFT cannot merge it into {base}: {one_line(str(error), 300)}") from error
    _write_other_files(adapter, base, folder)


def _write_other_files(adapter: Path, base: Path, folder: Path) -> None:
    original, template = OriginalFiles.in_folders(base, tokenizer_folder_of(adapter, base)), lone_template(adapter)
    original = original if template is None else original.without_templates()
    write_files(folder, {name: x for name, x in (original.of_model | original.of_tokenizer).items() if name != CONFIG})
    for file in (template, adapter / GENERATION_CONFIG):
        if file is not None and file.is_file():
            shutil.copyfile(file, folder / file.name)
    if (template or has_tokenizer(adapter)) and (folder / GENERATION_CONFIG).is_file():  # a reward model has none
        add_end_of_turn(folder, folder_tokenizer(folder))  # the chat template may not be the base model's


@torch.no_grad()
def _merged_model(adapter: Path, base: Path) -> Any:
    config, weights = read_adapter(str(adapter))
    model, weights = _base_model(adapter, base, config.task_type, weights)
    adapted = with_adapter(model, config, weights).float().eval()
    tokens = torch.arange(1, 1 + _NUM_TOKENS)[None]
    expected = adapted(input_ids=tokens).logits
    _untie_(model)
    merged = adapted.merge_and_unload(safe_merge=True)
    if (head := merged.get_output_embeddings()) is not None:
        is_tied = torch.equal(head.weight, merged.get_input_embeddings().weight)
        merged.config.tie_word_embeddings = merged.config.get_text_config().tie_word_embeddings = is_tied
        merged.tie_weights()
    if not (merged(input_ids=tokens).logits - expected).abs().max() <= _TOLERANCE * expected.abs().max():
        raise Refused("computes other logits once it is merged")
    return merged


def _base_model(adapter: Path, base: Path, task_type: str | None, weights: dict[str, torch.Tensor]) -> tuple[Any, dict]:
    """The model in the class whose modules the adapter names, and those of the adapter's weights that are for it."""
    config = transformers.AutoConfig.from_pretrained(base, trust_remote_code=False)
    heads = [len(tensor) for name, tensor in weights.items() if name.endswith("score.weight")]
    if task_type == "SEQ_CLS" or heads:
        auto_class = transformers.AutoModelForSequenceClassification
        config.num_labels = min(heads, default=config.num_labels)
        tokenizer = folder_tokenizer(tokenizer_folder_of(adapter, base))
        config.pad_token_id = config.get_text_config().pad_token_id = classifier_pad_id(tokenizer)
    elif any(_WRAPPED in name for name in weights):
        auto_class = transformers.AutoModelForImageTextToText
        # Our adapters for Qwen3.5 also have each tensor under its name in the language model alone.
        copies = {name.replace(_WRAPPED, ".", 1) for name in weights if _WRAPPED in name}
        weights = {name: tensor for name, tensor in weights.items() if name not in copies}
        others = (name for name in weights if _WRAPPED not in name and not re.search("lm_head|lora_A", name))
        if any(weights[name].any() for name in others):  # training on text alone leaves LoRA's B at zero there
            log.warning(f"{adapter} also changes the vision encoder; that part is lost, even with --original")
    else:
        auto_class = transformers.AutoModelForCausalLM
    # A config may name an attention kernel on the hub, which is code.
    options = {"attn_implementation": "eager", "ignore_mismatched_sizes": bool(heads)}
    model, report = load_model(auto_class, str(base), config, torch.float32, **options)
    _check_is_complete(report, weights)
    return model, weights


def _check_is_complete(report: Mapping[str, Any], weights: Mapping[str, torch.Tensor]) -> None:
    for name in sorted({*report["missing_keys"], *(name for name, *_ in report["mismatched_keys"])}):
        if f"base_model.model.{name}" not in weights:
            raise Refused(f"and its base model both lack {name}, which would be random")


def _untie_(model: Any) -> None:
    """An adapter on the embeddings does not change a tied output layer, nor the reverse; merging it would."""
    if (head := model.get_output_embeddings()) is None:
        return
    shared = {id(parameter) for parameter in model.get_input_embeddings().parameters()}
    for module in head.modules():
        for name, parameter in list(module.named_parameters(recurse=False)):
            if name == "weight" and id(parameter) in shared:
                setattr(module, name, torch.nn.Parameter(parameter.clone()))
