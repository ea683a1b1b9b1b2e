"""The settings of `load_policy` that `respond`, `sample` and `learn` follow."""

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import get_args

from omegaconf import DictConfig

from nemo_aligner.common.log import log
from nemo_aligner.common.override_keys import keys_of
from nemo_aligner.data.nlp.prompt_records import AS_IT_IS, RecordForm
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.settings import LossNormalization

_LENGTHS = "model.rs.length_params"
# Of these sections, the methods use only `_USED`; the rest belongs to a training run.
_OF_RUNS = (
    "trainer.rs",
    "exp_manager",
    "remote_rm",
    "pretrained_checkpoint",
    "model.rs",
    "model.data",
)
_USED = (
    *(
        f"model.rs.{name}"
        for name in (
            "sampling_params", "length_params", "generation", "training", "offload_adam_states", "loss_normalization",
            "forward_micro_batch_size", "rounding", "memory.reserved_gib",
        )
    ),
    *(
        f"model.data.{name}"
        for name in (
            "columns", "system_prompt", "system_column", "chat_template_kwargs", "reset_position_ids",
            "reset_attention_mask", "context_columns",
        )
    ),
)  # fmt: skip
_ARGUMENTS = {
    "trainer.rs.gradient_clip_val": "give learn the argument max_norm",
    "model.rs.environment": "give respond or sample the arguments environment, tools, max_turns and tools_timeout_s",
    "model.rs.num_rollouts_per_prompt": "give respond or sample the argument n",
    "model.data.seq_length": "give respond or sample the argument max_length",
}
UNUSED_PARAMS = ("add_BOS", "all_probs", "compute_logprob")  # NeMo's, among the sampling parameters
_DEFAULT_LENGTHS = {"max_length": 256, "min_length": 0}


@dataclass(frozen=True)
class DirectSettings:
    """The settings of `respond`, `sample` and `learn` that are not in the policy's config.

    Attributes:
        unchosen_lengths: the entries of `rs.length_params` that are a run's defaults, which nobody has chosen.
        form: how prompts are read.
    """

    unchosen_lengths: Mapping[str, int]
    form: RecordForm = AS_IT_IS

    @classmethod
    def without(cls, given: Container[str], lengths: Mapping[str, int]) -> "DirectSettings":
        """Return the settings for the section `lengths`, in which only the keys in `given` were chosen."""
        return cls({name: lengths[name] for name in _DEFAULT_LENGTHS if name not in given})

    def lengths(self, configured: Mapping[str, int]) -> dict[str, int]:
        """Return `max_length` and `min_length`: those that a script has put into the config, or else 256 and 0."""
        return {
            name: default if configured[name] == self.unchosen_lengths.get(name) else configured[name]
            for name, default in _DEFAULT_LENGTHS.items()
        }

    @classmethod
    def of(cls, model: DictConfig, overrides: Sequence[str]) -> "DirectSettings":
        """Return the response lengths and prompt format from `model`, the config section with `overrides` applied.

        A length is taken from the config only if one of the `overrides` of `load_policy` sets it.
        Warn about each override that has no effect on `respond`, `sample` or `learn`.

        Raises:
            ConfigError: for an unknown `rs.loss_normalization`, or settings of LoRA without LoRA.
        """
        if (normalization := model.rs.get("loss_normalization")) not in (None, *get_args(LossNormalization)):
            raise ConfigError(f"model.rs.loss_normalization: {normalization!r} is neither global_batch nor micro_batch")
        keys = keys_of(overrides)
        if model.peft.peft_scheme != "lora" and any(_is_within(key, "model.peft.lora_tuning") for key in keys):
            raise ConfigError("model.peft.lora_tuning has no effect without model.peft.peft_scheme=lora; add that")
        is_longrope = (model.get("rope_scaling") or {}).get("rope_type") == "longrope"  # the length picks its factors
        used = (*_USED, *(["model.data.seq_length"] if is_longrope else []))
        for key in keys:
            advice = next((f"; {text}" for section, text in _ARGUMENTS.items() if _is_within(key, section)), "")
            if (_is_within(key, *_OF_RUNS) and not _is_within(key, *used)) or key.endswith(UNUSED_PARAMS):
                log.warning(f"load_policy: {key} has no effect on respond, sample or learn{advice}")
        given = [key.removeprefix(f"{_LENGTHS}.") for key in keys]
        form = replace(RecordForm.of(model.data), keeps_originals=False)
        return replace(cls.without(given, model.rs.length_params), form=form)


def _is_within(key: str, *sections: str) -> bool:
    return any(f"{key}.".startswith(f"{section}.") for section in sections)
