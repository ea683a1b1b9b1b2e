"""The validation losses of an SFT run without a reward: its log, and the lines with which it ends."""

import json
from pathlib import Path

import pandas as pd

from nemo_aligner.terminal import INDENT

SPLIT = "validation_loss"  # among the logs in a run's folder `rollouts`


def read_losses(rollouts: Path) -> pd.Series:
    """Nats per trained token, by the number of steps that were done; empty for other runs."""
    path = rollouts / f"{SPLIT}_rank0.jsonl"
    lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []  # a run may be writing the last one
    return pd.Series({each["step"]: each["loss"] for each in map(json.loads, lines)}, dtype=float).dropna()


def losses_in_words(losses: pd.Series) -> list[str]:
    """The first and the last loss, the best step unless it is the last, and whether the start was better."""
    if losses.empty:
        return []
    ends = losses.iloc[[0, -1]] if len(losses) > 1 else losses
    changes = " -> ".join(f"{loss:.4f} (step {step})" for step, loss in ends.items())
    lines, best = [f"validation loss {changes}"], best_step(losses)
    if best != losses.index[-1]:
        lines.append(f"best       step {best}, loss {losses[best]:.4f}")
        lines.append(f"{INDENT}the loss has risen since, which may be overfitting")
    if losses.idxmin() == 0 and len(losses) > 1:
        lines.append("result     no step has a lower validation loss than the start; lower --lr, or add data")
    return lines


def best_step(losses: pd.Series) -> int:
    """That of the best checkpoint; the start has none."""
    return losses[losses.index > 0].idxmin() if losses.index[-1] > 0 else 0


def reasons_to_continue_sft(losses: pd.Series) -> list[str]:
    """Why more steps may help, in words; nothing unless the last loss is the lowest."""
    if len(losses) < 2 or losses.idxmin() != losses.index[-1]:
        return []
    return [f"the validation loss fell by {losses.iloc[-2] - losses.iloc[-1]:.4f} since step {losses.index[-2]}"]
