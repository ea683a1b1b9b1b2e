"""A run's page: which rollouts it shows, what it says of them, and that it works in a browser."""

import json
import re
import shutil
from pathlib import Path

import pandas as pd
import pytest
from torch.utils.tensorboard import SummaryWriter

from nemo_aligner.errors import ConfigError
from nemo_aligner.monitoring.report import shown
from nemo_aligner.monitoring.report.background import BackgroundPage
from nemo_aligner.monitoring.report.chats import messages_of
from nemo_aligner.monitoring.report.curves import curves
from nemo_aligner.monitoring.report.page import write_page
from nemo_aligner.monitoring.report.run_files import read_rollouts
from nemo_aligner.monitoring.report.scores import changes_in_words
from nemo_aligner.monitoring.report.shown import shown_prompts, validations, what_became
from tests.support.rollout_logs import write_rollouts

MARKUP = (
    "</script><script>document.title = 'owned'</script><img src='http://127.0.0.1:9/x' onerror='alert(1)'> <b>5</b>"
)


def right(is_right: bool) -> dict:
    return {"reward": float(is_right), "kept": is_right, "trained_on": is_right}


@pytest.fixture
def run(tmp_path) -> Path:
    """Three steps of four prompts, each with two responses, between two validations of three prompts."""
    for rank in (0, 1):
        rollouts = [
            {"step": step, "prompt_index": prompt, "number": number, "prompt": f"What is {prompt}?"}
            | {"response": f"{prompt} in step {step}, {number}", "num_tokens": 5 + step, **right(number < prompt)}
            for step in range(3)
            for prompt in (2 * rank, 2 * rank + 1)
            for number in (0, 1)
        ]
        write_rollouts(tmp_path, "train", rollouts, rank)
    heldout = [
        {"step": step, "prompt_index": prompt, "prompt": f"Held out {prompt}", "reward": prompt / 4 + step / 3}
        | {"response": MARKUP if step else "none", "record": {"answer": prompt + 2}}
        for step in (0, 3)
        for prompt in range(3)
    ]
    write_rollouts(tmp_path, "val", heldout)
    with SummaryWriter(tmp_path) as writer:
        for step in range(3):
            writer.add_scalar("train_rollouts/fraction_solved_prompts", 0.25 * step, step)
            writer.add_scalar("train_rollouts/tokens", 800, step)
            writer.add_scalar("train_optim/loss", 2.0 * step, step)  # there was nothing to train on at first
            for phase, seconds in (("total", 4.0), ("rollout", 3.0), ("optimizer", 1.0), ("trace", 0.0)):
                writer.add_scalar(f"timers/phase_{phase}", seconds, step + 1)
    return tmp_path


def test_scores_before_and_after(run):
    title, _, reward, _, tokens, _ = changes_in_words(read_rollouts(run, "val"))
    assert title == "3 validation prompts, steps 0 and 3; means ± standard errors"
    # of 0, 1/4 and 1/2; all gain the same
    assert reward.split() == ["reward", *["0.250", "±", "0.144", "1.250", "±", "0.144", "+1.000"]]
    assert tokens.split() == ["tokens", "1.0", "1.0"]


def test_the_title_of_the_scores_has_both_numbers_of_a_step_after_a_warm_up(run):
    title = changes_in_words(read_rollouts(run, "val"), num_sft_steps=2)[0]
    assert "the start and step 1 (step 3 if the warm-up is counted)" in title


def test_what_became_of_a_rollout():
    """The second prompt has none that is good enough; the third needs no more than it has."""
    rollouts = pd.DataFrame(
        [
            (0, 1.0, True, True, True, "trained on"), (0, 0.0, True, False, False, "reward too low"),
            (0, 1.0, False, False, False, "truncated"), (0, float("nan"), True, False, False, "unscored"),
            (0, 1.0, True, True, False, "empty"), (1, 0.5, True, False, False, "reward too low"),
            (2, 1.0, True, True, True, "trained on"), (2, 1.0, True, False, False, "not needed"),
        ],
        columns=["prompt", "reward", "finished", "kept", "trained_on", "became"],
    )  # fmt: skip
    assert what_became(rollouts.assign(step=0)).tolist() == rollouts.became.tolist()


@pytest.mark.slow
def test_which_prompts_are_shown(tmp_path):
    """A long run: all of 30 prompts in every step. Nobody ever solves number 7; in one step, number 29 is the best."""
    rollouts = [
        {"step": step, "prompt_index": prompt, "prompt": f"{prompt}", "number": number, "response": f"{number}"}
        | right(prompt != 7 and number == 19)
        | ({"reward": 3.0} if (step, prompt) == (50, 29) else {})
        for step in range(100)
        for prompt in range(30)
        for number in range(20)
    ]
    write_rollouts(tmp_path, "train", rollouts)
    prompts, rule = shown_prompts(read_rollouts(tmp_path, "train"), {})
    of_prompt = {text: [] for text in map(str, range(30))}
    for each in prompts:
        of_prompt[each["messages"][0]["text"]].append(int(each["place"].split()[2]) - 1)
    spread = [0, 14, 28, 42, 57, 71, 85, 99]
    assert set(of_prompt["0"]) >= set(spread) and 50 in of_prompt["29"] and f"{shown.LONGEST_TEXT} char" in rule
    assert [each for each in prompts if "never trained on" in each["kinds"]] == [
        each for each in prompts if each["messages"][0]["text"] == "7"
    ]
    assert set(of_prompt["7"]) == set(spread)
    assert len(prompts) <= 8 * shown.PROMPTS_OF_A_STEP + 2 * shown.NUM_EXTREMES + 1
    # the last response is the only one that was trained on
    assert {len(each["responses"]) for each in prompts} == {shown.NUM_RESPONSES}
    assert [each["turns"][0]["text"] for each in prompts[0]["responses"]] == [*map(str, range(15)), "19"]


def test_texts_are_shortened_until_the_page_is_small(run, monkeypatch):
    heldout = [{"prompt_index": index, "response": "ab" * 5000, "reward": 0.1} for index in range(20)]
    write_rollouts(run, "val", heldout)
    monkeypatch.setattr(shown, "MAX_BYTES", 20_000)
    prompts, rule = shown_prompts(pd.DataFrame(), validations(read_rollouts(run, "val")))
    assert len(json.dumps(prompts)) <= 20_000 and "up to 500 characters" in rule
    assert prompts[0]["responses"][0]["turns"][0]["text"] == "ab" * 125 + "\n[… 9500 characters …]\n" + "ab" * 125
    monkeypatch.setattr(shown, "MAX_BYTES", 1)  # as if the prompts had many other columns
    assert len(shown_prompts(pd.DataFrame(), validations(read_rollouts(run, "val")))[0]) == 20


@pytest.mark.slow
def test_a_page_is_written_beside_the_run(run, caplog):
    page = BackgroundPage(run)
    page.refresh()
    page.refresh()  # does not start another
    page.finish()
    assert (run / "report.html").stat().st_size > 1e6 and not list(run.glob(".*"))
    (run / "rollouts/val_rank0.jsonl").write_text("{}\n")
    page.finish()
    assert "report.html is not up to date" in caplog.text
    caplog.clear()
    shutil.rmtree(run / "rollouts")
    (run / "rollouts").mkdir()
    (run / "rollouts/validation_loss_rank0.jsonl").write_text('{"step": 0, "loss": 2.3}\n')
    page.finish()  # as a run that ended before its first responses
    assert not caplog.text


def test_a_folder_without_rollouts_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="has no rollouts"):
        write_page(tmp_path)


@pytest.fixture(scope="module")
def browser():
    from playwright.sync_api import sync_playwright  # `make test` collects this file without installing it

    with sync_playwright() as playwright:
        installed = next(filter(None, map(shutil.which, ("chromium", "google-chrome"))), None)
        if installed is None and not Path(playwright.chromium.executable_path).exists():
            pytest.skip("needs Chromium: playwright install chromium")
        browser = playwright.chromium.launch(executable_path=installed)
        yield browser
        browser.close()


@pytest.fixture
def page(run, browser):
    """The run's page in a browser, which has no errors to report and fetches nothing."""
    troubles = []
    page = browser.new_page(viewport={"width": 390, "height": 844})
    page.set_default_timeout(180_000)  # a machine that runs many tests at once may be slow
    page.on("pageerror", lambda error: troubles.append(f"error: {error}"))
    page.on("request", lambda request: troubles.append(request.url) if "report.html" not in request.url else None)
    page.goto(write_page(run).as_uri())
    yield page
    assert troubles == []
    page.close()


@pytest.mark.slow
def test_the_page_in_a_browser(page, run):
    """On a phone: curves, filters, order, and a response that contains a program."""
    assert page.title() == run.name and page.locator(".curve svg.main-svg").count() > 0
    titles = page.locator(".curves h3").all_inner_texts()
    assert titles == [
        "Reward", "Solved prompts", "Response length", "Finished responses", "Loss", "Step time",
        "Generation speed",
    ]  # fmt: skip
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
    assert page.evaluate("[...document.querySelectorAll('.curve')].every((each) => each._fullLayout.xaxis.showline)")
    articles, count = page.locator("article"), page.locator("#count")
    assert count.inner_text() == "15 of 15 entries; the run has 7 prompts"
    assert articles.first.locator(".response .text").all_inner_texts() == ["none", MARKUP]

    page.select_option("#kind", "never trained on")
    assert count.inner_text().startswith("3 of") and "What is 0?" in articles.first.inner_text()
    page.select_option("#kind", "training")
    page.fill("#search", "IN STEP 2, 1")
    assert count.inner_text().startswith("4 of")
    page.select_option("#order", "best")
    assert "mean reward 1" in articles.first.inner_text()
    page.select_option("#order", "worst")
    assert "mean reward 0" in articles.first.inner_text()
    page.select_option("#kind", "validation")
    page.fill("#search", "after step 3")
    page.select_option("#order", "gain")
    assert "mean reward 0 → reward 1" in articles.first.inner_text()
    assert "answer: 2\n" in articles.first.inner_text()


@pytest.mark.parametrize(
    ("prompt", "messages"),
    [
        (
            "<|im_start|>system\nBe kind.<|im_end|>\n<|im_start|>user\n  if x:\n    y<|im_end|>\n"
            "<|im_start|>assistant\n",
            [("system", "Be kind."), ("user", "  if x:\n    y")],
        ),
        (
            "<|begin_of_text|><|start_header_id|>user<|end_header_id|>\n\nHi<|eot_id|>"
            "<|start_header_id|>assistant<|end_header_id|>\n\n",
            [("user", "Hi")],
        ),
        ("<bos><start_of_turn>user\nHi<end_of_turn>\n<start_of_turn>model\n", [("user", "Hi")]),
        (
            "<s>[INST] <<SYS>>\nBe kind.\n<</SYS>>\n\nHi [/INST] Yes </s><s>[INST] So? [/INST]",
            [("system", "Be kind."), ("user", "Hi"), ("assistant", "Yes"), ("user", "So?")],
        ),
        (
            "[|system|]\nBe kind.[|endofturn|]\n[|user|]\nHi[|endofturn|]\n[|assistant|]\n",
            [("system", "Be kind."), ("user", "Hi")],
        ),
        ("<|user|>\nHi</s>\n<|assistant|>\n", [("user", "Hi")]),
        (
            "<\uff5cbegin\uff5c>Be kind.<\uff5cUser\uff5c>Hi<\uff5cAssistant\uff5c>",
            [("system", "Be kind."), ("user", "Hi")],
        ),
        ("What does [INST] mean in <|im_start|>user?\n", [("", "What does [INST] mean in <|im_start|>user?\n")]),
    ],
)
def test_a_chat_is_shown_without_its_marks(prompt, messages):
    assert messages_of(prompt) == messages


def test_what_a_prompt_says_is_not_repeated(run):
    record = {"question": "What is 1 + 1?", "answer": "1 + 1?", "level": "easy"}
    write_rollouts(run, "val", [{"prompt": "Question: What is 1 + 1?\nAnswer:", "record": record}])
    (prompt,), _ = shown_prompts(pd.DataFrame(), validations(read_rollouts(run, "val")))
    assert prompt["record"] == {"answer": "1 + 1?", "level": "easy"}


def test_a_run_on_given_responses_has_no_curves_of_its_own_responses(run):
    (run / "rollouts/val_rank0.jsonl").unlink()
    model = {"rs": {"num_rollout_samples": 4}, "optim": {"lr": 1e-5}}
    model["data"] = {"data_impl": "rollouts", "data_prefix": {"train": ["labelled.jsonl"]}}
    settings = {"model": model, "pretrained_checkpoint": {"restore_from_path": "a/b.nemo"}}
    (run / "hparams.yaml").write_text(json.dumps(settings))
    page = write_page(run).read_text()
    assert re.findall("<h3>(.*)</h3>", page) == ["Loss", "Step time"] and "Before and after training" not in page
    assert "model: b.nemo · responses: labelled.jsonl · each step: 4 prompts · learning rate: 1e-05" in page
    assert page.count('"place": "SFT data"') == 4  # once, although they are learned in three steps


def test_a_run_that_learned_answers_first(run):
    """They have a metric that its own responses lack, and no curve."""
    answers = [{"prompt_index": prompt, "response": "its answer", **right(True)} for prompt in (8, 9)]
    write_rollouts(run, "sft", answers)
    with SummaryWriter(run) as writer:
        writer.add_scalar("sft_rollouts/reward/brevity", 1.0, 0)
    page = write_page(run).read_text()
    assert page.count('"its answer"') == 2 and "<option>SFT data</option>" in page
    assert "<h3>Reward</h3>" in page and "brevity" not in page


def test_lines_that_all_prompts_share_are_shown_once(run):
    chats = [f"system\nBe kind.\nuser\nWhat is {number}?\nassistant\n" for number in range(3)]
    write_rollouts(run, "val", [{"prompt": chat, "prompt_index": index} for index, chat in enumerate(chats)])
    prompts, rule = shown_prompts(pd.DataFrame(), validations(read_rollouts(run, "val")))
    assert [each["messages"] for each in prompts] == [
        [{"role": "", "text": f"What is {number}?\n"}] for number in range(3)
    ]
    assert "begins with\n\nsystem\nBe kind.\nuser\n\n\nand ends with\n\nassistant" in rule


def test_the_mean_reward_is_that_of_all_responses_also_of_those_not_shown(tmp_path):
    write_rollouts(tmp_path, "train", [{"number": number, **right(number == 24)} for number in range(25)])
    ((prompt,), _) = shown_prompts(read_rollouts(tmp_path, "train"), {})
    assert (len(prompt["responses"]), prompt["numResponses"], prompt["rewards"]) == (shown.NUM_RESPONSES, 25, [0.04])


def test_sampled_by_need_only_the_first_responses_to_each_prompt_are_compared(tmp_path):
    """An easy prompt, and a hard one with eight times as many."""
    rollouts = [{"prompt_index": 0, **right(True)}]
    rollouts += [{"prompt_index": 1, "number": number} for number in range(8)]
    write_rollouts(tmp_path, "train", rollouts)
    train = read_rollouts(tmp_path, "train")
    for num_comparable, label, mean in ((1, "first response to each prompt", 0.5), (None, "all responses", 1 / 9)):
        _, _, figure = next(curves(train, pd.DataFrame(), {}, num_comparable))
        assert (figure.data[0].name, figure.data[0].y[0]) == (label, pytest.approx(mean))


def test_an_extra_value_of_a_reward_is_drawn_once(tmp_path):
    write_rollouts(tmp_path, "train", [{"details": {"format": 1.0}}])
    metrics = {"train_rollouts/reward/format": pd.Series([1.0]), "train_rollouts/reward/other": pd.Series([1.0])}
    titles = [title for title, *_ in curves(read_rollouts(tmp_path, "train"), pd.DataFrame(), metrics)]
    assert [title for title in titles if title.startswith("Reward: ")] == ["Reward: format", "Reward: other"]


def test_the_end_of_the_warm_up_is_marked(tmp_path):
    write_rollouts(tmp_path, "train", [{"step": 4}, {"step": 5}])
    train = read_rollouts(tmp_path, "train")
    for num_sft_steps, marked in ((4, [4]), (0, [])):
        _, _, figure = next(curves(train, pd.DataFrame(), {}, num_sft_steps=num_sft_steps))
        assert [line.x0 for line in figure.layout.shapes] == marked


def test_surplus_samples_do_not_shorten_the_plotted_responses(tmp_path):
    write_rollouts(tmp_path, "train", [{"number": 0, "num_tokens": 9}, {"number": 5, "num_tokens": 1}])
    figures = {title: figure for title, _, figure in curves(read_rollouts(tmp_path, "train"), pd.DataFrame(), {}, 1)}
    assert list(figures["Response length"].data[0].y) == [9]


@pytest.mark.parametrize(("rewards", "is_drawn"), [((1.0, 1.0), False), ((1.0, 0.5), True)])
def test_the_reward_of_trained_responses_is_drawn_only_if_it_varies(tmp_path, rewards, is_drawn):
    write_rollouts(tmp_path, "train", [{**right(True), "reward": reward} for reward in rewards])
    _, _, figure = next(curves(read_rollouts(tmp_path, "train").assign(trained_on=True), pd.DataFrame(), {}))
    assert ("trained on" in [line.name for line in figure.data]) == is_drawn


def test_the_percentage_axis_is_fixed_when_no_response_finishes(tmp_path):
    write_rollouts(tmp_path, "train", [{"finished": False}])
    figures = {title: figure for title, _, figure in curves(read_rollouts(tmp_path, "train"), pd.DataFrame(), {})}
    low, high = figures["Finished responses"].layout.yaxis.range
    assert -0.1 < low <= 0 and 1 <= high < 1.1


def test_the_report_says_when_lora_is_on(run):
    peft = {"peft_scheme": "lora", "lora_tuning": {"adapter_dim": 8, "target_modules": ["all"]}}
    model = {"rs": {"num_rollout_samples": 4}, "optim": {"lr": 1e-5}, "peft": peft}
    model["data"] = {"data_impl": "rollouts", "data_prefix": ["labelled.jsonl"]}
    settings = {"model": model, "pretrained_checkpoint": {"restore_from_path": "b.nemo"}}
    (run / "hparams.yaml").write_text(json.dumps({**settings, "exp_manager": {}}))
    assert "LoRA: rank 8, target modules all" in write_page(run).read_text()
