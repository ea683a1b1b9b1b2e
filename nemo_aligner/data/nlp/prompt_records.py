"""The one reading of a row: its prompt, its reference answer and the columns that rewards get.

All raise ValueError with the problem and its fix, without the place.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any

from omegaconf import DictConfig, OmegaConf

from nemo_aligner.common.literal_text import unprotected
from nemo_aligner.common.log import note_once, warn_once
from nemo_aligner.data.chat.response_format import with_instruction
from nemo_aligner.data.chat.shared_prompt import SharedPrompt
from nemo_aligner.data.files.records import RecordFile
from nemo_aligner.data.labels import LabelSet
from nemo_aligner.data.nlp.chats import is_chat, without_nulls
from nemo_aligner.data.nlp.choices import first_number, has_numbered_answer, may_be_option
from nemo_aligner.data.nlp.columns import MISSING, VARIABLE_PREFIX, mapping_advice, parsed, value_of
from nemo_aligner.data.nlp.every_turn import TurnFile
from nemo_aligner.data.nlp.openai_rows import PREFERRED, has_item, remembering, with_preferred_completion
from nemo_aligner.data.nlp.original_columns import ORIGINAL, TASK_INDEX, TURN, keeping_originals, originals_of
from nemo_aligner.data.nlp.own_rows import EXAMPLE_MARKS, LINE_KEYS, is_example, record_of_line
from nemo_aligner.data.nlp.prompt_forms import (
    CHATS,
    KNOWN,
    AnswerMarks,
    Reading,
    as_it_is,
    has_prompt,
    is_prompt,
    read_form,
    with_its_parts,
    without_second_template,
)
from nemo_aligner.data.nlp.template_columns import mapped_variables
from nemo_aligner.data.nlp.template_kwargs import RESERVED, checked_defaults, with_defaults
from nemo_aligner.data.nlp.tool_datasets import with_standard_prompt
from nemo_aligner.data.settings import DataSettings, saved_labels, saved_schema
from nemo_aligner.errors import ConfigError

LONGEST = 10_000_000  # characters of a prompt
_NUM_PROBED = 100  # rows in which answers that are numbers of options are looked for
_SYSTEM = ("system", "system_prompt")
_OF_TEMPLATE = ("tools", "chat_template_kwargs")  # columns that chat templates ask for
PROMPT_KEYS = ("text", "messages", *_OF_TEMPLATE)  # what determines the prompt
RESPONSE_KEYS = ("response", "completion", "response_tokens", "finished", "reward", "score")


@dataclass(frozen=True)
class RecordForm:
    """How records are to be read.

    Attributes:
        columns: pairs of a key and the name that the file has for it; `model.data.columns`.
        system_prompt: begins chats that have no system message; `model.data.system_prompt`.
        encoding, delimiter: of the file; see `RecordFile`.
        replaced_system_prompt: a system prompt that was added to the chats earlier, and that `system_prompt` replaces.
        system_column, allow_empty_prompts, assistant_turns, every_turn, accepted_answers, several_answers,
            whole_lists, context_columns: see `DataSettings`.
        chat_template_kwargs: the setting of that name as JSON; "" if it has no entries.
        keeps_originals: whether records keep the original columns of their rows under `ORIGINAL`. All commands set it.
        target_labels: the label set, if SFT learns its names.
        response_format: the JSON Schema that the system message asks for, as text; "" without one.
        labelled_column: the ClassLabel column of the references, if its rows without a label are left out.
        answer_marks: of the model's chat template, at which a whole chat in raw text is split; see `read_form`.
        added_prompt: the example turns and the wording that all chats get, from `SharedPrompt.saved`; "" without any.
        first_choice: the number of the first option, if answers are numbers; None until `for_file` has found it.
    """

    columns: tuple[tuple[str, str], ...] = ()
    system_prompt: str | None = None
    encoding: str | None = None
    delimiter: str | None = None
    replaced_system_prompt: str | None = None
    system_column: bool = True
    allow_empty_prompts: bool = False
    assistant_turns: str = "last"
    # The repr identifies saved rewards, so a new field stays out of it.
    keeps_originals: bool = field(default=False, repr=False)
    chat_template_kwargs: str = field(default="", repr=False)
    accepted_answers: bool = field(default=False, repr=False)
    several_answers: bool = field(default=False, repr=False)
    target_labels: LabelSet | None = field(default=None, repr=False)
    response_format: str = field(default="", repr=False)
    labelled_column: str | None = field(default=None, repr=False)
    whole_lists: bool = field(default=False, repr=False)
    every_turn: bool = field(default=False, repr=False)
    answer_marks: AnswerMarks | None = field(default=None, repr=False)
    added_prompt: str = field(default="", repr=False)
    first_choice: int | None = field(default=None, repr=False)
    context_columns: bool = field(default=True, repr=False)

    def identity(self) -> dict[str, object]:
        """Return what saved responses depend on, by the fields' names.

        A field outside the `repr` is None while it has its default, which equals its absence from a stored job.
        Fields that no flag of a job sets are left out.
        """
        in_repr = {each.name: getattr(self, each.name) for each in dataclasses.fields(self) if each.repr}
        added = "chat_template_kwargs", "response_format", "labelled_column", "every_turn", "answer_marks"
        return (
            in_repr
            | {name: getattr(self, name) or None for name in (*added, "added_prompt")}
            | {"first_choice": self.first_choice}
        )

    def with_settings(self, settings: Mapping[str, Any]) -> "RecordForm":
        """Return a copy with these settings of `model.data` in place of its own. Other keys are ignored."""
        data: Any = {each.name: settings[each.name] for each in dataclasses.fields(self) if each.name in settings}
        other = RecordForm.of(data)
        return replace(self, **{name: getattr(other, name) for name in data})

    def open(self, path: str) -> RecordFile:
        """Return the rows of a file that are read in this form. Raises ConfigError as `RecordFile` does."""
        file = RecordFile(path, self.encoding, self.delimiter)
        for name, problem in file.unreadable.items():
            if name in columns_to_check([name], self) or name.lower() in (*RESPONSE_KEYS, *_SYSTEM):
                raise ConfigError(problem)
            warn_once(f"{problem}; until then, the column is left out")
        file = file if self.labelled_column is None else file.labelled(self.labelled_column)
        if not self.every_turn:
            return file
        # Forms that differ only in other fields share one count of the turns.
        return TurnFile(file, RecordForm(self.columns, allow_empty_prompts=self.allow_empty_prompts))

    def for_file(self, file: RecordFile) -> "RecordForm":
        """Return the form for the rows of `file`, with the number from which its answers count the options.

        Raises ConfigError if its answers are such numbers, and neither they nor `first_choice` show that.
        """
        return self if self.first_choice is not None else replace(self, first_choice=_first_choice(file, self))

    @classmethod
    def of(cls, data: DictConfig) -> "RecordForm":
        """That of `model.data`."""
        settings = DataSettings.view(data)
        pairs, marks = _column_pairs(settings.columns), unprotected([*(settings.answer_marks or ())])
        return cls(
            pairs,
            unprotected(settings.system_prompt),
            settings.encoding,
            settings.delimiter,
            system_column=settings.system_column,
            allow_empty_prompts=settings.allow_empty_prompts,
            assistant_turns=settings.assistant_turns,
            every_turn=settings.every_turn,
            keeps_originals=True,
            chat_template_kwargs=checked_defaults(_plain(settings.chat_template_kwargs)),
            accepted_answers=bool(settings.accepted_answers),
            several_answers=bool(settings.several_answers),
            whole_lists=bool(settings.whole_lists) and not settings.accepted_answers,
            target_labels=saved_labels(data) if settings.sft_on_labels else None,
            response_format=saved_schema(data),
            labelled_column=unprotected(settings.labelled_column) or None,
            answer_marks=(marks[0], marks[1], marks[2]) if marks else None,
            added_prompt=settings.added_prompt or "",
            first_choice=settings.first_choice,
            context_columns=settings.context_columns,
        )

    def mapped(self, row: dict) -> dict:
        """The fields of a row's prompt under our names.

        Our own outputs lack some of the prompt file's columns, so entries of `columns` that they have been through
        already are left out.
        """
        if self.every_turn and TURN in row:
            return row
        if (record := record_of_line(row)) is None:
            if self._is_under_item(row):
                renamed = _renamed({**row, **row["item"]}, self.columns)
                fields = {key: value for key, value in renamed.items() if key != "item" or key in row["item"]}
            else:
                fields = _renamed(row, _applicable(row, self.columns) if is_example(row) else self.columns)
            fields = with_preferred_completion(fields)
            before = {**fields, "tools": without_nulls(parsed(fields.get("tools")))}
            return keeping_originals(before if fields.get("tools") else fields, with_standard_prompt(fields), ["tools"])
        if ("text", "prompt") in self.columns and isinstance(row.get("prompt"), str):
            record = {**{key: record[key] for key in record if key != "messages"}, "text": row["prompt"]}
        may_lack = {*record, *PROMPT_KEYS, *RESPONSE_KEYS, *(dict(self.columns) if "step" in row else ())}
        pairs = [(key, name) for key, name in self.columns if key not in may_lack or _can_map(record, key, name)]
        return _renamed(record, [pair for pair in pairs if pair != ("text", "prompt")])

    def _is_under_item(self, row: dict) -> bool:
        """Return whether a row has no prompt unless the object under `item` is opened."""
        if not has_item(row) or self.allow_empty_prompts or has_prompt(row):
            return False
        return not all(_can_map(row, *pair) for pair in self.columns) or not has_prompt(_renamed(row, self.columns))

    def remembering(self, record: dict, row: dict) -> dict:
        """Return the record of a row, with what `item_of` needs to restore that row."""
        if not self.keeps_originals:
            return record
        if (own := record_of_line(row)) is not None:
            row = {key: value for key, value in own.items() if key != "text" or "messages" not in own}
        elif self._is_under_item(row):
            row = {"item": row["item"]}
        mapped = {key: record[key] for key, _ in self.columns if key in record and key not in PROMPT_KEYS}
        return remembering(record, row, mapped)


AS_IT_IS = RecordForm()
_saved_prompt = functools.cache(SharedPrompt.from_saved)


@functools.lru_cache(maxsize=16)  # a run opens each file several times
def _first_choice(file: RecordFile, form: RecordForm) -> int | None:
    def questions(rows: Iterable[dict]) -> Iterator[dict]:
        for row in rows:
            with contextlib.suppress(ValueError):  # reading the row reports it
                if not (is_chat((fields := form.mapped(row)).get("messages")) or "text" in fields):
                    yield {**fields, **fields["question"]} if isinstance(fields.get("question"), dict) else fields

    names = [*file.columns, *(key for key, _ in form.columns)]
    if not any(map(may_be_option, names)) or not any(map(has_numbered_answer, questions(islice(file, _NUM_PROBED)))):
        return None
    if (first := first_number(questions(file))) is None:
        raise ConfigError(
            f"{file.source}: the answers are numbers of options, but none shows whether the first option is 0 or 1; "
            "give --first-choice 0 or --first-choice 1 (model.data.first_choice)"
        )
    return first


def _column_pairs(columns: object) -> tuple[tuple[str, str], ...]:
    """The entries of `model.data.columns`. Raises ConfigError unless it maps names to texts."""
    columns = _plain(columns) or {}
    if isinstance(columns, str):
        raise ConfigError(
            f"model.data.columns={columns!r} is a text; without quotes around the braces it is a mapping: "
            f"'model.data.columns={columns}'"
        )
    if not isinstance(columns, Mapping):
        raise ConfigError(f"model.data.columns={columns!r} is not a mapping, such as {{answer: label}}")
    for key, name in columns.items():
        if not (isinstance(key, str) and isinstance(name, str)):
            raise ConfigError(f"--columns (model.data.columns): {mapping_advice(key, name)}")
        variable = key.removeprefix(VARIABLE_PREFIX)
        if variable != key and (variable in RESERVED or not variable.isidentifier()):
            raise ConfigError(
                f"--columns (model.data.columns): {variable!r} cannot be a template variable; remove {key}"
            )
    return tuple(columns.items())


def _plain(value: object) -> object:
    return unprotected(OmegaConf.to_container(value, resolve=True) if OmegaConf.is_config(value) else value)


def _renamed(record: dict, columns: Sequence[tuple[str, str]]) -> dict:
    """What has a key of its own is moved, a part of something else is copied."""
    if not columns:
        return record
    source = {**record, **originals_of(record)}
    named = {key: value_of(source, name, key) for key, name in columns}
    names = [name for _, name in columns]
    moved = {*named, *names}
    if "messages" in named and is_chat(record.get("prompt")):
        moved.add("prompt")  # which would be the chat otherwise
    renamed = {**named, **{key: value for key, value in record.items() if key not in moved}}
    return keeping_originals(record, renamed, [key for key in named if key in "".join(names)])


def _can_map(record: dict, key: str, name: str) -> bool:
    try:
        value_of({**record, **originals_of(record)}, name, key)
    except ValueError:
        return False
    return True


def _applicable(example: dict, columns: Sequence[tuple[str, str]]) -> list[tuple[str, str]]:
    """The entries whose columns a row of a generated dataset has. Warns of the others, which may be typos."""
    usable = [(key, name) for key, name in columns if _can_map(example, key, name)]
    if unused := {key: name for key, name in columns if (key, name) not in usable}:
        warn_once(
            f"--columns {unused} is not applied to rows that lack these columns and have only those of a generated "
            f"dataset, {sorted(example.keys() - {ORIGINAL})}; if that is a file of yours, correct the names"
        )
    return usable


def columns_to_check(names: Iterable[str], form: RecordForm) -> set[str]:
    """Those that may have a part in the prompt, and that records may have besides the ones that are given."""
    used = "".join(name for _, name in form.columns)
    given = {name for name in names if name.lower() in KNOWN or may_be_option(name) or name in used}
    return {
        *given,
        *KNOWN,
        *_SYSTEM,
        *_OF_TEMPLATE,
        *LINE_KEYS,
        *EXAMPLE_MARKS,
        "traj",
        "functions",
        "item",
        PREFERRED,
        ORIGINAL,
        TASK_INDEX,
    }


def with_prompt(record: dict, form: RecordForm = AS_IT_IS) -> dict:
    """The record with the prompt as a string under `text`, or as a chat under `messages`, in one of these alone.

    A chat is a list of objects with strings under `role` and `content`; its last message is not the model's. `answer`
    has the right answer, if there is one. A record that was read stays as it is when it is read again.

    Raises:
        ValueError: if there is no prompt, or it cannot be used; with the fix.
    """
    return read(record, form)[0]


def read(record: dict, form: RecordForm) -> tuple[dict, Reading]:
    """`with_prompt`, and what it understood."""
    prompt, reading = read_mapped(form.mapped(record), form)
    return form.remembering(prompt, record), reading


def read_mapped(record: dict, form: RecordForm) -> tuple[dict, Reading]:
    """As `read`, for the result of `RecordForm.mapped`."""
    given, record = record, {key: value for key, value in record.items() if not key.startswith(VARIABLE_PREFIX)}
    try:
        variables = mapped_variables(given)
        if form.allow_empty_prompts and not has_prompt(record):
            record = {**record, "messages": [{"role": "user", "content": ""}]}
        is_text = "text" in record and any(key == "text" for key, _ in form.columns)
        marks, first = form.answer_marks, form.first_choice
        reading = as_it_is(record, marks) if is_text else read_form(record, marks, first)
        mapped = dict(form.columns).get("messages")
        if "{" not in (mapped or ""):  # a template is the whole message
            reading = with_its_parts(reading, record, first, mapped if form.context_columns else None)
        reading = without_second_template(reading, record, form.answer_marks)
        tools = {key: without_nulls(parsed(record[key])) for key in _OF_TEMPLATE if record.get(key)}
    except RecursionError:
        raise ValueError("a chat nested too deeply to be read; flatten it") from None
    prompt = reading.prompt
    texts = [prompt] if isinstance(prompt, str) else [message["content"] for message in prompt]
    _check_texts("text" if isinstance(prompt, str) else "messages", texts)
    others = {key: record[key] for key in record if not _is_prompt(key, record[key], reading)}
    others = _with_answer(others | _tests_of(record), reading)
    # Rewards get the prompt in any case, and the record of a chat gets its rendered `text` later.
    read_as_prompt = {"prompt", "messages", *(["text"] if isinstance(prompt, str) else [])}
    others = keeping_originals({key: record[key] for key in record if key not in read_as_prompt}, others)
    originals = others.pop(ORIGINAL, {})
    if (name := dict(form.columns).get("answer", "")) in originals.keys() - {*others, *CHATS, *PROMPT_KEYS}:
        others[name] = originals.pop(name)  # scripts find it in records under its own name
    others |= {ORIGINAL: originals} if originals and form.keeps_originals else {}
    if isinstance(prompt, str):
        check_raw_text(prompt, form.system_prompt, form.chat_template_kwargs or variables, form.added_prompt)
        if form.response_format:
            note_once("format     the schema checks the answers, but is not added to raw text; ask for it there")
        return {"text": prompt, **others}, reading
    if not prompt[-1]["content"].strip() and prompt[-1]["role"] == "user" and not form.allow_empty_prompts:
        raise ValueError("the question is empty; write it, or remove the record")
    if form.replaced_system_prompt and prompt[0] == {"role": "system", "content": form.replaced_system_prompt}:
        prompt = prompt[1:]
    system_keys = _SYSTEM if form.system_column else ()
    system = next((record[key] for key in system_keys if isinstance(record.get(key), str)), "") or form.system_prompt
    if system and prompt[0]["role"] != "system":
        prompt = [{"role": "system", "content": system}, *prompt]
        reading = replace(
            reading, columns=(*(key for key in system_keys if record.get(key) == system), *reading.columns)
        )
    if (added := _saved_prompt(form.added_prompt)) is not None:
        prompt, _ = added.added_to(prompt, {})
    if form.response_format:
        prompt = with_instruction(prompt, form.response_format)
    if kwargs := with_defaults(tools.get("chat_template_kwargs"), form.chat_template_kwargs) | variables:
        tools["chat_template_kwargs"] = kwargs
    return {"messages": prompt, **others, **tools}, reading


def check_raw_text(text: str, system_prompt: str | None, variables: object, added_prompt: str = "") -> None:
    """Raise ConfigError if a prompt that reaches the model as this raw text would lose what was given with it."""
    is_dropped = bool(system_prompt) and str(system_prompt).strip() not in text
    given = {"the system prompt": is_dropped, "chat_template_kwargs": variables, "the model's prompt": added_prompt}
    for name in filter(given.get, given):
        raise ConfigError(
            f"{name} cannot apply to a prompt that is raw text or in a chat template already; leave that out (with "
            "--plain-prompt if the model carries it), or, for a model with a chat template, make a question in the "
            "column `text` a message with --columns '{messages: text}'"
        )


def _is_prompt(key: str, value, reading: Reading) -> bool:
    """Whether it has become the prompt, or would be taken for it when the record is read again."""
    if key not in CHATS:
        return key == "text"
    if key == "messages" and value is None:  # in a table that has chats in other rows
        return True
    return (key in reading.columns and not isinstance(value, str)) or (value is not None and is_prompt(key, value))


def _tests_of(record: dict) -> dict:
    """HumanEval's and MBPP's unit tests under the name that the code grader takes."""
    tests = record.get("test_list") or (record.get("entry_point") and record.get("test"))
    return {"tests": tests} if tests and record.get("tests") is None else {}


def _with_answer(record: dict, reading: Reading) -> dict:
    """The answer under the name that the graders know; what it has in another form stays, too."""
    if reading.answer is MISSING:
        return record
    return {**record, "answer": reading.answer}


def _check_texts(key: str, texts: list[str]) -> None:
    length = sum(map(len, texts))
    if length > LONGEST:
        raise ValueError(f"a prompt of {length:,} characters; the longest may have {LONGEST:,}")
    for text in texts:
        try:
            text.encode()
        except UnicodeEncodeError as error:
            raise ValueError(
                f'"{key}" holds {text[error.start]!r}, half of a surrogate pair; write both halves, or the character'
            ) from None
