"""What a run holds out, and that it stays held out."""

import json
import logging

import numpy as np
import pytest
from omegaconf import OmegaConf

from nemo_aligner.data.nlp.held_out import KeptPrompts, split_files, split_rows
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.errors import ConfigError

SUBJECTS = [f"{subject} {number}" for subject in ("algebra", "botany") for number in range(50)]  # a sorted file
SAMPLE = {"held_out": 20}


@pytest.fixture
def write(tmp_path):
    def write_file(questions, name="a.jsonl", **form) -> PromptFile:
        lines = [{"messages": question, "row": row} for row, question in enumerate(questions)]
        (tmp_path / name).write_text("".join(json.dumps(line) + "\n" for line in lines))
        return PromptFile(str(tmp_path / name), RecordForm(**form))

    return write_file


def split(file, **data):
    return split_files([file], OmegaConf.create(data), data.get("splits_string"))[0]


def questions(file, rows) -> list[str]:
    return [record.get("text") or record["messages"][-1]["content"] for record in file.read(rows)]


def test_a_sample_is_held_out_that_only_content_determines(write):
    file = write(SUBJECTS)
    train, held_out, test = split(file, **SAMPLE)
    assert len(held_out) == 20 and len(test) == 0 and sorted([*train, *held_out]) == list(range(100))
    assert 5 <= sum(question.startswith("algebra") for question in questions(file, held_out)) <= 15
    turned = write(SUBJECTS[::-1], "b.jsonl", system_prompt="Be brief.")
    same = split(turned, **SAMPLE, system_prompt="Be brief.")[1]
    assert set(questions(turned, same)) == set(questions(file, held_out))


def test_equal_prompts_are_on_one_side(write):
    files = [write(SUBJECTS * 2), write(SUBJECTS[:50], "b.jsonl")]
    splits = split_files(files, OmegaConf.create(SAMPLE), None)
    trained, held_out = (
        [text for file, split in zip(files, splits, strict=True) for text in questions(file, split[i])] for i in (0, 1)
    )
    assert len(held_out) == len(set(held_out)) == 20 and not set(held_out) & set(trained)
    assert set(held_out) | set(trained) == set(SUBJECTS)
    with pytest.raises(ValueError, match="held_out=100 must be less than the 100 different prompts"):
        split(files[0], held_out=100)


class Run:
    """Starts that share a folder."""

    def __init__(self, folder, data):
        self.folder, self.data, self.num_trained = folder, OmegaConf.create(data), None

    def start(self, file: PromptFile) -> tuple[list[str], list[str]]:
        """The questions to train on, and those to validate on."""
        is_resumed = self.num_trained is not None
        kept = KeptPrompts(self.folder, is_resumed, writes=True, num_trained=self.num_trained)
        splits = split_files([file], self.data, self.data.get("splits_string"))
        ((train, validation, _),) = kept.restored([file], splits, self.data)
        found = (
            questions(*train),
            questions(*validation),
        )
        self.num_trained = self.num_trained or len(found[0])
        return found


@pytest.mark.parametrize("data", [SAMPLE, {"splits_string": "70,20,10"}, {**SAMPLE, "system_prompt": "Be brief."}])
@pytest.mark.parametrize(
    "change",
    [lambda lines: lines[::-1], lambda lines: [f"new {n}" for n in range(200)] + lines, lambda lines: lines[:90]],
    ids=["turned", "longer", "shorter"],
)
def test_what_is_held_out_stays_so_when_the_file_changes(write, tmp_path, caplog, data, change):
    run, form = Run(tmp_path / "held_out", data), {"system_prompt": data.get("system_prompt")}
    before, held_out = run.start(write(SUBJECTS, **form))
    assert run.start(write(SUBJECTS, **form)) == (before, held_out)
    others = set(SUBJECTS) - set(before)  # with those of the test
    changed = change(SUBJECTS)
    with caplog.at_level(logging.WARNING):
        after, still = run.start(write(changed, **form))
    assert still == held_out and set(after) == set(changed) - others


def test_a_held_out_prompt_stays_so_if_only_its_tools_change(tmp_path):
    def with_schema(schema) -> PromptFile:
        tools = [{"name": "look", "parameters": {"type": "object", "properties": schema}}]
        rows = (json.dumps({"messages": question, "tools": tools}) + "\n" for question in SUBJECTS)
        (tmp_path / "a.jsonl").write_text("".join(rows))
        return PromptFile(str(tmp_path / "a.jsonl"))

    run = Run(tmp_path / "held_out", SAMPLE)
    before = run.start(with_schema('{"city": {}}'))  # as 0.12.0 read a table's Json() values
    assert run.start(with_schema({"city": {"type": "string"}})) == before


def test_a_held_out_text_stays_so_once_it_is_read_as_a_question(tmp_path):
    def under(column) -> PromptFile:
        (tmp_path / "a.jsonl").write_text("".join(json.dumps({column: each}) + "\n" for each in SUBJECTS))
        return PromptFile(str(tmp_path / "a.jsonl"))

    run = Run(tmp_path / "held_out", SAMPLE)
    before = run.start(under("text"))
    assert run.start(under("question")) == before


@pytest.mark.parametrize("in_parts", [False, True])
def test_a_held_out_prompt_stays_so_once_its_json_is_decoded(write, tmp_path, in_parts):
    texts = [f'Caf\u00e9 "{number}"\nin km/h?' for number in range(100)]
    run = Run(tmp_path / "held_out", SAMPLE)
    trained, _ = run.start(write([json.dumps([{"type": "text", "text": x}] if in_parts else x) for x in texts]))
    assert run.start(write(texts))[0] == [json.loads(x)[0]["text"] if in_parts else json.loads(x) for x in trained]


def test_removing_a_held_out_prompt_keeps_those_with_another_system_message(write, tmp_path):
    chats = [[{"role": "system", "content": x}, {"role": "user", "content": "Summarize it."}] for x in SUBJECTS]
    run = Run(tmp_path / "held_out", SAMPLE)
    run.start(file := write(chats))
    del chats[split(file, **SAMPLE)[1][0]]
    assert len(run.start(write(chats))[0]) == 80
    assert len(run.start(write([*chats, '[{"name": "age", "type": ["int", "null"]}]']))[0]) == 81


def test_held_out_prompts_have_the_system_prompt_and_take_a_new_one(write, tmp_path):
    chats = []
    for system_prompt, file in (("Be brief.", SUBJECTS), ("Be kind.", SUBJECTS[::-1])):
        run = Run(tmp_path / "held_out", {**SAMPLE, "system_prompt": system_prompt})
        run.num_trained = 80 if chats else None
        kept = KeptPrompts(run.folder, bool(chats), writes=True, num_trained=run.num_trained)
        prompts = write(file, system_prompt=system_prompt)
        ((_, (source, rows), _),) = kept.restored([prompts], split_files([prompts], run.data, None), run.data)
        chats.append([source[row]["messages"] for row in rows])
    alone = PromptFile(str(tmp_path / "held_out/validation.jsonl"))  # as `evaluate` reads them
    assert [record["messages"] for record in alone] == chats[0]
    assert [[message["content"] for message in chat] for chat in chats[1]] == [
        ["Be kind.", question["content"]] for _, question in chats[0]
    ]


def test_the_variables_of_the_chat_template_do_not_change_what_is_held_out(write, tmp_path, log_lines):
    run = Run(tmp_path / "held_out", SAMPLE)
    expected = Run(tmp_path / "without", SAMPLE).start(write(SUBJECTS))
    for value in (True, False):
        run.data.chat_template_kwargs = {"enable_thinking": value}
        file = write(SUBJECTS, chat_template_kwargs=RecordForm.of(run.data).chat_template_kwargs)
        assert run.start(file) == expected and not log_lines


def test_changed_files_of_an_earlier_version_are_refused_if_their_split_is_unknown(write, tmp_path):
    files, data = [write(SUBJECTS), write(SUBJECTS[:50], "b.jsonl")], OmegaConf.create({"splits_string": "80,20,0"})
    splits = split_files(files, data, data.splits_string)
    KeptPrompts(tmp_path / "same", True, writes=True, num_trained=120).restored(files, splits, data)
    with pytest.raises(ConfigError, match="did not record the validation set"):
        KeptPrompts(tmp_path / "other", True, writes=True, num_trained=100).restored(files, splits, data)


def test_named_files_of_held_out_prompts_stay_so_when_they_change(write, tmp_path, caplog):
    def start(train: list[str], validation: list[str], is_resumed=True) -> tuple[list[str], list[str]]:
        files = {"train": [write(train)], "validation": [write(validation, "b.jsonl")], "test": [write(train)]}
        kept = KeptPrompts(tmp_path / "held_out", is_resumed, writes=True).restored_by_name(files, OmegaConf.create())
        return tuple(questions(*kept[name][0]) for name in ("train", "validation"))

    assert start(SUBJECTS[:80], SUBJECTS[80:], is_resumed=False) == (SUBJECTS[:80], SUBJECTS[80:])
    assert start(SUBJECTS[:80], SUBJECTS[80:]) == (SUBJECTS[:80], SUBJECTS[80:]) and not caplog.messages
    with caplog.at_level(logging.WARNING):  # the data was divided again
        assert start([*SUBJECTS[20:], "new"], SUBJECTS[:20]) == ([*SUBJECTS[20:80], "new"], SUBJECTS[80:])


@pytest.mark.parametrize("total", range(0, 30))
@pytest.mark.parametrize("splits", ["98,1,1", "1,1,1", "0,1,1", "0.5/0.25/0.25"])
def test_splits_cover_every_row_once_in_order(total, splits):
    assert np.concatenate(split_rows(splits, total)).tolist() == list(range(total))
