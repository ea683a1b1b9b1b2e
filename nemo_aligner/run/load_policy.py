"""`load_policy`: a policy to use from Python, without a training run. Imports torch and NeMo only when it is called."""

from pathlib import Path
from typing import TYPE_CHECKING

import nemo_aligner.compat.quiet_tqdm  # noqa: F401  must come first: it silences the imports below

# isort: split
from nemo_aligner.checkpoint.hf_weights.adapter_files import ExpertLayout
from nemo_aligner.convert.carried import Carried
from nemo_aligner.distributed.launch.fast_imports import long_lived_objects
from nemo_aligner.run.loading.carried_settings import carried_by
from nemo_aligner.run.loading.options import ModelOptions
from nemo_aligner.run.loading.origin import check_options
from nemo_aligner.run.loading.pretrained import converting_meanwhile

if TYPE_CHECKING:
    from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel


def load_policy(
    path: str | Path,
    *overrides: str,
    model_class: "type[MegatronGPTRSModel] | None" = None,
    base_model: str | None = None,
    chat_template: str | None = None,
    expert_lora_layout: ExpertLayout | None = None,
    plain_prompt: bool = False,
) -> "MegatronGPTRSModel":
    """Load a model that responds (`MegatronGPTRSModel.respond`) and learns (`learn`), on this process's GPU or CPU.

    What NeMo logs is not shown from then on.

    Args:
        path: a `.nemo` archive, a GGUF file, or a Hugging Face model or PEFT adapter, by folder or name, such as
            "Qwen/Qwen2.5-0.5B-Instruct" or "Qwen/Qwen2.5-0.5B-Instruct@main". A run's folder stands for the run's best
            model; any of its checkpoints can be given, too.
        overrides: of configs/gpt_rs_actor.yaml, such as "model.peft.peft_scheme=lora". One that only a training
            run uses gets a warning.
        model_class: a subclass to load the model as, such as one with its own `token_losses`.
        base_model: for an adapter, the model to merge it into, in place of the one that it names.
        chat_template: a Jinja file or a model, whose chat template the policy gets.
        expert_lora_layout: for an adapter on MoE experts, "rank_major" or "grouped_by_expert", in place of the order of
            columns that its config shows.
        plain_prompt: do not use the prompt and the stop strings that a trained model carries.

    Raises:
        ConfigError: one line with the file or key that is wrong.
        TypeError: if `model_class` is no subclass of `MegatronGPTRSModel`.
    """
    if model_class is not None:
        check_model_class(model_class)
    base_model, chat_template = (None if each is None else str(each) for each in (base_model, chat_template))
    options = ModelOptions(base_model, chat_template, expert_lora_layout)
    check_options([path], options)
    with long_lived_objects():
        from nemo_aligner.run.machine import conversion_precision, machine_settings

    precision = conversion_precision(machine_settings(overrides))  # a mistake is reported before a long conversion
    with converting_meanwhile(path, options, precision), long_lived_objects():
        from nemo_aligner.run.policy import MegatronGPTRSModel, restore_policy
    from nemo_aligner.models.nlp.gpt.direct_settings import DirectSettings

    carried = Carried() if plain_prompt else carried_by(path, options)
    policy = restore_policy(path, overrides, options, carried, model_class or MegatronGPTRSModel)
    policy.direct_settings = DirectSettings.of(policy.cfg, overrides)
    return policy


def check_model_class(model_class: object) -> None:
    """Raise TypeError unless the argument is `MegatronGPTRSModel` or a subclass of it."""
    from nemo_aligner.run.policy import MegatronGPTRSModel

    if not (isinstance(model_class, type) and issubclass(model_class, MegatronGPTRSModel)):
        raise TypeError(f"model_class must be a subclass of MegatronGPTRSModel, not {model_class!r:.80}")
