"""Writes the rollout logs of a run that has not taken place."""

import json
from pathlib import Path


def write_rollouts(run: Path, split: str, rollouts: list[dict], rank: int = 0) -> None:
    usual = {"prompt_index": 0, "number": 0, "prompt": "a", "response": "b", "num_tokens": 1, "finished": True}
    usual |= {"reward": 0.0, "kept": False, "trained_on": False}
    (run / "rollouts").mkdir(parents=True, exist_ok=True)
    lines = [json.dumps({"step": 0, **usual, **rollout}) + "\n" for rollout in rollouts]
    (run / f"rollouts/{split}_rank{rank}.jsonl").write_text("".join(lines))
