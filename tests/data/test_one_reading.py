"""A row gives the same prompt, reference answer and reward columns in every command, and in our own outputs.

Each seed draws a layout, a file format and flags. What to expect is built here, and rendered by transformers.
"""

import csv
import gzip
import json
import random
import shutil
from dataclasses import dataclass
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import transformers
from omegaconf import OmegaConf
from typer.testing import CliRunner

from nemo_aligner.commands.main import app
from nemo_aligner.common.literal_text import protected
from nemo_aligner.data.nlp.builders import build_dataset_generic
from nemo_aligner.data.nlp.columns import likely_column
from nemo_aligner.data.nlp.datasets import RLHFDataset
from nemo_aligner.data.nlp.held_out import KeptPrompts
from nemo_aligner.data.nlp.original_columns import user_columns
from nemo_aligner.data.nlp.prompt_records import RecordForm, with_prompt
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.data.nlp.rollout_file import read_response
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from nemo_aligner.offline.scored_file import ResponseFile
from nemo_aligner.run.template_check import check_chat_template
from tests.support.commands import in_a_process
from tests.support.files import read, write
from tests.support.mock_endpoint import reply, server  # noqa: F401
from tests.support.shortcuts import WITH_REPORT
from tests.support.tiers import by_tier

TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
WORDS = ["fox", "é", "${a}", "\\boxed{7}", "a\nb", '"q"', "1,2", "東京", "<b>", "{x}"]
NUM_ROWS = 10
REWARD = """
import json

def seen(completions, gold, {name}, **kwargs):
    with open("seen.jsonl", "a") as file:
        for row in zip(kwargs["answer"], gold, {name}):
            print(json.dumps(row), file=file)
    return [1.0] * len(completions)
"""


def user(text):
    return [{"role": "user", "content": text}]


def rendered(text):
    return f"<|im_start|>user\n{text}<|im_end|>\n<|im_start|>assistant\nFirst,"


def turns(question, response):
    return [*user(question), {"role": "assistant", "content": response}]


# By name: the columns of a question and a response, `--columns`, the prompt, and a column that a reward takes.
LAYOUTS = {
    "prompt": (lambda q, r: {"prompt": q, "response": r}, {}, user, "level"),
    "capitals": (lambda q, r: {"Prompt": q, "Response": r}, {}, user, "Prompt"),
    "question": (lambda q, r: {"question": q, "output": r}, {}, user, "question"),
    "alpaca": (lambda q, r: {"instruction": q, "input": "it", "output": r}, {}, lambda q: user(f"{q}\n\nit"), "input"),
    "completion": (lambda q, r: {"prompt": q, "completion": r}, {}, str, "level"),
    "text": (lambda q, r: {"text": q, "response": r}, {}, str, "level"),
    "rendered": (lambda q, r: {"prompt": rendered(q), "response": r}, {}, rendered, "level"),
    "messages": (lambda q, r: {"messages": json.dumps(turns(q, r)), "text": "all"}, {}, user, "text"),
    "sharegpt": (lambda q, r: {"conversations": json.dumps(turns(q, r))}, {}, user, "conversations"),
    "renamed": (lambda q, r: {"ask": q, "reply": r}, {"messages": "ask", "response": "reply"}, user, "ask"),
    "joined": (lambda q, r: {"text": q, "response": r}, {"messages": "{text}?"}, lambda q: user(f"{q}?"), "text"),
    "frame": (lambda q, r: {"prompt": q, "response": r}, {"text": "Q: {prompt}\nA:"}, lambda q: f"Q: {q}\nA:", "level"),
    "reframe": (lambda q, r: {"text": q, "response": r}, {"text": "Q: {text}\nA:"}, lambda q: f"Q: {q}\nA:", "level"),
}  # fmt: skip


@dataclass
class Case:
    path: str
    rows: list[dict]
    prompts: list[str | list[dict]]
    columns: dict[str, str]
    system_prompt: str | None
    taken: str

    @property
    def flags(self) -> list[str]:
        system = ["--system-prompt", self.system_prompt] if self.system_prompt else []
        return [*self.column_flags, *system]

    @property
    def column_flags(self) -> list[str]:
        return ["--columns", json.dumps(self.columns)] if self.columns else []

    @property
    def data(self):
        return OmegaConf.create(protected({"columns": self.columns, "system_prompt": self.system_prompt}))

    @property
    def for_reward(self) -> set[tuple]:
        return {(row["gold"], row["gold"], row[self.taken]) for row in self.rows}


def draw(seed: int) -> Case:
    """Writes the file and the reward into the working directory. Consecutive seeds go through all layouts."""
    generator = random.Random(seed)
    make_row, columns, make_prompt, taken = list(LAYOUTS.values())[seed % len(LAYOUTS)]
    questions = [f"q{number} {' '.join(generator.sample(WORDS, 3))}" for number in range(NUM_ROWS)]
    answer_column = generator.choice(["answer", "ground_truth", None])
    rows = [
        {**make_row(question, f"r{number}"), "gold": f"g{number}", "level": f"l{number}"}
        | ({answer_column: f"g{number}"} if answer_column else {})
        for number, question in enumerate(questions)
    ]
    system = generator.choice([None, "Be ${brief}."])
    system = None if isinstance(make_prompt("q"), str) else system  # raw text would refuse it
    before = [{"role": "system", "content": system}] if system else []
    prompts = [each if isinstance(each, str) else [*before, *each] for each in map(make_prompt, questions)]
    path = f"data.{generator.choice(['jsonl', 'jsonl.gz', 'json', 'csv', 'parquet'])}"
    save(path, rows)
    Path("mine.py").write_text(REWARD.format(name=taken))
    return Case(path, rows, prompts, columns | ({} if answer_column else {"answer": "gold"}), system, taken)


def save(path: str, rows: list[dict]) -> None:
    if path.endswith("parquet"):
        return pq.write_table(pa.Table.from_pylist(rows), path)
    with (gzip.open if path.endswith("gz") else open)(path, "wt", newline="") as file:
        if path.endswith("csv"):
            writer = csv.DictWriter(file, rows[0])
            writer.writeheader()
            writer.writerows(rows)
        else:
            file.write(json.dumps(rows) if path.endswith("json") else "".join(json.dumps(x) + "\n" for x in rows))


@pytest.fixture(scope="module")
def chat_model(tiny_hf, tmp_path_factory) -> Path:
    folder = shutil.copytree(tiny_hf, tmp_path_factory.mktemp("chat") / "model")
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    tokenizer.add_special_tokens({"additional_special_tokens": ["<|im_start|>", "<|im_end|>"]})
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def tokenizer(chat_model):
    return load_tokenizer(chat_model)


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def command(*arguments) -> str:
    result = CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def expected_tokens(case: Case, tokenizer) -> list[list[int]]:
    own = tokenizer.tokenizer
    texts = [
        each if isinstance(each, str) else own.apply_chat_template(each, tokenize=False, add_generation_prompt=True)
        for each in case.prompts
    ]
    return [own(text).input_ids for text in texts]


def dataset_of(path, data, tokenizer, kind: str):
    cfg = OmegaConf.create({"data": data, "length_params": {"max_length": 8}})
    return build_dataset_generic(RLHFDataset, cfg, [str(path)], kind, -1, 512, 0, tokenizer, "train")


def tokens_of(path, data, tokenizer, kind: str) -> list[list[int]]:
    dataset = dataset_of(path, data, tokenizer, kind)
    return [dataset[row]["text"].tolist() for row in range(len(dataset))]


def seen_by_reward() -> set[tuple]:
    rows = {tuple(row) for row in read("seen.jsonl")}
    Path("seen.jsonl").unlink()
    return rows


@pytest.mark.parametrize("seed", range(6 * len(LAYOUTS)))
def test_prompts_responses_and_the_held_out_file_are_read_alike(seed, tokenizer):
    case = draw(seed)
    file = PromptFile(case.path, RecordForm.of(case.data))
    KeptPrompts(Path("held_out"), False, True).restored([file], [([], range(NUM_ROWS), [])], case.data)
    for path in (case.path, "held_out/validation.jsonl"):
        for kind in ("jsonl", "rollouts"):
            assert tokens_of(path, case.data, tokenizer, kind) == expected_tokens(case, tokenizer), (path, kind)
            dataset = dataset_of(path, case.data, tokenizer, kind)
            columns = [user_columns(dataset.record(row)) for row in range(NUM_ROWS)]
            assert {(each["answer"], each["gold"], each[case.taken]) for each in columns} == case.for_reward
            if path == case.path and kind == "rollouts":
                assert [each["rollouts"][0]["response"] for each in columns] == [f"r{n}" for n in range(NUM_ROWS)]
    assert tokens_of("held_out/validation.jsonl", {}, tokenizer, "jsonl") == expected_tokens(case, tokenizer)


@pytest.mark.parametrize("seed", by_tier(range(26), quick=[0], slow=[11, 13, 24]))
def test_commands_read_a_file_and_their_own_outputs_alike(seed, server, tokenizer):  # noqa: F811
    case, reward = draw(seed), ("--reward", "mine.py:seen")

    def answer(request):
        return reply("ok") if "messages" in request else (200, {"choices": [{"text": "ok", "finish_reason": "stop"}]})

    server.answer = server.greet = answer
    command(
        "generate",
        server.url,
        "--prompts",
        case.path,
        *case.flags,
        *reward,
        "--keep",
        1,
        "-n",
        1,
        "--output",
        "sft.jsonl",
    )
    assert sorted(json.dumps(x.get("messages") or x["prompt"]) for x in server.requests) == sorted(
        map(json.dumps, case.prompts)
    )
    assert seen_by_reward() == case.for_reward
    for path in (case.path, "sft.rollouts.jsonl"):
        command("score", path, *case.column_flags, *reward, "--output", f"scored_{Path(path).stem}.jsonl")
        assert seen_by_reward() == case.for_reward, path
    said = command("evaluate", "sft.rollouts.jsonl", "--prompts", case.path, *case.flags, *reward)
    assert f"{NUM_ROWS} responses to {NUM_ROWS} of" in said and seen_by_reward() == case.for_reward
    for path in ("sft.jsonl", "sft.rollouts.jsonl"):
        for kind in ("jsonl", "rollouts"):
            assert tokens_of(path, case.data, tokenizer, kind) == expected_tokens(case, tokenizer), (path, kind)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [0, 10, 6, 12])
def test_a_run_and_its_log_have_the_same_prompts(seed, chat_model, tokenizer, monkeypatch):
    monkeypatch.setenv(WITH_REPORT, "1")
    case, reward = draw(seed), ("--reward", "mine.py:seen")
    data = "--rollouts", case.path, "--validation", case.path, *case.flags
    data += ("model.data.skip_validation_prompts=False",)
    printed = in_a_process("train", str(chat_model), *data, *reward, "--max-length", "4", "--run", "run")
    assert seen_by_reward() == case.for_reward and "model sees '" in printed and "loss on    'r0" in printed
    assert 'class="in-loss">r0' in Path("run/report.html").read_text()
    for log in ("train", "val", "trained_on"):
        for kind in ("jsonl", "rollouts"):
            found = tokens_of(f"run/rollouts/{log}_rank0.jsonl", case.data, tokenizer, kind)
            assert {*map(tuple, found)} == {*map(tuple, expected_tokens(case, tokenizer))}, (log, kind)
    said = command("evaluate", "run/rollouts/val_rank0.jsonl", "--prompts", case.path, *case.flags, *reward)
    assert f"to {NUM_ROWS} of {NUM_ROWS} prompts" in said and seen_by_reward() == case.for_reward


def test_a_base_model_continues_the_column_prompt(tiny_hf):
    write("table.jsonl", [{"prompt": "one two", "response": " three"}])
    base = load_tokenizer(tiny_hf)
    for kind in ("jsonl", "rollouts"):
        record = dataset_of("table.jsonl", {}, base, kind).record(0)
        assert record["text"] == "one two" and "messages" not in record


def test_a_prompt_in_an_unusual_template_is_not_wrapped_again(chat_model):
    own = load_tokenizer(chat_model)
    own.tokenizer.chat_template = "{% for m in messages %}U: {{ m.content }}\n{% endfor %}A:"
    write(
        "table.jsonl", [{"prompt": "U: one\nA: Well,"}, {"prompt": "U: is a letter"}, {"messages": user("U: two\nA:")}]
    )
    dataset = dataset_of("table.jsonl", {}, own, "jsonl")
    texts = [dataset.record(row)["text"] for row in range(3)]
    assert texts == ["U: one\nA: Well,", "U: U: is a letter\nA:", "U: two\nA:"]


@pytest.mark.parametrize(
    "question",
    ["<s>old</s> or new?", "What is <|im_start|> before <|im_end|>?", "<|x|> is <|y|>?", "[INST] and [/INST]: why?"],
)
def test_a_question_about_tags_stays_a_question(question):
    assert with_prompt({"prompt": question})["messages"] == user(question)


def test_the_first_logs_have_no_record():
    line = {"step": 0, "prompt_index": 3, "prompt": "one", "response": "two"}
    assert with_prompt(line) == read_response(line, RecordForm())[0] == {"text": "one"}


def test_a_response_is_not_its_own_reference_answer():
    row = {"question": "one?", "output": "1"}
    assert "answer" not in read_response(row, RecordForm())[0]
    assert read_response({**row, "solution": "2"}, RecordForm())[0]["answer"] == "2"


def test_a_file_that_looks_like_a_generated_dataset_gets_its_template_or_a_warning(log_lines):
    row = {"prompt": "Solve it", "completion": "1", "reward": 1}
    assert with_prompt(row, RecordForm((("text", "Solve {prompt}"),)))["text"] == "Solve Solve it" and not log_lines
    assert with_prompt(row, RecordForm((("messages", "promt"),)))["text"] == "Solve it" and "promt" in log_lines[0]


FOREIGN = "[INST] one [/INST]"


@pytest.mark.parametrize(
    ("row", "problem", "column"),
    [
        ({"text": FOREIGN}, "another model's chat template.*{text: text}", "text"),
        ({"prompt": FOREIGN}, "another model's chat template.*{text: prompt}", "prompt"),
        ({"prompt": user(FOREIGN)}, "another model's chat template.*{text: prompt.0.content}", "prompt.0.content"),
        ({"chat": [*user("a"), {"role": "assistant", "content": "b"}, *user(FOREIGN)]}, "already", "chat.2.content"),
    ],
)
def test_a_prompt_in_another_models_template_is_refused_with_a_fix(chat_model, row, problem, column):
    write("table.jsonl", [{"prompt": rendered("one")}, row])
    with pytest.raises(ConfigError, match=f"line 2.*{problem}"):
        check_chat_template(chat_model, PromptFile("table.jsonl").to_render(), RecordForm())
    write("table.jsonl", [row])
    file = PromptFile("table.jsonl", form := RecordForm((("text", column),)))
    check_chat_template(chat_model, file.to_render(), form)
    assert file[0]["text"] == FOREIGN


def test_a_question_about_the_templates_tokens_is_put_into_the_template(tokenizer):
    question, closed = "<|im_start|> opens a turn. Explain the token <|im_end|>", "<|im_start|>user\none<|im_end|>\n"
    texts = [question, closed, closed + "<|im_end|>"]
    write("table.jsonl", [{"question": text} for text in texts])
    dataset = dataset_of("table.jsonl", {}, tokenizer, "jsonl")
    assert [dataset.record(row)["text"] for row in range(3)] == [rendered(question).removesuffix("First,"), *texts[1:]]


def test_a_dry_run_shows_a_response_that_is_trained_on(chat_model):
    write(
        "table.jsonl",
        [{"question": "B?", "response": "no", "reward": 0}, {"question": "A?", "response": "yes", "reward": 1}],
    )
    write("other.jsonl", [{"question": "C?", "answer": "yes"}])
    flags = "--validation", "other.jsonl", "--reward", "exact_match", "--min-reward", 1, "--dry-run"
    said = command("train", chat_model, "--rollouts", "table.jsonl", *flags)
    assert "#   | A?<|im_end|>" in said and "#   > yes" in said


@pytest.mark.parametrize("path", ["log.jsonl", "log.parquet"])
def test_each_line_of_a_log_has_the_columns_that_only_its_first_has(path):
    line = {"step": 0, "prompt": "<user>q", "chat": {"messages": user("q")}, "response": "r"}
    save(path, [
        {**line, "prompt_index": index, "number": n, "record": {"kind": "a", **({} if n else {"gold": f"g{index}"})}}
        for index in range(2) for n in range(3)
    ])  # fmt: skip
    expected = ["g0"] * 3 + ["g1"] * 3
    assert [record["gold"] for record in PromptFile(path, RecordForm())] == expected
    assert [row.record["gold"] for row in ResponseFile(path, RecordForm()).rows("reading")] == expected
    assert PromptFile(path, RecordForm((("answer", "gold"),))).answer(5)["content"] == "g1"


def test_a_null_chat_does_not_replace_the_prompt():
    assert with_prompt({"question": "q", "messages": None}) == {"messages": user("q"), "question": "q"}
    assert with_prompt({"text": "q", "messages": None}) == {"text": "q"}


def test_advice_names_no_internal_column():
    record = with_prompt({"conversations": [{"from": "human", "value": "q"}]}, RecordForm(keeps_originals=True))
    assert likely_column(record, "answer") == "COLUMN"


@pytest.mark.parametrize(
    ("lines", "expected", "warns"),
    [
        ([(1, None), (0, "a")], ["a", "a"], False),
        ([(0, "a"), (1, None), (0, "b"), (1, None)], ["a", "a", "b", "b"], False),
        ([(1, None), (2, None)], [None, None], True),
    ],
    ids=["reordered", "joined", "filtered"],
)
def test_a_rearranged_log(log_lines, lines, expected, warns):
    line = {"step": 0, "prompt_index": 0, "prompt": "q", "response": "r"}
    save("log.parquet", [{**line, "number": number, "record": {"gold": gold}} for number, gold in lines])
    assert [row.record["gold"] for row in ResponseFile("log.parquet", RecordForm()).rows("reading")] == expected
    assert any("lacks the first response" in each for each in log_lines) == warns


def test_an_episodes_line_gives_the_prompt_before_reset_but_the_response_after_it():
    line = {"step": 0, "prompt_index": 0, "prompt": "<user>q", "response": "r", "chat": {"messages": user("q")}}
    line["record"] = {"messages": user("q, with a hint"), "tools": []}
    assert with_prompt(line) == {"messages": user("q")}
    assert read_response(line, RecordForm())[0]["messages"] == user("q, with a hint")


@pytest.mark.parametrize(("has", "lacks"), [("answer", "ground_truth"), ("ground_truth", "answer")])
def test_answer_and_ground_truth_are_suggested_for_each_other(has, lacks):
    assert likely_column({"text": "Sum?", has: "8", "data_source": "sums"}, lacks) == has
