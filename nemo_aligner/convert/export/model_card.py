"""The model card of an export. It has no text and no path from the user's data or prompts.

An archive keeps the facts for the card in its config. The card has them in its metadata, too, so that a copy of an
export gets the same card.
"""

import json
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from huggingface_hub import ModelCard, ModelCardData
from jinja2 import Environment, PackageLoader
from omegaconf import DictConfig

from nemo_aligner.chat.shared_prompt import EXAMPLES, RAW_TEXT, SWITCH, SYSTEM, TRAINED_PROMPT, SharedPrompt
from nemo_aligner.convert.card_metadata import LICENSE_KEYS, OUR_FACTS, SOURCE_CARD, is_our_card
from nemo_aligner.convert.export.sampling import suggested_sampling
from nemo_aligner.convert.export.stop_strings import STRINGS_OF_RUN
from nemo_aligner.convert.original_files import GENERATION_CONFIG, json_object
from nemo_aligner.convert.output_folder import CARD, SPARE_CARD
from nemo_aligner.log import note
from nemo_aligner.models.restore import WAS_FINE_TUNED
from nemo_aligner.settings import value_at

SCORES = "validation_scores"  # the key of an archive's config that has the run's scores, as a JSON list of sentences
_SCORING = '"YOUR TEXT", function_to_apply="none"'  # the arguments with which the card calls a reward model


def training_facts(trained: DictConfig) -> dict[str, Any]:
    """Return the `method`, `scores`, `sampling` and `needs` of the run that trained a model; empty if there is none.

    Args:
        trained: the config of the exported archive, or that of the adapters which are merged into it.
    """
    if "rs" not in trained:
        return json.loads(value_at(trained, SOURCE_CARD) or "{}").get(OUR_FACTS, {})
    prompt = SharedPrompt.from_saved(trained.get(TRAINED_PROMPT))
    return {
        "method": _method(trained),
        "scores": json.loads(trained.get(SCORES) or "[]") if prompt else [],
        "sampling": suggested_sampling(trained),
        "needs": None if prompt is None else [*prompt.parts(), *prompt.obstacles, *prompt.remarks],
    }


def _method(trained: DictConfig) -> str:
    """Return the training method of an archive's run, in words."""
    method = "rejection sampling"
    if value_at(trained, "data.data_impl") == "rollouts":
        method = "supervised fine-tuning (SFT)"
    elif value_at(trained, "rs.sft_steps"):
        method += " after an SFT warm-up"
    has_lora = value_at(trained, "peft.peft_scheme") == "lora"
    return method + (f", with LoRA of rank {value_at(trained, 'peft.lora_tuning.adapter_dim')}" if has_lora else "")


def write_card(folder: Path, trained: DictConfig, adds_prompt: bool, has_chat_template: bool) -> None:
    """Write the card of an export as its README, or as `SPARE_CARD` if the export has copied a README.

    It is left out if both names are taken.

    Args:
        trained: see `training_facts`.
        adds_prompt: the export's chat template adds the prompt of training.
    """
    source, facts = json.loads(value_at(trained, SOURCE_CARD) or "{}"), training_facts(trained)
    if "rs" in trained and (source.get(OUR_FACTS, {}).get("method") or value_at(trained, WAS_FINE_TUNED)):
        facts["method"] += ", starting from an earlier fine-tuned version of the base model"
    if not source and (name := value_at(trained, "hf_base_model.name")):  # an archive from before 0.11.0
        source = {"base_model": name} if trained.hf_base_model.revision else {"name": Path(name).name}
    is_adapter, is_reward_model = (folder / "adapter_config.json").exists(), bool(trained.get("reward_model_type"))
    task = "text-classification" if is_reward_model else "text-generation"
    base = source.get("base_model") or source.get("name")
    metadata = ModelCardData(
        base_model=source.get("base_model"),
        library_name="peft" if is_adapter else "transformers",
        pipeline_tag=task,
        tags=["megatron-rs"],
        **{key: source[key] for key in LICENSE_KEYS if key in source},
        **{OUR_FACTS: facts | {"base": base}},
    )
    terms, file = source.get("license_name") or source.get("license"), folder / GENERATION_CONFIG
    has_stop_strings = file.is_file() and STRINGS_OF_RUN in json_object(file.read_bytes())
    templates = Environment(loader=PackageLoader(__package__, "."), trim_blocks=True, keep_trailing_newline=True)
    text = templates.get_template("model_card.md.jinja").render(
        {"needs": None, **facts},
        metadata=metadata.to_yaml(),
        base=base,
        license=", ".join(map(str, terms)) if isinstance(terms, list) else terms,
        adds_prompt=adds_prompt,
        switch=SWITCH,
        task=task,
        arguments=_SCORING if is_reward_model else _generation_arguments(facts, adds_prompt, has_chat_template),
        stop_strings_key=has_stop_strings and STRINGS_OF_RUN,
    )
    if name := next((name for name in (CARD, SPARE_CARD) if not (folder / name).exists()), None):
        ModelCard(text).save(folder / name)


def mention_card(folder: Path) -> None:
    """Log a note if an export's card is not its README, which is the file that the Hub shows."""
    if is_our_card(folder / SPARE_CARD):
        note(f"card       the model card is {SPARE_CARD}; your {CARD}, which the Hub shows, is unchanged")
    elif not is_our_card(folder / CARD):
        note(f"card       none is written, because your own {CARD} and {SPARE_CARD} are there")


def _placeholders(needs: Collection[str]) -> list[dict[str, str]]:
    """Return a chat with a placeholder for each message that a client must send."""
    turns = [("system", "THE SYSTEM MESSAGE OF TRAINING")] if SYSTEM in needs else []
    turns += [("user", "THE EXAMPLE'S QUESTION"), ("assistant", "THE EXAMPLE'S ANSWER")] if EXAMPLES in needs else []
    return [{"role": role, "content": text} for role, text in [*turns, ("user", "YOUR MESSAGE")]]


def _generation_arguments(facts: Mapping[str, Any], adds_prompt: bool, has_chat_template: bool) -> str:
    """Return the arguments with which the card's snippet calls a text generation pipeline, as Python code."""
    needs = facts.get("needs") or ()
    is_chat = has_chat_template and RAW_TEXT not in needs
    given = json.dumps(_placeholders(() if adds_prompt else needs) if is_chat else "YOUR TEXT")
    sampling = {"max_new_tokens": 256, "return_full_text": False, **(facts.get("sampling") or {"do_sample": False})}
    return ", ".join([given, *(f"{key}={value!r}" for key, value in sampling.items())])
