"""The model card of an export. It has no text and no path from the user's data or prompts.

An archive keeps the facts for the card in its config. The card has them in its metadata, too, so that a copy of an
export gets the same card.
"""

import json
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

import yaml
from huggingface_hub import ModelCard, ModelCardData
from huggingface_hub.repocard import metadata_load
from omegaconf import DictConfig

from nemo_aligner.chat.shared_prompt import EXAMPLES, RAW_TEXT, SWITCH, SYSTEM, TRAINED_PROMPT, SharedPrompt
from nemo_aligner.convert.export_sampling import suggested_sampling
from nemo_aligner.convert.hf_source import origin_of
from nemo_aligner.convert.original_files import GENERATION_CONFIG, json_object
from nemo_aligner.convert.output_folder import CARD, SPARE_CARD
from nemo_aligner.convert.stop_strings import STRINGS_OF_RUN
from nemo_aligner.log import note, warn_once
from nemo_aligner.models.restore import WAS_FINE_TUNED
from nemo_aligner.settings import value_at

# Keys of an archive's config, whose values are JSON texts: what the card of its source said, and the run's scores.
SOURCE_CARD, SCORES = "hf_original.card", "validation_scores"
_OURS = "megatron_rs"  # the key of our facts in a card's metadata
_OF_LICENSE = ("license", "license_name", "license_link")


def facts_of_source(model: Path, adapter: Path | None = None) -> str:
    """Return the value of `SOURCE_CARD` for a model's folder or file, into which a PEFT adapter may be merged."""
    origin, metadata = origin_of(model), _metadata(model)
    facts = {key: metadata[key] for key in _OF_LICENSE if metadata.get(key)}
    facts |= {"name": model.absolute().name, "base_model": origin["name"] if origin["revision"] else None}
    newest = metadata if adapter is None else _metadata(adapter)
    if isinstance(ours := newest.get(_OURS), dict):
        facts |= {_OURS: ours, "name": ours.get("base"), "base_model": newest.get("base_model")}
    elif adapter is not None:
        facts[_OURS] = {"method": "a PEFT adapter, merged into the base model"}
    return json.dumps(facts, default=str).replace("$", "\\u0024")  # OmegaConf would interpolate


def is_our_card(file: Path) -> bool:
    """Return whether a file is the model card of one of our exports."""
    return _OURS in _metadata_in(file)


def _metadata(folder: Path) -> dict[str, Any]:
    """Return the metadata of our card in a model's folder, or else that of its README; empty without either."""
    spare = _metadata_in(folder / SPARE_CARD)
    return spare if _OURS in spare else _metadata_in(folder / CARD)


def _metadata_in(file: Path) -> dict[str, Any]:
    try:
        return (metadata_load(file) if file.is_file() else None) or {}
    except (OSError, ValueError, yaml.YAMLError) as error:
        warn_once(f"the metadata in {file} cannot be read ({type(error).__name__}), so no export will name its license")
        return {}


def training_facts(trained: DictConfig) -> dict[str, Any]:
    """Return the `method`, `scores`, `sampling` and `needs` of the run that trained a model; empty if there is none.

    Args:
        trained: the config of the exported archive, or that of the adapters which are merged into it.
    """
    if "rs" not in trained:
        return json.loads(value_at(trained, SOURCE_CARD) or "{}").get(_OURS, {})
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
    if "rs" in trained and (source.get(_OURS, {}).get("method") or value_at(trained, WAS_FINE_TUNED)):
        facts["method"] += ", starting from an earlier fine-tuned version of the base model"
    if not source and (name := value_at(trained, "hf_base_model.name")):  # an archive from before 0.11.0
        source = {"base_model": name} if trained.hf_base_model.revision else {"name": Path(name).name}
    is_adapter, is_reward_model = (folder / "adapter_config.json").exists(), bool(trained.get("reward_model_type"))
    metadata = ModelCardData(
        base_model=source.get("base_model"),
        library_name="peft" if is_adapter else "transformers",
        pipeline_tag="text-classification" if is_reward_model else "text-generation",
        tags=["megatron-rs"],
        **{key: source[key] for key in _OF_LICENSE if key in source},
        **{_OURS: facts | {"base": source.get("base_model") or source.get("name")}},
    )
    usage = [*_usage(facts, adds_prompt, has_chat_template, is_reward_model)]
    if (file := folder / GENERATION_CONFIG).is_file() and STRINGS_OF_RUN in json_object(file.read_bytes()):
        usage.append(f"Validation also stopped at the `{STRINGS_OF_RUN}` in `{file.name}`; pass them as stop strings.")
    text = "\n\n".join([f"---\n{metadata.to_yaml()}\n---", *_description(source, facts), "## Usage", *usage])
    if name := next((name for name in (CARD, SPARE_CARD) if not (folder / name).exists()), None):
        ModelCard(f"{text}\n").save(folder / name)


def mention_card(folder: Path) -> None:
    """Log a note if an export's card is not its README, which is the file that the Hub shows."""
    if is_our_card(folder / SPARE_CARD):
        note(f"card       the model card is {SPARE_CARD}; your {CARD}, which the Hub shows, is unchanged")
    elif not is_our_card(folder / CARD):
        note(f"card       none is written, because your own {CARD} and {SPARE_CARD} are there")


def _description(source: Mapping[str, Any], facts: Mapping[str, Any]) -> Iterator[str]:
    """Yield the card's paragraphs about the base model, the method and the scores."""
    base, method = source.get("base_model") or source.get("name"), facts.get("method")
    terms = source.get("license_name") or source.get("license") or "not recorded; see the base model"
    terms = ", ".join(map(str, terms)) if isinstance(terms, list) else terms
    yield f"# {'Fine-tuned' if method else 'Converted'} {base or 'model'}"
    rows = {"Base model": base or "not recorded", "License of the base model": terms}
    rows |= {"Method": method} if method else {}
    yield "\n".join(f"- **{name}:** {value}" for name, value in rows.items())
    if method:
        yield "## Validation"
        yield "\n".join(f"- {line}" for line in facts.get("scores", ())) or "No validation scores were recorded."


def _placeholders(needs: Collection[str]) -> list[dict[str, str]]:
    """Return a chat with a placeholder for each message that a client must send."""
    turns = [("system", "THE SYSTEM MESSAGE OF TRAINING")] if SYSTEM in needs else []
    turns += [("user", "THE EXAMPLE'S QUESTION"), ("assistant", "THE EXAMPLE'S ANSWER")] if EXAMPLES in needs else []
    return [{"role": role, "content": text} for role, text in [*turns, ("user", "YOUR MESSAGE")]]


def _usage(facts: Mapping[str, Any], adds_prompt: bool, is_chat: bool, is_reward_model: bool) -> Iterator[str]:
    """Yield the card's paragraphs about how to call the model."""
    if adds_prompt:
        yield (
            "The chat template adds the prompt of training, so send only your own message. "
            f"The template variable `{SWITCH}=true` turns that off."
        )
    elif needs := facts.get("needs"):
        yield "**Send the complete prompt of training, which is not included here.** It has:"
        yield "\n".join(f"- {each}" for each in needs)
    elif facts.get("method") and needs is None:
        yield "Send prompts in the form of the training data, with any system message and example turns."
    is_chat = is_chat and RAW_TEXT not in (facts.get("needs") or ())
    given = json.dumps(_placeholders(() if adds_prompt else facts.get("needs") or ()) if is_chat else "YOUR TEXT")
    if is_reward_model:
        task, call = "text-classification", '"YOUR TEXT", function_to_apply="none"'
    else:
        sampling = {"max_new_tokens": 256, "return_full_text": False, **(facts.get("sampling") or {"do_sample": False})}
        task, call = "text-generation", ", ".join([given, *(f"{key}={value!r}" for key, value in sampling.items())])
    yield (
        "```python\nfrom transformers import pipeline\n\n"
        f'model = pipeline("{task}", ".")  # this folder, or its name on the Hub\nprint(model({call}))\n```'
    )
