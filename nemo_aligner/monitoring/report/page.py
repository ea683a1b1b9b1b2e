"""The page of a run: one file for any browser, which needs no network."""

import sys
from pathlib import Path

import pandas as pd
import yaml
from jinja2 import Environment, PackageLoader, select_autoescape
from plotly.offline import get_plotlyjs

from nemo_aligner.common.stored_files import write_atomically
from nemo_aligner.common.words import step_name
from nemo_aligner.errors import ConfigError
from nemo_aligner.monitoring.report.best_step import best_in_words, sft_steps_of, shares_of_gain, until_handed_over
from nemo_aligner.monitoring.report.confusion import label_sections
from nemo_aligner.monitoring.report.curves import curves, shared_template
from nemo_aligner.monitoring.report.earlier_scores import first_comparable_step
from nemo_aligner.monitoring.report.evaluation import LABEL_SET, read_evaluation, read_notes, scores
from nemo_aligner.monitoring.report.example import Example
from nemo_aligner.monitoring.report.finished_prompts import finished_in_words, worse_when_finished
from nemo_aligner.monitoring.report.result import verdict_in_words
from nemo_aligner.monitoring.report.run_files import GREEDY, PAGE, read_metrics, read_rollouts, read_warnings
from nemo_aligner.monitoring.report.scores import GREEDY_LEGEND, changes
from nemo_aligner.monitoring.report.shown import shown_prompts, validations
from nemo_aligner.monitoring.report.snippet import usage_section
from nemo_aligner.monitoring.report.validation_loss import losses_in_words, read_losses
from nemo_aligner.monitoring.report.verdict import before_and_after, collapse_of_run, collapses_of_models
from nemo_aligner.rewards.names import short_name


def write_page(folder: Path, into: Path | None = None, models: dict[str, pd.DataFrame] | None = None) -> Path:
    """Write the page of a run or an evaluation into its folder, in place of an earlier one, and return its path.

    Args:
        into: the folder for the page, if it is another one.
        models: from `read_evaluation`, if the caller has read them already.

    Raises:
        ConfigError: if the folder has no rollouts.
    """
    contents = _of_evaluation(folder, models or read_evaluation(folder)) if read_notes(folder) else _of_run(folder)
    kinds = dict.fromkeys(kind for prompt in contents["prompts"] for kind in prompt["kinds"])
    templates = Environment(loader=PackageLoader("nemo_aligner.monitoring.report", "."), autoescape=select_autoescape())
    page = templates.get_template("page.html").render(
        name=folder.resolve().name, plotly=get_plotlyjs(), kinds=[*kinds], **contents
    )
    write_atomically(path := (into or folder) / PAGE, page)
    return path


def main() -> None:
    """Write the page of the run that is named on the command line."""
    write_page(Path(sys.argv[1]))


def _of_run(run: Path) -> dict:
    """What the template takes."""
    given, sampled, heldout = (read_rollouts(run, split) for split in ("sft", "train", "val"))
    cfg = _configuration(run)
    if _has_given_responses(cfg):
        given, sampled = sampled, given
    if not sampled.empty:
        sampled = sampled[sampled.step >= first_comparable_step(run)]
    if given.empty and sampled.empty and heldout.empty:
        raise ConfigError(f"{run}/rollouts has no rollouts; give the folder of a run")
    kept = until_handed_over(run, heldout)
    prompts, rule = shown_prompts(sampled, validations(kept), given)
    splits = (given, sampled), (heldout,)  # each with numbers of its own for its prompts
    losses, num_sft_steps = read_losses(run / "rollouts"), sft_steps_of(run)
    drawn = curves(sampled, heldout, read_metrics(run), _num_comparable(cfg), losses, num_sft_steps)
    by_step = {} if kept.empty else dict(iter(kept.groupby("step")))
    if (scored := changes(kept, num_sft_steps)) is not None and GREEDY in scored[1].index:
        scored = f"{scored[0]}; {GREEDY_LEGEND}", scored[1]
    warnings = (f"warning at {step_name(step, num_sft_steps)}: {text}" for step, text in read_warnings(run))
    return {
        "settings": _settings(cfg),
        "example": Example.read(run / "rollouts"),
        "usage": usage_section(run),
        "scores": scored,
        "best": [
            *finished_in_words(kept),
            *shares_of_gain(by_step, num_sft_steps),
            *best_in_words(run, heldout, num_sft_steps),
        ],
        "labels": label_sections(before_and_after(kept)),
        "verdict": [
            *worse_when_finished(run, heldout),
            *collapse_of_run(heldout),
            *verdict_in_words(run, heldout),
            *losses_in_words(losses),
            *warnings,
        ],
        "figures": [(*texts, figure.to_json()) for *texts, figure in drawn],
        "figure_template": shared_template(),
        "prompts": prompts,
        "rule": rule,
        "num_prompts": sum(len({number for of in split for number in of.get("prompt", ())}) for split in splits),
        # given responses may all have the same
        "has_rewards": not (sampled.empty and heldout.empty) or given.reward.nunique() > 1,
    }


def _of_evaluation(folder: Path, models: dict[str, pd.DataFrame]) -> dict:
    notes = read_notes(folder)
    notes.pop(LABEL_SET, None)
    if not models:
        raise ConfigError(f"{folder} has no responses yet")
    prompts, rule = shown_prompts(pd.DataFrame(), models, place="")
    settings = {name: ", ".join(map(str, value)) if isinstance(value, list) else value for name, value in notes.items()}
    return {
        "is_evaluation": True,
        "settings": {name: value for name, value in settings.items() if name != "models" and value not in ("", None)},
        "scores": scores(models, notes),
        "labels": label_sections(models),
        "verdict": [*collapses_of_models(models)],
        "prompts": prompts,
        "rule": rule,
        "num_prompts": len(set().union(*(of.prompt for of in models.values()))),
        "has_rewards": True,
    }


def _configuration(run: Path) -> dict:
    """Empty if the run has not left its settings, as one that only evaluated."""
    path = run / "hparams.yaml"
    return yaml.safe_load(path.read_text()) if path.exists() else {}


def _has_given_responses(cfg: dict) -> bool:
    """Whether the run learns from responses in a file, which it has not sampled."""
    return bool(cfg) and cfg["model"]["data"].get("data_impl") == "rollouts"


def _num_comparable(cfg: dict) -> int | None:
    """How many responses to each prompt count, if hard prompts get more; None for all."""
    rs = cfg["model"]["rs"] if cfg else {}
    if rs.get("max_rollouts_per_prompt"):
        return rs.get("top_n_rollouts", 1)
    return rs["num_rollouts_per_prompt"] if (rs.get("retry") or {}).get("rounds") else None


def _lora(peft: dict) -> dict[str, str]:
    if peft.get("peft_scheme") != "lora":
        return {}
    lora = peft["lora_tuning"]
    return {"LoRA": f"rank {lora['adapter_dim']}, target modules {', '.join(lora['target_modules'])}"}


def _settings(cfg: dict) -> dict[str, object]:
    """What the run was about."""
    if not cfg:
        return {}
    rs, files = cfg["model"]["rs"], cfg["model"]["data"]["data_prefix"]
    files = files["train"] if isinstance(files, dict) else files  # perhaps with weights between them
    files = ", ".join(Path(str(each)).name for each in files if isinstance(each, str))
    model = {"model": Path(cfg["pretrained_checkpoint"]["restore_from_path"]).name}
    training = {**_lora(cfg["model"].get("peft") or {}), "learning rate": cfg["model"]["optim"]["lr"]}
    if _has_given_responses(cfg):
        return {**model, "responses": files, "each step": f"{rs['num_rollout_samples']} prompts", **training}
    reward, most = (rs.get("reward") or {}).get("target"), rs.get("max_rollouts_per_prompt")
    num_responses = f"up to {most}" if most else rs["num_rollouts_per_prompt"]
    responses = f"{num_responses} responses per prompt, up to {rs['length_params']['max_length']} tokens"
    if rounds := (rs.get("retry") or {}).get("rounds"):
        responses += f"; up to {(most or rs['num_rollouts_per_prompt']) * (1 + rounds)} responses if it is retried"
    return {
        **model,
        "prompts": files,
        "reward": short_name(reward) if reward else ", ".join(rs.get("rewards") or ["from a server"]),
        "each step": f"{rs['num_rollout_samples']} prompts, {responses}",
        **training,
    }
