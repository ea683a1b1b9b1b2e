"""What a run leaves in its folder, as tables: its rollouts and its metrics."""

import hashlib
import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path

import pandas as pd

from nemo_aligner.common.terminal import counting
from nemo_aligner.data.chat.reasoning import mentions_reasoning, without_reasoning
from nemo_aligner.data.labels import LabelSet
from nemo_aligner.data.nlp.own_rows import record_of_line
from nemo_aligner.data.nlp.reference_calls import needs_call
from nemo_aligner.monitoring.report.references import is_shortened, read_references, reference_of, short_form
from nemo_aligner.rewards.graders.labels import deciding_text

PAGE = "report.html"
GREEDY, WARNINGS = "greedy", "warnings"  # splits of the rollout log
VALIDATIONS = ("val", GREEDY)
_DETAIL = "reward/"  # as among a run's metrics
_TRUTH_VALUES = LabelSet.from_entries(["true=yes", "false=no"])
TEXTS = (
    "prompt",
    "response",
    "messages",
    "raw_response",
    "response_tokens",
    "record",
    "chat",
    "details",
    "reasoning_content",
    "reasoning_field",
    "stop_string",
)


def problem_id(prompt: bytes, record: Mapping) -> int:
    """A number that repeats of a prompt share, unless an environment makes different tasks of them. Exact as a float.

    Args:
        prompt: all that the model reads before its response, in any encoding.
    """
    task = str(record.get("_task_index")).encode(errors="replace")
    return int.from_bytes(hashlib.blake2b(prompt + task, digest_size=6).digest(), "big")


def problem_of_line(line: Mapping) -> int:
    """`problem_id` for a line of a rollouts file. From an endpoint, `prompt` is only the chat's last message."""
    record = {**(line.get("record") or {}), **(line.get("opening") or {})}
    return problem_id(json.dumps([line.get("prompt"), record.get("messages"), record.get("tools")]).encode(), record)


def read_rollouts(run: Path, split: str) -> pd.DataFrame:
    """The rollouts of all replicas in the order of steps, prompts and numbers, as `RolloutLog` has written them.

    Columns are the names in a line of the log; `prompt` is the prompt's index. Texts are left out, as they may be
    large; `texts_of` fetches them. The split "val" also has the columns of `with_labels` and, if the run has
    validated greedily, the column `greedy`: the reward of the greedy response to that prompt at that step, or NaN.
    `greedy_<name>` has the same for each of several rewards, and `greedy/<name>` for a value that a reward logs.
    """
    return read_log(run / "rollouts", split)


def read_log(folder: Path, split: str) -> pd.DataFrame:
    """Return the table of `read_rollouts` from any folder with logs, such as one of a run's earlier scores."""
    columns, labels = read_references(folder)
    rollouts = rollout_table(sorted(folder.glob(f"{split}_rank*.jsonl")), columns)
    if rollouts.empty:
        return rollouts
    if "number" not in rollouts:  # in the logs of 0.1.0, all prompts have the same number of responses
        rollouts["number"] = rollouts.groupby(["step", "prompt"]).cumcount()
    if "trained_on" not in rollouts:
        rollouts["trained_on"] = rollouts.kept & rollouts.finished
    rollouts = rollouts.sort_values(["step", "prompt", "number"], ignore_index=True)
    if split != "val":
        return rollouts
    if not (greedy := read_log(folder, GREEDY)).empty:
        names = {name: name.replace("reward", GREEDY, 1) for name in reward_names(greedy)}
        means = greedy.groupby(["step", "prompt"])[[*names]].mean().rename(columns=names)
        rollouts = rollouts.join(means, on=["step", "prompt"])
    return with_labels(rollouts, labels)


def read_warnings(run: Path) -> list[tuple[int, str]]:
    """Return the step and the text of each warning in the terminal that the model is getting worse."""
    path = run / "rollouts" / f"{WARNINGS}_rank0.jsonl"
    lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []  # a run may be writing the last one
    distinct = dict.fromkeys(lines)  # a validation that is repeated warns again
    return [(each["step"], each["text"]) for each in map(json.loads, distinct)]


def with_labels(rollouts: pd.DataFrame, labels: LabelSet | None) -> pd.DataFrame:
    """Return a `rollout_table` with each reference as its label's name, and with two more columns.

    `answered` is the label that the response names, or null, and `names_several` says whether it names several words
    of the set. If `labels` is None, they are looked for among the references. Without any, the table is unchanged.
    """
    if labels is None:
        labels = LabelSet.from_references(rollouts.drop_duplicates("prompt").reference.dropna())
    if not labels:
        return rollouts
    distinct = rollouts.drop_duplicates("said")
    named = {said: [] if is_shortened(said) else labels.named_in(without_reasoning(said)) for said in distinct.said}
    unclear = distinct[[len(named[said]) != 1 for said in distinct.said]]  # a short form has lost its case and lines
    for said, (_, response, *_) in zip(unclear.said, texts_of(unclear), strict=True):
        named[said] = _named_labels(without_reasoning(str(response)), labels)
    # A number without a name, such as -1, marks a row that has no label.
    references = rollouts.reference.dropna().unique()
    names = {text: labels.label_for(text) or (None if labels.values else text) for text in references}
    return rollouts.assign(
        reference=rollouts.reference.map(names),
        answered=rollouts.said.map({said: found[0] for said, found in named.items() if len(found) == 1}).astype(object),
        names_several=rollouts.said.map({said: labels.has_words and len(found) > 1 for said, found in named.items()}),
    )


def _named_labels(text: str, labels: LabelSet) -> list[str]:
    """Return the labels that a response names. For true and false, yes and no count too, as they do for the graders."""
    named = labels.named_in(deciding_text(text, labels))
    if named or not all(map(labels.bare_label, _TRUTH_VALUES.values)):
        return named
    words = _TRUTH_VALUES.named_in(deciding_text(text, _TRUTH_VALUES))
    return [str(labels.bare_label(_TRUTH_VALUES.values[_TRUTH_VALUES.names.index(word)])) for word in words]


def rollout_table(paths: Iterable[Path], reward_columns: Collection[str] = ()) -> pd.DataFrame:
    """The lines of files, without their texts.

    Each also has its `problem_id` under `problem`, and the `short_form` of its prompt's reference answer and of its
    response under `reference` and `said`, and under `reasons` whether the response has reasoning. `needs_call` says
    whether the reference calls a tool, and is null for other kinds of references.
    """
    rows, problems = [], {}
    for path in paths:
        offset = 0
        with open(path, "rb") as file:
            for line in counting(file, f"reading {path} for the summary"):
                if line.endswith(b"\n"):  # a run may be writing the last one
                    values = json.loads(line)
                    rows.append({name: x for name, x in values.items() if name not in TEXTS})
                    of_reward = values.get("details") or {}
                    rows[-1] |= {f"{_DETAIL}{name}": x for name, x in of_reward.items() if isinstance(x, (int, float))}
                    if (index := values.get("prompt_index")) not in problems:
                        reference = reference_of(values.get("record") or {}, reward_columns)
                        problems[index] = {"problem": problem_of_line(values), "reference": reference}
                        problems[index]["needs_call"] = needs_call(record_of_line(values) or {})
                    said = short_form(str(values.get("response") or _calls_as_text(values)))
                    text = str(values.get("raw_response") or values.get("response"))
                    rows[-1]["reasons"] = bool(values.get("reasoning_content")) or mentions_reasoning(text)
                    rows[-1] |= {**problems[index], "said": said, "path": path, "offset": offset}
                offset += len(line)
    rollouts = pd.DataFrame(rows).rename(columns={"prompt_index": "prompt"})
    numbers = [name for name in rollouts if name == "num_tokens" or name.startswith("reward")]
    return rollouts.astype(dict.fromkeys(numbers, float))  # with NaN for null


def texts_of(rollouts: pd.DataFrame) -> Iterator[tuple[str, str, dict, list[dict]]]:
    """Prompt and response of each, what else the prompt's line in its file said, and an episode's messages."""
    return map(texts_in, lines_of(rollouts))


def texts_in(line: Mapping) -> tuple[str, str, dict, list[dict]]:
    """Return the prompt, the response, the prompt's record and an episode's messages in a rollout's line."""
    # earlier versions did not log the record
    return line["prompt"], line["response"], line.get("record", {}), line.get("messages", [])


def lines_of(rollouts: pd.DataFrame) -> Iterator[dict]:
    """Yield each rollout's whole line from its file."""
    for path, offset in zip(rollouts.path, rollouts.offset, strict=True):
        with open(path, "rb") as file:
            file.seek(offset)
            line = json.loads(file.readline())
        yield json.loads(json.dumps(line, ensure_ascii=False).encode(errors="replace"))  # Arrow rejects surrogates


def reward_names(rollouts: pd.DataFrame) -> list[str]:
    """`reward`, if that is a weighted sum its parts `reward_<name>`, and the numbers beside it as `reward/<name>`."""
    return [name for name in rollouts if name.startswith("reward")]


def read_metrics(run: Path) -> dict[str, pd.Series]:
    """Every curve that TensorBoard has of the run, by its name: values by step. Empty if there are none."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator  # slow to import

    events = EventAccumulator(str(run), size_guidance={"scalars": 0}).Reload()
    curves = {}
    for name in events.Tags()["scalars"]:
        points = events.Scalars(name)
        curves[name] = pd.Series([point.value for point in points], [point.step for point in points])
    return curves


def _calls_as_text(line: dict) -> str:
    """Return the tool calls of a logged response, which an endpoint sends apart from its text; empty without any."""
    calls = [call.get("function") for turn in line.get("messages") or () for call in turn.get("tool_calls") or ()]
    return json.dumps(calls) if calls else ""
