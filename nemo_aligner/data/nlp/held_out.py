"""Which prompts are held out: known by their content, and the same ones for as long as a run lasts."""

import contextlib
import functools
import json
import math
import shutil
from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b
from itertools import zip_longest
from pathlib import Path

import numpy as np
from omegaconf import DictConfig

from nemo_aligner.common.log import note
from nemo_aligner.common.terminal import counting
from nemo_aligner.data.nlp.chats import as_chat
from nemo_aligner.data.nlp.original_columns import TASK_INDEX
from nemo_aligner.data.nlp.prompt_records import PROMPT_KEYS, RecordForm
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.data.settings import DataSettings
from nemo_aligner.errors import ConfigError

_VERSIONS = "versions.json"
_SYSTEM_PROMPT = "system_prompt.json"  # the one that the files have got
_SPLITS = ("train", "validation", "test")
_ENCODER = json.JSONEncoder(sort_keys=True)
# With another salt, a run would validate on prompts that the runs before it were trained on.
_SALT = (1234).to_bytes(8, "big")

Split = tuple[np.ndarray, np.ndarray, np.ndarray]  # rows of a file for training, validation and test


def content_of(record: dict, system_prompt: str | None = None) -> str:
    """What tells its prompt from others; `system_prompt` is the one that all chats without their own have got."""
    record = _bare(record, system_prompt)
    keys = [key for key in PROMPT_KEYS if key != "text" or "messages" not in record]  # then that is the chat, rendered
    keys += [TASK_INDEX] if TASK_INDEX in record else []
    return _ENCODER.encode({key: record.get(key) for key in keys})


def split_rows(splits_string: str | None, num_rows: int) -> list[np.ndarray]:
    """Split rows 0 ... num_rows - 1 into three contiguous pieces in the proportions of a string such as "98,1,1"."""
    try:
        shares = [float(share) for share in str(splits_string).replace("/", ",").split(",")]
    except ValueError:
        shares = []
    if len(shares) != 3 or min(shares) < 0 or not 0 < sum(shares) < math.inf:
        raise ValueError(
            f"model.data.splits_string={splits_string!r} must be three numbers, not all 0, such as 98,1,1, to divide a "
            "list of files; or set model.data.held_out to a number of prompts, or name the files of train, validation "
            "and test in model.data.data_prefix"
        )
    bounds = np.rint(np.cumsum(shares[:2]) / sum(shares) * num_rows).astype(int)
    return np.split(np.arange(num_rows), bounds)


def split_files(files: Sequence, data: DictConfig, splits_string: str | None) -> list[Split]:
    """The split of each file of a list, as `model.data` has it.

    Raises:
        ValueError: it is not set, or twice.
    """
    held_out = DataSettings.view(data).held_out
    if held_out is None:
        return [_split_in_order(file, splits_string) for file in files]
    if data.get("data_impl") == "mmap":
        raise ValueError("model.data.held_out is for prompt files; set model.data.splits_string for tokenized ones")
    if splits_string is not None:
        raise ValueError(
            f"model.data.held_out={held_out} and splits_string={splits_string} exclude each other; set one"
        )
    return _sample_held_out(files, held_out, RecordForm.of(data).system_prompt)


def _last_turns(file: Sequence) -> np.ndarray:
    return file.last_turns if isinstance(file, PromptFile) else np.arange(len(file))


def _split_in_order(file: Sequence, splits_string: str | None) -> Split:
    """Return the rows of each share of a file, with all turns of a conversation in the same share."""
    rows = np.arange(len(file))
    starts = np.append(0, np.flatnonzero(_last_turns(file) == rows) + 1)  # of each conversation, and then the end
    train, validation, _ = split_rows(splits_string, len(starts) - 1)
    return tuple(np.split(rows, starts[[len(train), len(train) + len(validation)]]))


def _sample_held_out(files: Sequence, count: int, system_prompt: str | None) -> list[Split]:
    """Hold out `count` different prompts, which only their content determines, and nothing for the test.

    Prompts that are equal to a held-out one are left out of the training. The turns of a conversation are held out
    together, so the last conversation may add a few prompts to `count`.

    Raises:
        ValueError: if that leaves nothing to train on.
    """
    digests = [digests_of(file, system_prompt) for file in files]
    different = np.unique(np.concatenate(digests))
    if count >= len(different):
        raise ValueError(f"model.data.held_out={count} must be less than the {len(different)} different prompts")
    ranks = [of_file[_last_turns(file)] for file, of_file in zip(files, digests, strict=True)]
    order = np.argsort(np.concatenate(ranks), kind="stable")
    new_prompts = order[np.sort(np.unique(np.concatenate(digests)[order], return_index=True)[1])]
    last_rank = np.concatenate(ranks)[new_prompts[count - 1]]
    held_rows = [np.flatnonzero(of_file <= last_rank) for of_file in ranks]
    held_out = np.unique(np.concatenate([of_file[rows] for of_file, rows in zip(digests, held_rows, strict=True)]))
    if len(held_out) == len(different):
        raise ValueError(
            f"model.data.held_out={count} leaves no conversation to train on; lower it, or add conversations"
        )
    left, splits = held_out, []
    for of_file, rows in zip(digests, held_rows, strict=True):
        firsts = rows[np.sort(np.intersect1d(left, of_file[rows], return_indices=True)[2])]
        splits.append((np.flatnonzero(~np.isin(of_file, held_out)), firsts.astype(int), np.arange(0)))
        left = np.setdiff1d(left, of_file[rows])
    return splits


@functools.lru_cache(maxsize=16)  # a run needs them to check its configuration, and to build its data
def digests_of(file: Sequence[dict], system_prompt: str | None) -> np.ndarray:
    """A number for the content of each prompt of a file, as in `_digests`."""
    records = file.prompts_alone() if isinstance(file, PromptFile) else file
    return _digests(counting(records, "looking for duplicate prompts", len(file)), system_prompt)


def is_among(file: Sequence[dict], others: Iterable[Sequence[dict]]) -> np.ndarray:
    """Return whether each prompt of a file is also in one of the `others`, as bool [len(file)]."""
    return np.isin(_digests_as_read(file), np.concatenate([_digests_as_read(other) for other in others]))


@functools.lru_cache(maxsize=16)
def _digests_as_read(file: Sequence[dict]) -> np.ndarray:
    """Return digests that include the run's template variables, which a file of responses cannot leave out."""
    records = file.read(range(len(file))) if isinstance(file, PromptFile) else file
    return _digests(map(_as_text, counting(records, "looking for validation prompts", len(file))), None)


def _as_text(record: dict) -> dict:
    """Return a chat of one message as raw text, because two files may give the same question in these two forms."""
    messages = record.get("messages") or ()
    if len(messages) != 1:
        return record
    return {key: value for key, value in record.items() if key != "messages"} | {"text": messages[0]["content"]}


def _digests(records: Iterable[dict], system_prompt: str | None) -> np.ndarray:
    """Return a number for the content of each prompt, as evenly distributed uint64."""
    texts = (content_of(record, system_prompt).encode() for record in records)
    digests = (blake2b(text, digest_size=8, salt=_SALT).digest() for text in texts)
    return np.array([int.from_bytes(digest, "big") for digest in digests], np.uint64)


def _other_rows(files: Sequence[PromptFile], held_out: Sequence[dict], system_prompt: str | None) -> list[np.ndarray]:
    """Return the rows of each file that are not among the `held_out` prompts.

    A prompt that no file has is recognized by its system and user messages, since an edit or a corrected reader may
    have changed only its tools or its calls.
    """
    digests, of_held_out = [digests_of(file, system_prompt) for file in files], _digests(held_out, system_prompt)
    is_found = np.isin(of_held_out, np.concatenate(digests))
    missing = {_question_key(each, system_prompt) for each, found in zip(held_out, is_found, strict=True) if not found}
    others = [np.flatnonzero(~np.isin(of_file, of_held_out)) for of_file in digests]
    if not missing:
        return others
    unlike = [
        rows[np.array([_question_key(record, system_prompt) not in missing for record in file.read(rows)], bool)]
        for file, rows in zip(files, others, strict=True)
    ]
    if num_alike := sum(map(len, others)) - sum(map(len, unlike)):
        note(f"skipped    {num_alike:,} prompts that have the system and user messages of a validation prompt")
    return unlike


def _question_key(record: dict, system_prompt: str | None) -> str:
    """Return a key that is equal for prompts with the same system and user messages, and the same task index."""
    messages = _bare(record, system_prompt).get("messages", ())
    texts = [_decoded(message["content"]) for message in messages if message["role"] in ("system", "user")]
    return _ENCODER.encode([texts or [record.get("text")], record.get(TASK_INDEX)])


def _decoded(content: str) -> str:
    """Return the text of a message whose content may still be JSON, as 0.12.0 read a table's `Json()` values."""
    with contextlib.suppress(ValueError, TypeError, RecursionError):  # other JSON is the user's text
        if isinstance(value := json.loads(content), str | list):
            return _decoded(as_chat([{"role": "user", "content": value}])[0]["content"])
    return content


def kept_folder(run: Path) -> Path:
    """Return the folder in which a run keeps the prompts that it holds out."""
    return run / "rollouts" / "held_out"


def count_kept(run: Path) -> int:
    """Return the number of validation prompts that a run keeps; 0 if it keeps none."""
    return sum(path.read_bytes().count(b"\n") for path in kept_folder(run).glob("validation*.jsonl"))


class KeptPrompts:
    """The prompts that a run holds out, in its folder, as prompt files `validation.jsonl` and `test.jsonl`.

    Args:
        folder: of these files.
        is_resumed: whether the run goes on with the data settings with which it began.
        writes: whether this process writes the files.
        num_trained: training prompts of a resumed run when it began.
    """

    def __init__(self, folder: Path, is_resumed: bool, writes: bool, num_trained: int | None = None):
        self._folder, self._is_resumed, self._writes, self._num_trained = folder, is_resumed, writes, num_trained
        self._has_begun = is_resumed and folder.exists()

    def restored(
        self, files: Sequence[PromptFile], splits: Sequence[Split], data: DictConfig
    ) -> list[list[tuple[PromptFile, np.ndarray]]]:
        """For each file the prompts of each split, as a file and rows of it.

        If the files have changed since the run began, what was held out then stays so, and all else is trained on.
        """
        lacks_record = self._is_resumed and not self._has_begun and DataSettings.view(data).splits_string is not None
        if lacks_record and self._num_trained != sum(len(split[0]) for split in splits):
            raise ConfigError(
                f"{', '.join(file.path for file in files)}: changed since the run began. The release that started it "
                "did not record the validation set, which may now be trained on; restore the files, or start a new run"
            )
        chosen = [[(file, rows) for rows in split] for file, split in zip(files, splits, strict=True)]
        form = RecordForm.of(data)
        prompt = form.system_prompt
        if not self._has_begun:
            num_copies = sum(map(len, files)) - sum(len(rows) for split in splits for rows in split)
            if num_copies > 0 and DataSettings.view(data).held_out is not None:
                note(f"skipped    {num_copies:,} prompts that duplicate a validation prompt")
            held_out = {
                _name(split, number): of_file[_SPLITS.index(split)]
                for number, of_file in enumerate(chosen)
                for split in _SPLITS[1:]
            }
            self._write(held_out, prompt)
            return chosen
        kept = [[self._kept(_name(split, number), form) for split in _SPLITS[1:]] for number in range(len(files))]
        before = [_digests(_as_in_file(file), prompt).tolist() for of_file in kept for file in of_file]
        records = (_as_in_file(file).read(rows) for of_file in chosen for file, rows in of_file[1:])
        now = [_digests(each, prompt).tolist() for each in records]
        if before == now:
            return chosen
        note(
            f"{', '.join(file.path for file in files)}: changed since the run began, or this version reads or "
            f"splits it differently; the original validation set (in {self._folder}) stays held out, and all "
            "other prompts are trained on"
        )
        trained = _other_rows(files, [x for of_file in kept for file in of_file for x in _as_in_file(file)], prompt)
        return [
            [(file, rows), *((each, np.arange(len(each))) for each in of_file)]
            for file, rows, of_file in zip(files, trained, kept, strict=True)
        ]

    def restored_by_name(
        self, files: Mapping[str, Sequence[PromptFile]], data: DictConfig
    ) -> dict[str, list[tuple[PromptFile, np.ndarray]]]:
        """The same where the user has named the files of each split: the prompts of each file.

        Files that are trained on, too, are not held out.
        """
        whole = {name: [(file, np.arange(len(file))) for file in of_split] for name, of_split in files.items()}
        trained, form = {file.path for file in files["train"]}, RecordForm.of(data)
        prompt = form.system_prompt
        held_out = {
            _name(name, number): (name, number)
            for name, of_split in files.items()
            for number, file in enumerate(of_split)
            if name.startswith("validation") and file.path not in trained
        }
        if not held_out:
            return whole
        by_path = {file.path: file for of_split in files.values() for file in of_split}
        if not self._has_begun:
            versions = {path: file.fingerprint for path, file in by_path.items()}
            self._write({key: whole[name][number] for key, (name, number) in held_out.items()}, prompt, versions)
            return whole
        before = json.loads((self._folder / _VERSIONS).read_text()).values()  # in order, as the files may have moved
        pairs = zip_longest(by_path.values(), list(before)[: len(by_path)])
        changed = [file.path for file, version in pairs if file.fingerprint_like(version) != version]
        if not changed:
            return whole
        note(
            f"{', '.join(changed)}: changed since the run began; it keeps its original validation set (in "
            f"{self._folder}) and does not train on it"
        )
        records: list[dict] = []
        for key, (name, number) in held_out.items():
            kept = self._kept(key, form)
            whole[name][number] = kept, np.arange(len(kept))
            records += _as_in_file(kept)
        whole["train"] = list(zip(files["train"], _other_rows(files["train"], records, prompt), strict=True))
        return whole

    def _write(
        self,
        held_out: Mapping[str, tuple[PromptFile, np.ndarray]],
        system_prompt: str | None,
        versions: Mapping[str, list] | None = None,
    ) -> None:
        if not self._writes:
            return
        partial = self._folder.with_name(f".partial-{self._folder.name}")
        for folder in (self._folder, partial):
            shutil.rmtree(folder, ignore_errors=True)
        partial.mkdir(parents=True)
        for name, (file, rows) in held_out.items():
            if len(rows) == 0:
                continue
            # half a surrogate pair becomes its escape sequence in JSON
            with open(partial / name, "w", encoding="utf-8", errors="backslashreplace") as written:
                for record in _as_in_file(file).read(rows):
                    written.write(json.dumps(record, ensure_ascii=False) + "\n")
        (partial / _SYSTEM_PROMPT).write_text(json.dumps(system_prompt))
        if versions is not None:
            (partial / _VERSIONS).write_text(json.dumps(versions))
        partial.rename(self._folder)

    def _kept(self, name: str, of_run: RecordForm) -> Sequence[dict]:
        path, note = self._folder / name, self._folder / _SYSTEM_PROMPT
        before = json.loads(note.read_text()) if note.exists() else None  # earlier versions left it out
        form = RecordForm(
            system_prompt=of_run.system_prompt,
            replaced_system_prompt=before,
            keeps_originals=True,
            chat_template_kwargs=of_run.chat_template_kwargs,
            response_format=of_run.response_format,
        )
        return PromptFile(str(path), form) if path.exists() else []


def _as_in_file(file: Sequence[dict]) -> Sequence[dict]:
    return file.without_default_kwargs() if isinstance(file, PromptFile) else file


def _name(split: str, number: int) -> str:
    """Of the file with what is held out of the data's file of that number."""
    return f"{split}{f'_{number}' if number else ''}.jsonl"


def _bare(record: dict, system_prompt: str | None) -> dict:
    messages = record.get("messages") or [{}]
    has_it = messages[0].get("role") == "system" and messages[0].get("content") == system_prompt
    return {**record, "messages": messages[1:]} if has_it else record
