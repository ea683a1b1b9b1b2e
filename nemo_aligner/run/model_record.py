"""Records a run's generation settings for the report's code example, and its validation scores for the model card."""

import json
from pathlib import Path
from typing import Any

from nemo_aligner.algorithms.rs import RSTrainer
from nemo_aligner.common.words import counted, step_name
from nemo_aligner.convert.carried import stop_strings_of
from nemo_aligner.convert.export.options import is_folder_output
from nemo_aligner.convert.export.sampling import suggested_sampling
from nemo_aligner.data.chat.shared_prompt import TRAINED_PROMPT
from nemo_aligner.monitoring.report.best_step import shares_of_gain
from nemo_aligner.monitoring.report.scores import by_prompt, with_error
from nemo_aligner.monitoring.report.snippet import Usage
from nemo_aligner.monitoring.report.validations import Validation


def save_usage(cfg: Any, log_dir: Path, output: Path | None) -> None:
    """Save the training prompt and the `generate` arguments in `log_dir`, for the HTML report's inference example.

    `cfg` is the model's config. `output` is where the run exports the model, if it does.
    """
    arguments = {"max_new_tokens": cfg.rs.length_params.max_length, **suggested_sampling(cfg)}
    arguments |= {"stop_strings": strings} if (strings := stop_strings_of(cfg)) else {}
    folder = str(output.absolute()) if output and is_folder_output(output) else None
    Usage(cfg.get(TRAINED_PROMPT), folder, arguments).save(log_dir)


def scores_in_words(trainer: RSTrainer) -> str:
    """Return a JSON list of sentences with the scores of the run's first and latest validation.

    Further sentences say how much of the improvement came from the SFT warm-up, if there was one.
    """
    validations = trainer.monitor.held_out.validations
    ends = [*validations[:1], *validations[1:][-1:]]
    shares = shares_of_gain(
        {each.step: each.rollouts for each in validations if not each.is_loss}, trainer.num_sft_steps
    )
    return json.dumps([*(_in_words(each, trainer.num_sft_steps) for each in ends), *shares])


def _in_words(validation: Validation, num_sft_steps: int) -> str:
    when = f"After {step_name(validation.step, num_sft_steps)}" if validation.step else "Before training"
    if validation.is_loss:
        return f"{when}: loss {-validation.reward:.4f}"
    score, prompts = with_error(*by_prompt(validation.rollouts, "reward")), validation.rollouts.prompt.nunique()
    return f"{when}: reward {score} (mean{' and standard error' * ('±' in score)} over {counted(prompts, 'prompt')})"
