"""Tiny GPTs with random weights and a tokenizer, for tests without a download.

NeMo is imported only when a policy is built, so that writing a Hugging Face model stays quick.
"""

import copy
import functools
import json
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from nemo_aligner.common.device import current_device
from nemo_aligner.convert.families import FAMILIES
from nemo_aligner.distributed.launch.launcher import started_layout
from nemo_aligner.distributed.launch.quiet_terminal import show_only_notes

END = "<|endoftext|>"  # the BOS, EOS and padding token, with the id 0
# The tokenizer has a token for each byte, and merges from these texts.
TEXTS = [
    "the quick brown fox jumps over the lazy dog and the dog sleeps in the sun",
    "a good answer is short and kind and it ends where it should",
    "one two three four five six seven eight nine ten",
]
# The vocabulary has more entries than the tokenizer, as in padded models.
SIZES = {
    "vocab_size": 384, "hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 4, "num_attention_heads": 4,
    "num_key_value_heads": 2, "max_position_embeddings": 128, "initializer_range": 0.2, "tie_word_embeddings": True,
    "bos_token_id": 0, "eos_token_id": 0,
}  # fmt: skip
# For the families that have these keys, whose defaults are the sizes of published models. There is no padding id,
# because transformers gives that token's embedding no gradient, and the only candidate ends each turn of a chat.
_FURTHER_SIZES = {
    "max_position_embeddings": 512, "pad_token_id": None, "head_dim": 16, "global_head_dim": 16, "num_experts": 4,
    "num_local_experts": 4, "n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64,
    "shared_intermediate_size": 64, "shared_expert_intermediate_size": 64, "moe_shared_expert_intermediate_size": 64,
    "hidden_size_per_layer_input": 16, "linear_num_key_heads": 2,
    "linear_num_value_heads": 4, "linear_key_head_dim": 16, "linear_value_head_dim": 16, "mamba_num_heads": 8,
    "mamba_n_heads": 8, "mamba_head_dim": 16, "mamba_d_state": 16, "ssm_state_size": 16, "n_groups": 2,
}  # fmt: skip
# Ids without a token are never sampled here, but transformers, the users' reference, would sample them.
_VOCABULARY = {"vocab_size": 320, "vocab_size_per_layer_input": 320}
_OF_FAMILIES: dict[str, dict[str, Any]] = {
    "nemotron_h": {"tie_word_embeddings": False},
    "granitemoehybrid": {"layer_types": ["mamba", "attention"] * 2},
}
# Gemma 4 leaves the scaling of attention scores to its learned norms. With norms near one, a random model is chaotic:
# in transformers alone, bf16 changes the gradient by half.
_GEMMA4_QUERY_SCALE = 1 / 8
_CHAT_TEMPLATE = (
    "{% for message in messages %}{{ message.role }}: {{ message.content }}" + END + "{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)
_PRECISIONS = {torch.float32: "32", torch.bfloat16: "bf16"}


def tiny_policy(
    model_class: Any = None,
    *overrides: str,
    folder: str | Path | None = None,
    model_type: str = "llama",
    seed: int = 0,
    dtype: torch.dtype = torch.float32,
    **config: Any,
) -> Any:
    """Return a ready policy with the weights of `save_tiny_model`, on this process's GPU, or on the CPU without one.

    Its responses have at most 16 tokens. Each call returns a new policy.

    Args:
        model_class: `MegatronGPTRSModel`, which None stands for, or a subclass.
        overrides: settings, as for `load_policy`, such as "model.peft.peft_scheme=lora".
        folder: if given, it receives the same model for transformers, and its archive as `model.nemo`.
        model_type, seed, config: as in `save_tiny_model`.
        dtype: torch.float32, or torch.bfloat16 for the precision that `load_policy` chooses on a GPU.

    Raises:
        TypeError: for another class, or an unknown key of `config`.
        ValueError, ConfigError: for a model or a dtype that the library does not support; for a wrong setting.
    """
    from nemo_aligner.run.load_policy import load_policy

    if dtype not in _PRECISIONS:
        raise ValueError(f"dtype={dtype!r} must be torch.float32 or torch.bfloat16")
    defaults = f"trainer.precision={_PRECISIONS[dtype]}", "model.rs.length_params.max_length=16"
    show_only_notes()
    converted = Path(_converted(model_type, seed, json.dumps(config, sort_keys=True)).name)
    if folder is not None:
        shutil.copytree(converted, folder, dirs_exist_ok=True)
    return load_policy(converted / "model.nemo", *defaults, *overrides, model_class=model_class)


@functools.cache
def _converted(model_type: str, seed: int, config: str) -> tempfile.TemporaryDirectory:
    """Return a folder with a tiny model and its archive, which lasts as long as the process. `config` is JSON."""
    folder = tempfile.TemporaryDirectory(prefix="tiny_model_")
    model = save_tiny_model(folder.name, model_type, seed, **json.loads(config))
    convert_on_cpu(model, model / "model.nemo")
    return folder


def save_tiny_model(folder: str | Path, model_type: str = "llama", seed: int = 0, **config: Any) -> Path:
    """Write a tiny random Hugging Face model, with a tokenizer and a chat template, and return its folder.

    It has 4 layers of width 64, 4 heads in 2 groups, 320 token ids and 512 positions. Its float32 weights are exact in
    bf16.

    Args:
        model_type: the family, as in transformers' `config.json`.
        config: overrides of that file, such as `num_hidden_layers=2`.

    Raises:
        ValueError: for a family that the library does not support.
        TypeError: for a key that the family's config does not have.
    """
    if model_type not in FAMILIES:
        raise ValueError(f"model_type={model_type!r} must be one of {', '.join(sorted(FAMILIES))}")
    config_class = transformers.CONFIG_MAPPING[model_type]
    for key in config.keys() - _known_keys(config_class, list(config)) - {"head_dim"}:  # some derive it unless given
        raise TypeError(f"the config of a {model_type} model has no key {key!r}; give settings as overrides")
    sizes = sizes_for(config_class, SIZES | _FURTHER_SIZES | _VOCABULARY) | _OF_FAMILIES.get(model_type, {}) | config
    with torch.random.fork_rng(devices=[]):
        model = random_model(transformers.AutoModelForCausalLM.from_config, config_class, seed, **sizes)
        for name, parameter in model.named_parameters():
            if parameter.ndim == 1:  # norms start as ones, which would hide a kernel that ignores them
                parameter.data += 0.2 * torch.randn_like(parameter)
            if model_type.startswith("gemma4") and "q_norm" in name:
                parameter.data *= _GEMMA4_QUERY_SCALE
    transformers.logging.disable_progress_bar()
    model.should_save_on_this_rank = lambda is_main_process: True  # every rank has a folder of its own
    model.bfloat16().float().save_pretrained(folder)
    return save_tokenizer(Path(folder), _CHAT_TEMPLATE)


def random_model(build: Callable, config_class: type, seed: int, **config: Any) -> Any:
    """Seed torch's CPU generator, and return the Hugging Face model that `build` makes from this config."""
    torch.default_generator.manual_seed(seed)
    return build(config_class(**copy.deepcopy(config)))


def sizes_for(config_class: type, sizes: dict[str, Any] = SIZES) -> dict[str, Any]:
    """Return the entries of `sizes` that a family has; GPT-2, for example, has no groups of heads."""
    return {key: sizes[key] for key in _known_keys(config_class, list(sizes))}


def _known_keys(config_class: type, keys: list[str]) -> list[str]:
    of_family = config_class()
    of_family.allow_global_per_layer_attribute_access = True
    return [key for key in keys if hasattr(of_family, key)]


def save_tokenizer(folder: Path, chat_template: str | None = None) -> Path:
    """Write the tiny models' tokenizer to `folder`, and return the folder."""
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = chat_template
    tokenizer.save_pretrained(folder)
    return folder


def tiny_tokenizer() -> Any:
    """Return the tiny models' byte-level tokenizer of 320 tokens, as transformers wraps it."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(vocab_size=320, special_tokens=[END], initial_alphabet=alphabet, show_progress=False)
    tokenizer.train_from_iterator(TEXTS, trainer)
    return transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, bos_token=END, eos_token=END, pad_token=END)


def convert_on_cpu(folder: Path, archive: Path) -> Path:
    """Write the `.nemo` archive of a Hugging Face folder, and return its path.

    A conversion sets Megatron up for one process on the CPU, so on a GPU, in a parallel job or beside a script's own
    process group it takes a subprocess.
    """
    from megatron.core import parallel_state

    from nemo_aligner.convert.hf_to_nemo import convert
    from nemo_aligner.run.loading.converting import convert_apart

    has_own_group = torch.distributed.is_initialized() and not parallel_state.is_initialized()
    if current_device().type == "cpu" and started_layout() in (None, (1, 1)) and not has_own_group:
        convert(folder, archive)
    else:
        convert_apart(folder, archive, "32")
    return archive
