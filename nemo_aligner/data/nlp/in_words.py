"""What was understood of a file, in one line, so that a wrong column is seen before a run learns from it."""

from collections import Counter
from itertools import islice

from nemo_aligner.common.flag_names import flag_or_setting
from nemo_aligner.common.words import counted
from nemo_aligner.data.chat.messages import is_trained
from nemo_aligner.data.nlp.chats import as_chat
from nemo_aligner.data.nlp.every_turn import TurnFile
from nemo_aligner.data.nlp.openai_rows import is_preference_pair
from nemo_aligner.data.nlp.original_columns import TURN, user_columns
from nemo_aligner.data.nlp.prompt_forms import Reading
from nemo_aligner.data.nlp.prompt_records import PROMPT_KEYS, RecordForm, read
from nemo_aligner.data.nlp.rollout_file import RolloutFile, has_rewards
from nemo_aligner.errors import quoted

_NUM_READ = 100


def prompts_in_words(path: str, form: RecordForm, with_example: bool = True) -> str:
    """The columns that make the prompt, those that rewards get, and an example, of a file that can be read."""
    form = form.for_file(file := form.open(path))
    readings = [read(record, form) for record in islice(file, _NUM_READ)]
    sources = Counter(_source(reading, form) for _, reading in readings)
    (source, _), *others = sources.most_common()
    record, reading = next(pair for pair in readings if _source(pair[1], form) == source)
    example = f", such as {_prompt(record)}" if with_example else ""
    words = f"from {'the template' if '{' in source else 'the column'} {source}{example}"
    if isinstance(file, TurnFile):
        words = f"from the assistant turns of {counted(len(file.conversations), 'conversation')}{example}"
    if columns := _columns(record, reading):
        words += f"; columns for the reward: {columns}"
    for other, count in others:
        words += f"; {count} of {len(readings)} prompts are from {other}"
    return words + _doubt(record)


def responses_in_words(path: str, form: RecordForm, with_example: bool = True) -> str:
    """How a file of responses is read, judging by its first prompt and the first response to it."""
    file = RolloutFile(path, form)
    first = file[0]
    given = first["rollouts"][0]
    reward = "no reward" if given["reward"] is None else f"reward {given['reward']:g}"
    is_scored = has_rewards(form.open(path), form)
    reward += "" if is_scored else " for all lines, as there is no reward column"
    kind = "chats" if "messages" in first else "raw texts, without a chat template"
    if not with_example:
        return f"responses to {kind}, {'with' if is_scored else 'without'} rewards{_turns(file, form)}"
    answer = quoted(given["response"], 70)
    if "reasoning_content" in given:
        answer += f" after the reasoning {quoted(given['reasoning_content'], 40)}"
    return f"responses to {kind}, such as {_prompt(first)}, answered by {answer}, {reward}{_turns(file, form)}"


def _prompt(record: dict) -> str:
    if "text" in record:
        return quoted(record["text"], 70)
    first, last = record["messages"][0], record["messages"][-1]
    has_system = first is not last and first["role"] == "system"
    return quoted(last["content"], 70) + (
        f" after the system message {quoted(first['content'], 40)}" if has_system else ""
    )


def _turns(file: RolloutFile, form: RecordForm) -> str:
    """How many assistant turns and tool calls are training targets; empty if each line is one plain answer."""
    responses: list[dict] = []
    context: list[dict] = []
    for record in (file[row] for row in range(len(file))):
        for rollout in record["rollouts"]:
            responses += rollout.get("messages", [{"role": "assistant"}])
            context += [each for each in record.get("messages", ()) if each["role"] == "assistant"]
    trained = list(filter(is_trained, responses))
    every = [*context, *(each for each in responses if each["role"] == "assistant")]
    num_trained, num_calls = (sum(len(each.get("tool_calls", ())) for each in turns) for turns in (trained, every))
    if len(every) == sum(len(file[row]["rollouts"]) for row in range(len(file))) and not num_calls:
        return ""
    calls = f" and {num_trained:,} of {num_calls:,} tool calls" if num_calls else ""
    can_add = context and form.assistant_turns != "all" and not is_preference_pair(user_columns(file[0]))
    all_turns = flag_or_setting("--assistant-turns all", "model.data.assistant_turns=all")
    advice = f" ({all_turns} adds the earlier turns)" if can_add else ""
    return f"; the responses hold {len(trained):,} of {len(every):,} assistant turns{calls}{advice}"


def _source(reading: Reading, form: RecordForm) -> str:
    names = dict(form.columns)
    columns = " and ".join(repr(names.get(column, column)) for column in reading.columns)
    return columns if isinstance(reading.prompt, list) else f"{columns} as it is, without a chat template"


def _columns(record: dict, reading: Reading) -> str:
    names = [key for key in user_columns(record) if key not in ("answer", TURN, *PROMPT_KEYS)]
    if "answer" not in record:
        return ", ".join(names)
    origin = f", from {reading.answer_column}" if reading.answer_column not in ("", "answer") else ""
    return ", ".join([f"answer (such as {quoted(str(record['answer']), 40)}{origin})", *names])


def _doubt(record: dict) -> str:
    """What may be wrong with a text that is taken as it is."""
    text, question = record.get("text"), record.get("question")
    if text is None:
        return ""
    chat = as_chat(text or " ")
    if len(chat) > 1 and chat[-1]["role"] == "assistant":
        return "; that text seems to end with the answer, which --columns '{messages: text}' takes out"
    if isinstance(question, str) and question.strip() not in text:
        return "; the question is not in it, which --columns '{context: text}' puts after it"
    return ""
