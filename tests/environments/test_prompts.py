"""Prompt files for environments that give the task themselves."""

import json

import pytest

from nemo_aligner.data.nlp.held_out import content_of
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.errors import ConfigError


def prompt_file(tmp_path, rows, **form):
    path = tmp_path / "prompts.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return PromptFile(str(path), RecordForm(**form))


@pytest.mark.parametrize(
    ("rows", "num_tasks"),
    [
        ([{"environment": "game"}] * 3, 3),
        ([{"prompt": [{"role": "user", "content": ""}]}] * 3, 3),
        ([{"question": "Play.", "seed": seed} for seed in range(3)], 3),
        ([{"question": question} for question in "aab"], 2),
    ],
)
def test_empty_or_identical_prompts_are_different_tasks(tmp_path, rows, num_tasks):
    file = prompt_file(tmp_path, rows, allow_empty_prompts=True)
    assert len({content_of(record) for record in file}) == num_tasks
    assert list(map(content_of, file)) == list(map(content_of, file.prompts_alone()))


def test_without_an_environment_an_empty_prompt_is_an_error(tmp_path):
    with pytest.raises(ConfigError, match="line 1: the question is empty"):
        prompt_file(tmp_path, [{"prompt": [{"role": "user", "content": ""}]}])


def test_the_system_column_can_be_data(tmp_path):
    (record,) = prompt_file(tmp_path, [{"question": "How far?", "system": "metric"}], system_column=False)
    assert (len(record["messages"]), record["system"]) == (1, "metric")
