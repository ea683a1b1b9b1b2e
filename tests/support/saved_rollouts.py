"""Reads the journal of an interrupted training step with `json` alone."""

import json


def saved_rollouts(folder, split="train", step=0) -> list[dict]:
    """The `response` tokens and the `reward` of each rollout, in order."""
    _, *events = map(json.loads, (folder / f"unscored_{split}_step{step}_rank0.journal").read_text().splitlines())
    rewards = {(index, number): each["reward"] for event in events for index, number, each in event.get("rewards", ())}
    lines = [event["response"] for event in events if "response" in event]
    return [
        {"response": line["tokens"]["response"], "reward": rewards.get((line["prompt_index"], line["number"]))}
        for line in lines
    ]
