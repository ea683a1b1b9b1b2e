"""Reads the validation losses of an SFT run without a reward, and summarizes them for the end of the run."""

import json
from pathlib import Path

import pandas as pd

from nemo_aligner.common.terminal import INDENT

SPLIT = "validation_loss"  # among the logs in a run's folder `rollouts`


def read_losses(rollouts: Path) -> pd.Series:
    """Return the logged validation losses in nats per trained token, indexed by the number of completed steps.

    The series is empty for a run that logs no validation loss.
    """
    path = rollouts / f"{SPLIT}_rank0.jsonl"
    lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []  # a run may be writing the last one
    return pd.Series({each["step"]: each["loss"] for each in map(json.loads, lines)}, dtype=float).dropna()


def losses_in_words(losses: pd.Series) -> list[str]:
    """Return lines for the terminal that summarize the validation losses.

    They give the first and the last loss, the best step unless it is the last, and a warning if step 0 was best.
    """
    if losses.empty:
        return []
    ends = losses.iloc[[0, -1]] if len(losses) > 1 else losses
    changes = " -> ".join(f"{loss:.4f} (step {step})" for step, loss in ends.items())
    lines, best = [f"validation loss {changes}"], best_step(losses)
    if best != losses.index[-1]:
        lines.append(f"best       step {best}, loss {losses[best]:.4f}")
        lines.append(f"{INDENT}the loss has risen since, which may be overfitting")
    if losses.idxmin() == 0 and len(losses) > 1:
        lines.append(
            "caution    no step has a lower validation loss than the start; lower the learning rate, or add data"
        )
    return lines


def best_step(losses: pd.Series) -> int:
    """Return the step with the lowest validation loss. Step 0 has no checkpoint, and counts only if it is alone."""
    return losses[losses.index > 0].idxmin() if losses.index[-1] > 0 else 0


def reasons_to_continue_sft(losses: pd.Series) -> list[str]:
    """Return a phrase that says why more SFT steps may help; [] unless the last validation loss is the lowest."""
    if len(losses) < 2 or losses.idxmin() != losses.index[-1]:
        return []
    return [f"the validation loss fell by {losses.iloc[-2] - losses.iloc[-1]:.4f} since step {losses.index[-2]}"]
