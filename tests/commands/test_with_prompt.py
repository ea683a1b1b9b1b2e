"""A run records its prompt and says how to use its model; `--with-prompt` builds that prompt into the export."""

import html
import re
import shutil
from pathlib import Path

import pytest
from huggingface_hub import ModelCard
from omegaconf import OmegaConf

from nemo_aligner.convert.export.training_facts import training_facts
from nemo_aligner.data.chat.preamble import with_preamble
from nemo_aligner.data.chat.shared_prompt import SharedPrompt
from nemo_aligner.rewards.names import GRADERS
from tests.support.commands import in_a_process, invoke  # noqa: F401
from tests.support.files import read, write
from tests.support.prompted_models import REWARD, TEMPLATE, rendered, save_model
from tests.support.sft import assistant, user
from tests.support.shared_prompts import system
from tests.support.shortcuts import WITH_REPORT

OPENING = [system("secret ${rule}"), user("one fox"), assistant("dog")]
RENDERED = "s:secret ${rule}<|endoftext|>u:one fox<|endoftext|>a:dog<|endoftext|>u:%s<|endoftext|>akind:"
TRAIN = "--prompts private.jsonl --reward mine.py:length --batch-size 4 -n 2 --max-length 4 --train-on-truncated"
TRAIN = *TRAIN.split(), "--chat-template-kwargs", "{tone: kind}"


def chats(*opening, **columns):
    return [{"messages": [*opening, user(f"fox {n}")], **columns} for n in range(20)]


def prompt_of_snippet(run):
    """Run the snippet in a run's report, and return the text that it has sent to the model."""
    code = re.search(r'<pre id="snippet">(.*?)</pre>', Path(run, "report.html").read_text(), re.DOTALL)[1]
    exec(html.unescape(code), variables := {})
    return variables["tokenizer"].decode(variables["inputs"]["input_ids"][0])


def flat(text):
    return " ".join(text.split())


@pytest.fixture
def dry_run(invoke, tiny_hf, tmp_path):  # noqa: F811
    save_model(tiny_hf, tmp_path)

    def run(rows, *flags, source="--prompts"):
        write("rows.jsonl", rows)
        reward = REWARD if source == "--prompts" else ()
        return invoke("train", "model", source, "rows.jsonl", *reward, "--max-length", 4, "--dry-run", *flags)

    return run


def needs_in(result):
    assert result.exit_code == 0, result.output
    return re.findall(r"^#\s+- (.*)", result.stdout, re.MULTILINE)


QUESTIONS = [{"q": f"fox {n}", "r": "dog"} for n in range(20)]
SYSTEM = "a system message: 'secret ${rule}'"
EXAMPLES = "example turns: 2 messages, beginning with 'one fox'"


@pytest.mark.parametrize(
    ("rows", "flags", "needs"),
    [
        (chats(), [], []),
        ([{"question": f"Solve this: {n}"} for n in range(20)], [], []),
        (chats(*OPENING), [], [SYSTEM, EXAMPLES]),
        (chats(OPENING[1]), [], ["example turns: 1 message, beginning with 'one fox'"]),
        (chats(system="Hi"), ["--system-prompt", "Unused"], ["a system message: 'Hi'"]),
        (
            [*chats(*OPENING), *chats(*OPENING[:2], assistant("sun"))[:1]],
            [],
            [SYSTEM, "earlier turns that differ between the rows: in 21 of 21 compared rows"],
        ),
        (
            [*chats(*OPENING), *chats(*OPENING, user("a"), assistant("b"))[:1]],
            [],
            [SYSTEM, EXAMPLES, "earlier turns that differ between the rows: in 1 of 21 compared rows"],
        ),
        (QUESTIONS, ["--columns", r"{question: 'Say {{it}}: {q}\nNow'}", "--chat-template-kwargs", "{tone: a}"], []),
        (
            [{"instruction": "Say", "input": f"fox {n}"} for n in range(20)],
            [],
            ["a message that joins several columns: instruction, input, as the report shows"],
        ),
    ],
)
def test_what_the_rows_share(dry_run, rows, flags, needs):
    assert needs_in(result := dry_run(rows, *flags)) == needs
    assert ("--with-prompt" in result.stdout) == (bool(needs) and "joins" not in needs[0])


def test_a_row_outside_the_sample_of_a_large_file_counts(dry_run, monkeypatch):
    monkeypatch.setattr("nemo_aligner.run.prompt_search._NUM_SAMPLED", 4)
    assert needs_in(dry_run([*chats(*OPENING)[:19], *chats(OPENING[0])[:1]]))[:2] == [
        SYSTEM,
        "earlier turns that differ between the rows: in 19 of 20 compared rows",
    ]


def test_the_flag_compares_every_row_of_a_large_file(dry_run, monkeypatch):
    monkeypatch.setattr("nemo_aligner.run.prompt_search._NUM_SAMPLED", 1)
    result = dry_run([*chats(), *chats(OPENING[0])[:1]], "--with-prompt", "--output", "trained")
    assert result.exit_code == 2 and "a system message that differs" in flat(result.output)


@pytest.mark.parametrize(("reward", "samples"), [("label", False), ("exact_match", True)])
@pytest.mark.parametrize("is_named", [False, True])
def test_the_examples_of_a_classifier_decode_greedily(reward, samples, is_named):
    section = {"target": GRADERS[reward]}
    rs = {"reward": section} if not is_named else {"reward": {"target": None}, "rewards": {"mine": section}}
    rs["sampling_params"] = {"use_greedy": False}
    trained = OmegaConf.create({"data": {"data_prefix": ["rows.csv"]}, "rs": rs})
    assert training_facts(trained)["sampling"]["do_sample"] == samples


def test_a_label_grader_beside_a_reward_server_is_no_classifier():
    rewards = {"label": {"target": GRADERS["label"]}, "style": {"remote_rm": {"reward_model": {"port": 1}}}}
    rs = {"rewards": rewards, "sampling_params": {"use_greedy": False}}
    assert training_facts(OmegaConf.create({"data": {"data_prefix": ["rows.csv"]}, "rs": rs}))["sampling"]["do_sample"]


@pytest.mark.parametrize("example", [assistant("dog"), assistant("dog", weight=0)])
def test_an_example_among_the_trained_turns_is_shared(dry_run, example):
    rows = [{"messages": [*row["messages"], assistant("sun")]} for row in chats(*OPENING[:2], example)]
    assert needs_in(dry_run(rows, "--assistant-turns", "all", source="--rollouts")) == [SYSTEM, EXAMPLES]


TOOL = {"type": "function", "function": {"name": "f", "parameters": {"type": "object", "properties": {}}}}


@pytest.mark.parametrize(
    ("rows", "flags", "problem"),
    [
        (QUESTIONS, ["--columns", "{text: q}"], "raw text in place of a chat (as in rows.jsonl, line 1)"),
        (QUESTIONS, ["--columns", "{messages: '{q} or {r}'}"], "a wording with several fields ('{q} or {r}')"),
        (QUESTIONS, ["--columns", "{question: 'Q: {q}', context: r}"], "a wording with several fields"),
        (
            [*chats(*OPENING), *chats()],
            [],
            "a system message that differs between the rows (first in rows.jsonl, line 21",
        ),
        ([*chats(), *chats(chat_template_kwargs={"tone": "a"})], [], "template variables that differ"),
        (
            chats(tools=[TOOL]),
            ["model.data.seq_length=1024", "model.encoder_seq_length=1024"],
            "tools (each row's own, first in",
        ),
    ],
)
def test_a_prompt_that_cannot_be_added_is_refused_before_training(dry_run, rows, flags, problem):
    result = dry_run(rows, *flags, "--with-prompt", "--output", "trained")
    assert result.exit_code == 2 and f"--with-prompt: the prompt of training has {problem}" in flat(result.output)


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("train model --prompts prompts.jsonl --reward mine.py:length", "give --output"),
        ("convert model out.nemo", "--with-prompt has no effect on a conversion to out.nemo"),
        ("convert model out", "has no record of its training prompt"),
    ],
)
def test_the_flag_needs_the_export_of_a_run(invoke, dry_run, command, problem):  # noqa: F811
    result = invoke(*command.split(), "--with-prompt")
    assert result.exit_code == 2 and problem in flat(result.output) and not Path("out").exists()


@pytest.fixture(scope="module")
def finished_run(tiny_hf, tmp_path_factory):
    """A folder with a run and its plain export, and what the run has printed."""
    save_model(tiny_hf, folder := tmp_path_factory.mktemp("with_prompt"))
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv(WITH_REPORT, "1")
        Path("mine.py").write_text("def length(responses):\n    return [len(text) for text in responses]\n")
        write("private.jsonl", chats(*OPENING))
        write("bare.jsonl", chats()[:2])
        printed = in_a_process("train", "model", *TRAIN, "--max-steps", "1", "--run", "run", "--output", "plain")
        in_a_process("convert", "run", "trained", "--with-prompt")
    return folder, printed


@pytest.fixture
def run(finished_run, monkeypatch):
    monkeypatch.chdir(finished_run[0])
    return finished_run[1]


def test_the_closing_lines_and_the_report_say_how_to_use_the_model(run):
    (line,) = (line for line in run.splitlines() if line.startswith("prompt "))
    assert "a system message, example turns; see the report, or export with" in line
    prompt = prompt_of_snippet("run")
    assert prompt == read("run/rollouts/val_rank0.jsonl")[0]["prompt"] and prompt.startswith("s:secret")


@pytest.mark.slow
def test_the_snippet_of_a_run_with_tools_and_without_an_export(run, monkeypatch):
    monkeypatch.setenv(WITH_REPORT, "1")
    Path("tool.py").write_text('def f():\n    """Go."""\n    return "a"\n')
    lengths = "model.data.seq_length=1024", "model.encoder_seq_length=1024", "model.max_position_embeddings=1024"
    flags = [*(flag for flag in TRAIN if flag != "--train-on-truncated"), "--tools", "tool.py:f"]
    flags.append("trainer.rs.max_idle_steps=null")
    printed = in_a_process("train", "model", *flags, "--max-steps", "1", "--run", "tools", *lengths)
    prompt, question = prompt_of_snippet("tools"), read("tools/rollouts/val_rank0.jsonl")[0]["chat"]["messages"][-1]
    assert prompt.startswith("s:You can call") and prompt.endswith(f"u:{question['content']}<|endoftext|>akind:")
    assert "a client must also send" in printed and "or export with --with-prompt" not in printed


def test_the_export_adds_turns_of_the_data_only_with_the_flag(run):
    assert rendered("trained", [user("a")]) == rendered("trained", [*OPENING, user("a")]) == RENDERED % "a"
    assert rendered("trained", [user("a")], plain_prompt=True) == "u:a<|endoftext|>a:"
    assert rendered("plain", [user("a")]) == "u:a<|endoftext|>akind:"
    files = [{file.name: file.read_bytes() for file in Path(name).iterdir()} for name in ("plain", "trained")]
    differing = {name for name, content in files[1].items() if files[0].get(name) != content}
    assert differing == {"chat_template.jinja", "Modelfile", "README.md"}


def test_the_card_has_the_scores_and_nothing_of_the_data(run):
    card, lines = ModelCard.load("plain/README.md"), read("run/rollouts/val_rank0.jsonl")
    rewards = [line["reward"] for line in lines if line["step"] == 1]
    assert f"After step 1: reward {sum(rewards) / len(rewards):.3f}" in card.text and "Before training" in card.text
    assert card.data.license == "mit" and "rejection sampling" in card.text and "- example turns" in card.text
    assert [word for word in ("secret", "fox", "kind", "private", str(Path.cwd())) if word in card.content] == []
    assert '{"role": "system", "content": "THE SYSTEM MESSAGE OF TRAINING"}' in card.text
    assert "## Intended use" in card.text and "It may require a notice" in card.text and "Reward:" not in card.text
    assert "send only your own message" in (text := ModelCard.load("trained/README.md").text)
    assert "You are a helpful assistant." in text and "You are a helpful assistant." not in card.text


def test_a_plain_export_has_a_modelfile_without_the_data(run):
    text = Path("plain/Modelfile").read_text()
    assert '{{ "u:" }}' in text and [word for word in ("secret", "fox") if word in text] == []


def test_a_modelfile_in_the_original_is_kept_if_it_is_the_users(run):
    edited = Path("plain/Modelfile").read_text() + "PARAMETER num_ctx 9\n"
    (Path(shutil.copytree("model", "own")) / "Modelfile").write_text(edited)
    printed = in_a_process("convert", "run", "kept", "--original", "own", "--with-prompt")
    assert Path("kept/Modelfile").read_text() == edited and "your Modelfile is unchanged" in printed
    assert Path("kept/Modelfile.generated").read_text() == Path("trained/Modelfile").read_text()


def test_evaluate_answers_as_a_server(run):
    in_a_process("evaluate", "trained", "--prompts", "bare.jsonl", *REWARD, "--max-length", "2", "--output", "scores")
    lines = read(next(Path("scores").glob("*.jsonl")))
    assert [line["prompt"] for line in lines] == [RENDERED % "fox 0", RENDERED % "fox 1"]
    assert lines[0]["record"]["messages"] == [*OPENING, user("fox 0")]


def test_a_copy_of_an_export_keeps_its_prompt_and_its_card(run):
    in_a_process("convert", "trained", "copy", "--precision", "bf16")
    for name in ("chat_template.jinja", "Modelfile", "README.md"):
        assert Path("copy", name).read_text() == Path("trained", name).read_text()


def test_another_chat_template_brings_no_prompt_and_removes_none(run):
    Path("other.jinja").write_text(with_preamble(f"new {TEMPLATE}", SharedPrompt("foreign")))
    printed = in_a_process("convert", "trained", "other", "--chat-template", "other.jinja")
    assert rendered("other", [user("a")]) == "new " + RENDERED % "a" and "only the plain template" in flat(printed)


@pytest.mark.slow
def test_training_further_can_start_from_the_plain_template_and_adapters_get_the_new_prompt(run):
    write("other.jsonl", chats())
    flags = "--prompts other.jsonl --reward mine.py:length --batch-size 4 -n 2 --max-length 4 --train-on-truncated"
    flags += " --max-steps 1 --lora --run further --output merged --system-prompt new --plain-prompt"
    printed = in_a_process("train", "trained", *flags.split())
    assert read("further/rollouts/train_rank0.jsonl")[0]["prompt"].startswith("s:new<|endoftext|>u:fox")
    assert Path("merged/chat_template.jinja").read_text() == TEMPLATE and "carried" not in printed
    in_a_process("train", "trained", *flags.split(), "--with-prompt")
    in_a_process("convert", "further/checkpoints/further.nemo", "adapters", "--with-prompt")
    in_a_process("convert", "further", "whole", "--original", "trained", "--with-prompt")
    in_a_process("convert", "adapters", "again_merged")
    for folder in ("merged", "adapters", "whole", "again_merged"):
        assert rendered(folder, [user("a")]) == "s:new<|endoftext|>u:a<|endoftext|>a:"
        assert "LoRA of rank 32, starting from an earlier fine-tuned" in Path(folder, "README.md").read_text()
        assert ('tokenizer="."' in Path(folder, "README.md").read_text()) == (folder == "adapters")


@pytest.mark.slow
def test_a_readme_of_the_user_is_never_replaced(run):
    command = "train", "model", *TRAIN, "--run", "again", "--output", "mine", "--max-steps"
    in_a_process(*command, "1")
    Path("mine/Modelfile").unlink()
    assert "up to date" not in in_a_process(*command, "1") and Path("mine/Modelfile").exists()
    Path("mine/README.md").write_text("Mine")
    Path("mine/Modelfile").write_text("Edited")
    assert "up to date" in in_a_process(*command, "1")
    Path("mine/model.gguf").touch()
    printed = in_a_process(*command, "2")
    assert "the model card is MODEL_CARD.md" in printed and "outdated   mine/model.gguf" in printed
    assert Path("mine/README.md").read_text() == "Mine" and "After step 2" in Path("mine/MODEL_CARD.md").read_text()
    assert Path("mine/Modelfile").read_text() == "Edited" and "see Modelfile.generated" in flat(printed)
    Path("mine/MODEL_CARD.md").write_text("Also mine")
    Path("mine/Modelfile.generated").replace("mine/Modelfile")
    assert "none is written" in in_a_process(*command, "3", "--with-prompt")
    assert "secret" in Path("mine/Modelfile").read_text() and not Path("mine/Modelfile.generated").exists()
    assert "to keep that, repeat --with-prompt" in flat(in_a_process(*command, "3"))
    assert [Path("mine", name).read_text() for name in ("README.md", "MODEL_CARD.md")] == ["Mine", "Also mine"]
    in_a_process("convert", "again", "copied", "--original", "model")
    assert "The original's card" in Path("copied/README.md").read_text() and Path("copied/MODEL_CARD.md").exists()
