"""Which rollouts a page shows, by a fixed rule, and what became of each."""

import itertools
import json
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
import pandas as pd

from nemo_aligner.monitoring.report.chats import in_words, messages_of
from nemo_aligner.monitoring.report.run_files import lines_of, texts_in

MEASURED_PROMPTS, NUM_CHANGED = 100, 25
NUM_STEPS, PROMPTS_OF_A_STEP, NUM_EXTREMES, NUM_UNSOLVED, NUM_RESPONSES = 8, 16, 10, 25, 16
MAX_BYTES, LONGEST_TEXT, SHORTEST_TEXT, LONGEST_VALUE = 12_000_000, 4000, 50, 300

OF_MEASURED = f"The first {MEASURED_PROMPTS} evaluated prompts"
OF_CHANGED = f", and the {NUM_CHANGED} whose mean reward rose most and the {NUM_CHANGED} whose mean reward fell most"
OF_TRAINING = (
    f"From training: the first {PROMPTS_OF_A_STEP} prompts of {NUM_STEPS} evenly spaced steps, the "
    f"{NUM_EXTREMES} prompts with the highest and the {NUM_EXTREMES} with the lowest mean reward, and the "
    f"{NUM_UNSOLVED} most often sampled prompts that never had a response trained on. "
)
OF_TEXTS = "Each prompt shows up to {} responses. Each text shows up to {} characters, from its start and end."
NONE = pd.DataFrame()
_NOT_SHOWN = ("text", "messages", "tools", "rollouts", "_original", "_as_written")  # keys of a record
FRAME = "\n\nEvery prompt begins with\n\n{}\n\nand ends with\n\n{}"


def shown_prompts(
    sampled: pd.DataFrame, measured: Mapping[str, pd.DataFrame], given: pd.DataFrame = NONE, place: str = "validation"
) -> tuple[list[dict], str]:
    """Prompts with their responses, ready for JSON, and the rule by which they were chosen, in words.

    Whole lines with which all prompts begin or end are in the latter instead, unless the prompts are chats.

    Args:
        sampled: rollouts of the training.
        measured: by the name of what made them, rollouts of the same prompts.
        given: responses that the model has learned from, but not made.
        place: what to call the measured prompts.
    """
    rollouts = [_measured(measured, place), _of_training(given, is_given=True), _of_training(sampled)]
    rollouts = pd.concat(rollouts, ignore_index=True)
    lines = list(lines_of(rollouts))
    texts, rollouts["text"], rollouts["record"], rollouts["turns"] = zip(*map(texts_in, lines), strict=True)
    rollouts["of_reward"] = list(map(_values_of_reward, lines))
    chats = {text: messages_of(text) for text in set(texts)}
    before, after = _frame([*chats]) if all(chat == [("", text)] for text, chat in chats.items()) else ("", "")
    rollouts["messages"] = [chats[text] for text in texts]
    if before or after:
        rollouts["messages"] = [[("", text[len(before) : len(text) - len(after)])] for text in texts]
    longest = LONGEST_TEXT
    while True:
        prompts = [_prompt(of_prompt, longest) for _, of_prompt in rollouts.groupby("group", sort=False)]
        if len(json.dumps(prompts)) <= MAX_BYTES or longest < SHORTEST_TEXT:  # the rest is of columns
            break
        longest //= 2
    rule = (OF_MEASURED + (OF_CHANGED if len(measured) > 1 else "") + ". ") if measured else ""
    rule += ("" if sampled.empty and given.empty else OF_TRAINING) + OF_TEXTS.format(NUM_RESPONSES, longest)
    return prompts, rule + (FRAME.format(before, after) if before or after else "")


def validations(heldout: pd.DataFrame) -> dict[str, pd.DataFrame]:
    """The first and the last one, by what the weights were then."""
    if heldout.empty:
        return {}
    steps = sorted({heldout.step.min(), heldout.step.max()})
    return {f"after step {step}" if step else "before training": heldout[heldout.step == step] for step in steps}


def _frame(texts: Sequence[str]) -> tuple[str, str]:
    """The lines that all of these texts begin with, and those that they end with."""
    rows = [text.splitlines(keepends=True) for text in texts]
    if len(rows) < 2:
        return "", ""
    num_first = _num_common(rows)
    num_last = _num_common([row[: num_first - 1 if num_first else None : -1] for row in rows])
    return "".join(rows[0][:num_first]), "".join(rows[0][len(rows[0]) - num_last :])


def _num_common(rows: list[list[str]]) -> int:
    return sum(1 for _ in itertools.takewhile(lambda lines: len(set(lines)) == 1, zip(*rows, strict=False)))


def _measured(measured: Mapping[str, pd.DataFrame], place: str) -> pd.DataFrame:
    if not measured:
        return pd.DataFrame()
    named = enumerate(measured.items())
    rollouts = pd.concat([of.assign(note=name, turn=turn, **_of_group(of, "prompt")) for turn, (name, of) in named])
    means = [of.groupby("prompt").reward.mean() for of in measured.values()]
    gains = (means[-1] - means[0]).dropna().sort_values(kind="stable")
    chosen = {
        *rollouts.prompt.unique()[:MEASURED_PROMPTS],
        *gains[gains < 0].index[:NUM_CHANGED],
        *gains[gains > 0].index[-NUM_CHANGED:],
    }
    is_shown = rollouts.prompt.isin(chosen) & (rollouts.number < max(1, NUM_RESPONSES // len(measured)))
    shown = rollouts[is_shown].sort_values(["prompt", "turn", "number"])
    groups = [(-1, prompt) for prompt in shown.prompt]
    return shown.assign(place=place, group=groups, is_unsolved=False, num_turns=len(measured))


def _of_training(rollouts: pd.DataFrame, is_given: bool = False) -> pd.DataFrame:
    if rollouts.empty:
        return rollouts
    if is_given:  # and the same in each epoch
        rollouts = rollouts.drop_duplicates(["prompt", "number"])
    group = list(zip(rollouts.step, rollouts.prompt, strict=True))
    taught = rollouts.groupby("prompt").trained_on.transform("any")
    rollouts = rollouts.assign(note=what_became(rollouts), group=group, is_unsolved=~taught, turn=0, num_turns=1)
    place = "SFT data" if is_given else "training, step " + (rollouts.step + 1).astype(str)
    rollouts = rollouts.assign(place=place, **_of_group(rollouts, "group"))
    shown = rollouts[rollouts.group.isin(_chosen(rollouts))]
    # those that were trained on come first among the few, which are then in their own order again
    few = shown.sort_values("trained_on", ascending=False, kind="stable").groupby("group").head(NUM_RESPONSES)
    return few.sort_index()


def _of_group(rollouts: pd.DataFrame, key: str) -> dict[str, pd.Series]:
    """Of all responses to a prompt in a step, as not all are shown."""
    rewards = rollouts.groupby(key).reward
    return {"mean_reward": rewards.transform("mean"), "num_responses": rewards.transform("size")}


def _chosen(rollouts: pd.DataFrame) -> set[tuple[int, int]]:
    """Steps and prompts, by the rule."""
    columns = {"step": ("step", "first"), "prompt": ("prompt", "first"), "is_unsolved": ("is_unsolved", "first")}
    groups = rollouts.groupby("group").agg(**columns, reward=("reward", "mean"))
    steps = groups.step.unique()
    spread = steps[np.linspace(0, len(steps) - 1, NUM_STEPS).round().astype(int)]
    by_reward = groups.dropna(subset="reward").sort_values("reward", kind="stable")
    tries = groups[groups.is_unsolved].groupby("prompt").step.agg(["size", "max"])
    hardest = tries.sort_values("size", ascending=False, kind="stable").head(NUM_UNSOLVED)
    return {
        *groups[groups.step.isin(spread)].groupby("step").head(PROMPTS_OF_A_STEP).index,
        *by_reward.drop_duplicates("prompt").head(NUM_EXTREMES).index,
        *by_reward.drop_duplicates("prompt", keep="last").tail(NUM_EXTREMES).index,
        *zip(hardest["max"], hardest.index, strict=True),
    }


def what_became(rollouts: pd.DataFrame) -> np.ndarray:
    """Of each rollout of the training, in a few words."""
    of_kept = rollouts.reward.where(rollouts.kept)
    lowest = of_kept.groupby([rollouts.step, rollouts.prompt]).transform("min").fillna(of_kept.min())
    reasons = {
        "trained on": rollouts.trained_on, "unscored": rollouts.reward.isna(), "truncated": ~rollouts.finished,
        "empty": rollouts.kept, "reward too low": rollouts.reward < lowest,
    }  # fmt: skip
    return np.select(list(reasons.values()), list(reasons), "not needed")


def _prompt(rollouts: pd.DataFrame, longest: int) -> dict:
    first, by_turn = rollouts.iloc[0], rollouts.drop_duplicates("turn").set_index("turn")
    kinds = ["training"] if first.place.startswith("training") else [first.place] if first.place else []
    return {
        "place": first.place,
        "kinds": [*kinds, *(["never trained on"] if first.is_unsolved else [])],
        "messages": [{"role": role, "text": _shortened(text, longest)} for role, text in first.messages],
        "record": {key: _shortened(value, LONGEST_VALUE) for key, value in _others(first.record, first.messages)},
        "numResponses": int(by_turn.num_responses.sum()),
        "rewards": [_number(by_turn.mean_reward.get(turn, np.nan)) for turn in range(int(first.num_turns))],
        "responses": [
            {"turns": _turns(each, longest), "reward": _number(each.reward), "note": each.note}
            | ({"values": each.of_reward} if each.of_reward else {})
            for each in rollouts.itertuples()
        ],
    }


def _values_of_reward(line: Mapping) -> list[str]:
    """Return the parts of a response's reward, and the values and errors that were returned with it, as texts."""
    values = {name: value for name, value in line.items() if name.startswith("reward_")} | (line.get("details") or {})
    texts = {name: f"{value:.4g}" if isinstance(value, float) else str(value) for name, value in values.items()}
    return [f"{name}: {_shortened(text, LONGEST_VALUE)}" for name, text in texts.items() if values[name] is not None]


def _turns(rollout, longest: int) -> list[dict]:
    """A response is a single one, without a role; of an episode, calls are part of the text."""
    turns = [(message["role"], in_words(message)) for message in rollout.turns] or [("", rollout.text)]
    return [{"role": role, "text": _shortened(text, longest // len(turns))} for role, text in turns]


def _others(record: dict, messages: Sequence[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """What the prompt's record says beside the prompt, and beside the responses that it may have come with."""
    texts = [text for _, text in messages]
    for key, value in {**(record.get("_original") or {}), **record}.items():
        words = value.strip() if isinstance(value, str) else ""
        # a few words may be in the prompt by chance
        is_said = words in texts or (len(words.split()) > 3 and any(words in text for text in texts))
        if key == "answer" or not (is_said or key in _NOT_SHOWN):
            yield key, value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _number(value: float) -> float | None:
    """As JSON has it, which knows no NaN."""
    return None if np.isnan(value) else float(f"{value:.4g}")


def _shortened(text: str, longest: int) -> str:
    left_out = len(text) - longest
    return text if left_out <= 0 else f"{text[: longest // 2]}\n[… {left_out} characters …]\n{text[-longest // 2 :]}"
