"""The command `megatron-rs`, and a policy used from Python."""

import gzip
import json
import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import openpyxl
import pytest
import torch
from omegaconf import OmegaConf
from transformers import AutoTokenizer, LlamaForCausalLM
from typer.testing import CliRunner

from nemo_aligner import load_policy
from nemo_aligner.commands.main import app
from nemo_aligner.errors import ConfigError
from tests.support.commands import in_a_process
from tests.support.shortcuts import WITH_REPORT
from tests.support.tiers import exhaustive

ROOT = Path(__file__).parents[2]
REWARDS = "def length(responses):\n    return [len(response) / 10 for response in responses]\n"


@pytest.fixture(scope="module")
def policy(tiny_nemo):
    return load_policy(tiny_nemo)


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Run a command in a folder with prompts.jsonl and rewards.py; returns what it printed, and fails if it fails."""
    monkeypatch.chdir(tmp_path)
    Path("rewards.py").write_text(REWARDS)
    records = [{"text": f"the quick brown fox {number}", "answer": number} for number in range(3)]
    Path("prompts.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))

    def invoke(*arguments, code=0) -> str:
        result = CliRunner().invoke(app, list(map(str, arguments)))
        assert result.exit_code == code, result.output
        return result.output

    return invoke


def test_responses(policy):
    (drawn,) = policy.respond(["one two"], n=3, max_length=8, seed=0)
    assert len(set(drawn)) == 3 and policy.respond(["one two"], n=3, max_length=8, seed=0) == [drawn]
    assert policy.respond(["one two"], n=3, max_length=8, seed=1) != [drawn]
    (rollout,) = next(policy.sample([{"text": "one two"}], max_length=5, use_greedy=True))
    assert rollout.prompt.record["text"] == "one two" and len(rollout.response) <= 5
    with pytest.raises(TypeError, match="temprature is no argument"):
        policy.respond(["one"], temprature=1)
    with pytest.raises(ConfigError, match=r"^sampling\.top_p=2 must be less than or equal to 1"):
        policy.respond(["one"], top_p=2)


@pytest.mark.slow
def test_questions_go_through_the_chat_template(policy, monkeypatch):
    monkeypatch.setattr(policy.tokenizer.tokenizer, "chat_template", "[{{ messages[-1].content }}]")
    chat = [{"role": "user", "content": "one"}]
    texts = [next(policy.sample([prompt]))[0].prompt.record["text"] for prompt in ("one", chat, {"text": "one"})]
    assert texts == ["[one]", "[one]", "one"]


@pytest.mark.slow
def test_a_model_of_another_format(policy, tiny_hf, tmp_path):
    prompts = ["the dog", "a good answer"]
    expected = policy.respond(prompts, max_length=8, use_greedy=True)
    converted = load_policy(tiny_hf)
    assert converted.respond(prompts, max_length=8, use_greedy=True) == expected
    for name in ("once.nemo", "twice.nemo"):
        converted.save_to(str(tmp_path / name))
    assert load_policy(tmp_path / "twice.nemo").respond(prompts, max_length=8, use_greedy=True) == expected


def test_learning_is_a_step_of_adamw_towards_the_responses(tiny_nemo, tiny_hf):
    policy = load_policy(tiny_nemo, "model.optim.weight_decay=0")
    prompts, responses = ["the quick brown", "one two"], [" fox jumps over", " three"]
    reference, tokenizer = LlamaForCausalLM.from_pretrained(tiny_hf), AutoTokenizer.from_pretrained(tiny_hf)
    optimizer = torch.optim.AdamW(reference.parameters(), lr=1e-2, betas=(0.9, 0.98), weight_decay=0)
    for _ in range(3):
        logprobs = []
        for prompt, response in zip(prompts, responses, strict=True):
            before, after = tokenizer(prompt).input_ids, [*tokenizer(response).input_ids, tokenizer.eos_token_id]
            logits = reference(torch.tensor([before + after])).logits[0, len(before) - 1 : -1]
            logprobs.append(logits.log_softmax(-1)[range(len(after)), after])
        loss = -torch.cat(logprobs).mean()
        optimizer.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(reference.parameters(), 0.5)
        optimizer.step()
        texts = [{"text": prompt} for prompt in prompts]
        assert policy.learn(texts, responses, lr=1e-2, max_norm=0.5) == pytest.approx(loss.item(), rel=1e-4)


@pytest.mark.slow
def test_a_run_learns_from_responses_in_a_file(run, tiny_nemo):
    prompts, rewards = ["the quick", "one two", "a good"], {" fox": 0.5, " answer": 1.0, " dog": None}
    lines = [{"prompt": prompt, "response": text, "reward": rewards[text]} for prompt in prompts for text in rewards]
    Path("responses.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    shown = in_a_process("train", tiny_nemo, "--rollouts", "responses.jsonl", "--run", "run", "--output", "trained")
    learned = [json.loads(line) for line in Path("run/rollouts/trained_on_rank0.jsonl").read_text().splitlines()]
    assert sorted((line["prompt"], line["completion"]) for line in learned) == [
        (prompt, " answer") for prompt in sorted(prompts)
    ]
    texts = [{"text": prompt} for prompt in prompts]
    loss = load_policy(tiny_nemo).learn(texts, [" answer"] * 3)
    assert f"step 1/1   reward  0.750   solved 3 of 3 prompts   unscored 33%   loss {loss:.3f}" in shown
    assert load_policy("trained").learn(texts, [" answer"] * 3) < loss


def test_learning_without_packing(tiny_nemo):
    policy = load_policy(tiny_nemo, "model.rs.training.packing=False")
    texts, responses = [{"text": "one"}, {"text": "the quick"}], [" two", " brown fox"]
    assert policy.learn(texts, responses) == pytest.approx(load_policy(tiny_nemo).learn(texts, responses), rel=1e-5)
    with pytest.raises(TypeError, match="1 responses for 2 prompts"):
        policy.learn(texts, [" two"])
    with pytest.raises(TypeError, match="prompts must be a list"):
        policy.respond("one")


def test_learning_takes_a_batch_that_micro_batches_do_not_divide(tiny_nemo):
    policy = load_policy(tiny_nemo, "model.micro_batch_size=2", "model.global_batch_size=2")
    three, one = (policy.learn([{"text": "one"}] * count, [" two"] * count, lr=0.0) for count in (3, 1))
    assert three == pytest.approx(one, rel=5e-6)


@pytest.mark.slow
def test_a_run_continues_none_of_another_kind_and_overwrites_nothing(run, tiny_nemo):
    Path("a.jsonl").write_text('{"text": "one", "response": " two"}\n')
    Path("b.jsonl").write_text('{"text": "two", "response": " three"}\n')
    in_a_process("train", tiny_nemo, "--rollouts", "a.jsonl", "--run", "run")
    for name, option, problem in (
        ("b", [], "error: run holds a run with another dataset, {'train': ['a.jsonl']"),
        ("a", ["--output", "rewards.py"], "error: rewards.py exists; give another --output"),
    ):
        result = CliRunner().invoke(
            app, ["train", str(tiny_nemo), "--rollouts", f"{name}.jsonl", "--run", "run", *option]
        )
        assert result.exit_code == 2 and problem in result.output
    said = run("train", tiny_nemo, "--rollouts", "a.jsonl", "--run", "run", "--output", "trained.nemo")
    assert "finished   after 1 step;" in said and "next       --epochs 2 continues training" in said
    assert Path("trained.nemo").read_bytes() == Path("run/checkpoints/run.nemo").read_bytes()


def test_models_are_converted_in_both_directions(run, tiny_hf):
    assert "written" in run("convert", tiny_hf, "model.nemo")
    run("convert", "model.nemo", "back")
    before, after = (LlamaForCausalLM.from_pretrained(path).state_dict() for path in (tiny_hf, "back"))
    assert all(torch.equal(before[name], after[name]) for name in before)


@pytest.mark.slow
def test_convert_replaces_only_its_own_conversion(run, tiny_hf):
    run("convert", tiny_hf, "model.nemo")
    run("convert", tiny_hf, "model.nemo")
    before = Path("model.nemo").read_bytes()
    result = CliRunner().invoke(app, ["convert", str(shutil.copytree(tiny_hf, "other")), "model.nemo"])
    assert result.exit_code == 2 and "model.nemo exists" in result.output and Path("model.nemo").read_bytes() == before


def test_generate_score_and_evaluate_agree(run, tiny_nemo):
    sampling = ["--prompts", "prompts.jsonl", "-n", 2, "--max-length", 6, "--seed", 3]
    run("generate", tiny_nemo, *sampling, "--output", "rollouts.jsonl")
    run("score", "rollouts.jsonl", "--reward", "rewards.py:length")
    lines = [json.loads(line) for line in Path("rollouts.jsonl").read_text().splitlines()]
    assert [line["record"]["answer"] for line in lines] == [0, 0, 1, 1, 2, 2]
    assert [line["reward"] for line in lines] == pytest.approx([len(line["response"]) / 10 for line in lines])
    mean = sum(line["reward"] for line in lines) / len(lines)
    assert f" {mean:.3f} ± " in run("evaluate", tiny_nemo, *sampling, "--reward", "rewards.py:length")
    kept = Path("runs/evaluation") / f"{Path(tiny_nemo).stem}.jsonl"
    assert [json.loads(line) for line in kept.read_text().splitlines()] == lines


def test_kept_responses_are_compared_prompt_by_prompt(run):
    """The second model answers two of the three prompts, one in another order; its old rewards do not count."""
    records = [json.loads(line) for line in Path("prompts.jsonl").read_text().splitlines()]
    answers = {"first": {0: ["a" * 10, "a" * 20], 1: ["b" * 40], 2: ["c"]}, "second": {1: ["b" * 10], 0: ["a" * 30]}}
    for model, of_prompt in answers.items():
        lines = [
            {"record": records[row], "prompt": records[row]["text"], "response": text, "reward": 9, "reward_old": 9}
            for row, texts in of_prompt.items()
            for text in texts
        ]
        Path(f"{model}.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    arguments = ["evaluate", "first.jsonl", "second.jsonl", "--prompts", "prompts.jsonl", "--output", "compared"]
    shown = run(*arguments, "--reward", "rewards.py:length")
    rows = {line.split()[0]: line.split()[1:] for line in shown.splitlines() if line.strip()}
    # 1.5, 4 and 0.1 against 3 and 1: prompt by prompt 1.5 and -3
    assert rows["reward"] == ["1.867", "±", "1.141", "2.000", "±", "1.000", "-0.750", "±", "2.250"]
    assert "second is better than first on 1 of 2 prompts" in shown and "second is worse than first on 1 of 2" in shown
    assert f"first, reward 1: '{'a' * 10}'\n    second, reward 3: '{'a' * 30}'" in shown
    assert "reward_old" not in Path("compared/first.jsonl").read_text()
    assert '"rewards": [1.5, 3.0]' in Path("compared/report.html").read_text()
    alone = run("evaluate", "first.jsonl", "--prompts", "prompts.jsonl", "--reward", "rewards.py:length")
    assert "example" not in shown and alone.count("example    'the quick brown fox") == 3
    assert f"response '{'b' * 40}'   reward 4" in alone
    assert run("report", "compared").splitlines()[0] in shown
    result = CliRunner().invoke(app, [*arguments, "--reward", "rewards.py:length"])
    assert result.exit_code == 2 and "compared exists; give another --output" in result.output


def test_responses_to_the_same_question_behind_another_system_prompt_are_no_answers(run):
    record = {"messages": [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "one"}]}
    Path("kept.jsonl").write_text(json.dumps({"record": record, "response": "two"}) + "\n")
    Path("one.jsonl").write_text('{"question": "one"}\n')
    arguments = ["evaluate", "kept.jsonl", "--prompts", "one.jsonl", "--reward", "rewards.py:length"]
    assert "1 response to 1 of 1 prompt" in run(*arguments, "--system-prompt", "Be brief.")
    assert "system_prompt: Be brief." in Path("runs/evaluation/evaluation.yaml").read_text()
    result = CliRunner().invoke(app, [*arguments, "--system-prompt", "Be kind."])
    assert result.exit_code == 2 and "kept.jsonl has no response to any of the prompts" in result.output


def test_numbers_beside_the_score_are_compared(run):
    result = {"score": 1, "short": True, "note": "x"}
    Path("parts.py").write_text(f"def f(responses):\n    return [{result}] * len(responses)\n")
    Path("kept.jsonl").write_text('{"record": {"text": "the quick brown fox 0"}, "response": "a"}\n')
    shown = run("evaluate", "kept.jsonl", "--prompts", "prompts.jsonl", "--reward", "parts.py:f")
    assert "reward/short  1.000" in shown and "reward/note" not in shown


def test_responses_outlive_a_reward_that_fails(run):
    Path("failing.py").write_text("def fails(responses):\n    raise ValueError('no')\n")
    Path("kept.jsonl").write_text('{"record": {"text": "the quick brown fox 0"}, "response": "a"}\n')
    result = CliRunner().invoke(
        app, ["evaluate", "kept.jsonl", "--prompts", "prompts.jsonl", "--reward", "failing.py:fails"]
    )
    assert result.exit_code == 1 and "responses  runs/evaluation/kept.jsonl" in result.output
    run("score", "runs/evaluation/kept.jsonl", "--reward", "rewards.py:length")
    (line,) = map(json.loads, Path("runs/evaluation/kept.jsonl").read_text().splitlines())
    assert (line["response"], line["reward"]) == ("a", pytest.approx(0.1))


def test_responses_that_others_have_written_are_scored(run):
    lines = [
        {"prompt": "one", "response": "two", "step": 0, "record": {"answer": "2"}},  # a run's log
        {"question": "one", "completion": "three"},
        {"messages": [{"role": "user", "content": "one"}, {"role": "assistant", "content": "seven"}], "reward": 0.5},
    ]
    text = "\n\n".join(map(json.dumps, lines)).encode()
    Path("a.jsonl").write_bytes(text)
    Path("b.jsonl.gz").write_bytes(gzip.compress(text))
    Path("c.jsonl").write_text(text.decode(), encoding="utf-16")  # as PowerShell redirects
    for path, open_file in (("a.jsonl", open), ("b.jsonl.gz", gzip.open), ("c.jsonl", open)):
        run("score", path, "--reward", "rewards.py:length", "--output", path)
        with open_file(path, "rt") as file:
            scored = list(map(json.loads, file))
        rewards = [line.pop("reward") for line in scored]
        assert rewards == pytest.approx([0.3, 0.5, 0.5])
        assert scored == [{key: line[key] for key in line if key != "reward"} for line in lines]
    Path("c.csv").write_text("prompt,response\none,two\n")
    result = CliRunner().invoke(app, ["score", "c.csv", "--reward", "rewards.py:length"])
    assert result.exit_code == 2 and "c.csv: rewards can only be written into JSON Lines" in result.output


def test_scoring_goes_on_where_a_reward_has_failed(run):
    Path("all.jsonl").write_text("".join(f'{{"prompt": "", "response": "{number}"}}\n' for number in range(20)))
    function = """
        from pathlib import Path

        def reward(responses, **kwargs):
            if "15" in responses and not Path("mended").exists():
                raise OSError("the judge is away")
            with open("asked", "a") as asked:
                print(*responses, file=asked)
            return [float(response) for response in responses]
    """
    Path("judge.py").write_text(textwrap.dedent(function))
    command = ["score", "all.jsonl", "--reward", "judge.py:reward"]
    result = CliRunner().invoke(app, command)
    assert result.exit_code and "the judge is away" in result.output and "reward" not in Path("all.jsonl").read_text()
    Path("mended").touch()
    with open(".rewards-all.jsonl", "a") as kept:
        kept.write('{"rew')  # as a call leaves it that is killed
    assert "8 of 20 responses have been scored before" in run(*command)
    asked = Path("asked").read_text().split()
    assert asked[:8] + asked[-12:] == list(map(str, range(20))) and asked.count("0") == 1
    assert [json.loads(line)["reward"] for line in Path("all.jsonl").read_text().splitlines()] == list(range(20))
    Path(".rewards-all.jsonl").touch()
    assert "before" not in run(*command, "--output", "all.jsonl")


def test_prompts_beyond_the_context_count_towards_the_limit_of_failures(run, tiny_nemo):
    Path("long.jsonl").write_text(json.dumps({"text": "the quick fox " * 99}) + '\n{"text": "one"}\n{"text": ""}\n')
    said = run("generate", tiny_nemo, "--prompts", "long.jsonl", "--output", "out.jsonl", "--max-length", 2, code=1)
    assert "2 of 3 prompts are left out: they are empty, or longer than the 127 tokens" in said
    assert [json.loads(line)["prompt_index"] for line in Path("out.jsonl").read_text().splitlines()] == [1]


def test_a_grader_with_settings_and_prompts_with_other_names(run, tiny_nemo):
    Path("others.jsonl").write_text('{"q": "one two", "a": 1}\n{"q": "three", "a": 2}\n')
    names = ["--prompts", "others.jsonl", "--columns", "{text: q, answer: a}", "--max-length", 4]
    grader = ["--reward", "nemo_aligner.rewards.graders.texts.Pattern", "--kwargs", "{pattern: '.*'}"]
    assert " 1.000 " in run("evaluate", tiny_nemo, *names, *grader)
    result = CliRunner().invoke(app, ["evaluate", str(tiny_nemo), *map(str, names), *grader[:3], "pattern"])
    assert result.exit_code == 2 and "--kwargs is not a YAML mapping" in result.output


def test_training_chooses_what_is_not_given(tiny_nemo, tmp_path, monkeypatch):
    (tmp_path / "rewards.py").write_text(REWARDS)
    (tmp_path / "prompts.jsonl").write_text("".join(f'{{"text": "the quick fox {n}"}}\n' for n in range(10)))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(WITH_REPORT, "1")
    in_a_process(
        "train", tiny_nemo, "--prompts", "prompts.jsonl", "--reward", "rewards.py:length", "--run", "run",
        "trainer.rs.max_steps=1", "model.rs.num_rollouts_per_prompt=2", "model.rs.length_params.max_length=8",
        "--train-on-truncated",
    )  # fmt: skip
    cfg = OmegaConf.load(tmp_path / "run.yaml")
    assert cfg.trainer.rs.max_steps == 1 and cfg.model.rs.num_rollout_samples == 8
    assert cfg.model.encoder_seq_length == 128 and cfg.model.data.held_out == 2
    assert len((tmp_path / "run/rollouts/train_rank0.jsonl").read_text().splitlines()) == 16
    assert "prompts: prompts.jsonl · reward: rewards.py:length" in (tmp_path / "run/report.html").read_text()
    assert list((tmp_path / "run/checkpoints").glob("*.nemo"))


@pytest.mark.parametrize(
    ("arguments", "code", "output"),
    [
        (["--help"], 0, "evaluate"),
        (["train", __file__, "--prompts", __file__, "--reward", "x", "model.lr=1"], 2, "did you mean model.optim.lr?"),
        (
            ["train", __file__, "--prompts", __file__, "--reward", "x", "lr"],
            2,
            "'lr' is not a setting; write key=value",
        ),
        (
            ["train", __file__, "--prompts", "one.jsonl", "--reward", "mine.py:f"],
            2,
            "is not defined (mine.py, line 2);",
        ),
        *exhaustive(
            [
                (["train", "nothing.nemo"], 2, "'nothing.nemo' does not exist"),
                (
                    ["train", __file__, "--prompts", "cut.jsonl", "--reward", "mine.py:f"],
                    2,
                    "cut.jsonl, line 2: not valid JSON",
                ),
                (["train", __file__, "--rollouts", "one.jsonl"], 2, 'one.jsonl, line 1: no text under "response"'),
            ]
        ),
    ],
)
@pytest.mark.slow
def test_help_and_mistakes_need_no_torch(tmp_path, arguments, code, output):
    (tmp_path / "torch.py").write_text("raise SystemExit('torch is imported')")
    (tmp_path / "cut.jsonl").write_text('{"text": "one"}\n{"text": ')
    (tmp_path / "one.jsonl").write_text('{"text": "one"}\n')
    (tmp_path / "mine.py").write_text("def f(completions, **kwargs):\n    return [undefined for _ in completions]\n")
    command = [sys.executable, "-c", "from nemo_aligner.commands.main import app; app()", *arguments]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)]), "COLUMNS": "200"}
    process = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True)
    assert process.returncode == code and output in process.stdout + process.stderr


def test_the_installed_command_has_its_configuration():
    files = {str(path.relative_to(ROOT / "configs")) for path in (ROOT / "configs").glob("**/*.yaml")}
    packaged = ROOT / "nemo_aligner/configs"
    assert {str(path.relative_to(packaged)) for path in [*packaged.glob("*.yaml"), *packaged.glob("*/*.yaml")]} == files


def test_the_report_of_a_run(run):
    """Its log is of an earlier version, without numbers."""
    Path("run/rollouts").mkdir(parents=True)
    rewards = {0: (0.0, 0.5), 4: (1.0, 0.75)}
    for split, kept in (("train", True), ("val", False)):
        lines = [
            {
                "step": step,
                "prompt_index": row,
                "prompt": f"a{row}",
                "response": "b",
                "num_tokens": 2 + step,
                "finished": True,
            }
            | {"reward": reward, "kept": kept}
            for step, of_step in rewards.items()
            for row, reward in enumerate(of_step)
        ]
        Path(f"run/rollouts/{split}_rank0.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    lines = run("report", "run").splitlines()
    assert lines[0] == "2 validation prompts, steps 0 and 4; means ± standard errors"
    assert lines[2].split() == ["reward", *["0.250", "±", "0.250", "0.875", "±", "0.125", "+0.625", "±", "0.375"]]
    assert lines[4].split() == ["tokens", "2.0", "6.0"] and lines[-1].split() == ["report", "run/report.html"]
    assert "not measurably better than the start" in lines[-2]
    assert '"note": "trained on"' in Path("run/report.html").read_text()


def test_score_reads_a_named_sheet(run):
    book = openpyxl.Workbook()
    book.active.append(["notes"])
    sheet = book.create_sheet("Answers")
    for row in (["question", "answer", "response"], ["2 + 2?", 4, "So it is 4."]):
        sheet.append(row)
    book.save("book.xlsx")
    assert "reward 1.000" in run("score", "book.xlsx:Answers", "--reward", "math", "--output", "out.jsonl")
