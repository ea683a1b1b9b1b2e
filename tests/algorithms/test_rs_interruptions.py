"""Phases of RSTrainer that end early: what is kept, what is reported, and how the next start continues."""

import contextlib
import dataclasses
import json
import os
import resource
import signal

import pytest
import torch

from nemo_aligner.algorithms.prompt_batches import read_prompts
from nemo_aligner.algorithms.step_store import UnscoredRollouts
from nemo_aligner.checkpoint.in_flight import Checkpoints
from nemo_aligner.common.log import log
from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.distributed.termination import StopRequested
from nemo_aligner.errors import ConfigError, PromptError, RewardError
from nemo_aligner.monitoring.rollout_log import RolloutLog
from nemo_aligner.rewards.functions.process import start_reward_function
from nemo_aligner.rewards.functions.scorer import PythonRewardModel
from tests.support.fake_trainer import (
    EOS,
    FakeModel,
    FlakyReward,
    OutOfTimeAfter,
    Prompts,
    SecondTokenReward,
    Tokenizer,
    make_trainer,
    noting,
)
from tests.support.loaded_rewards import load_reward_function
from tests.support.saved_rollouts import saved_rollouts

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.fixture(autouse=True)
def heeds_ctrl_c():
    """Whoever starts the tests in the background makes them ignore it."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


def test_the_time_limit_validates_saves_and_stops():
    trainer = make_trainer(run_timer=OutOfTimeAfter(1), max_epochs=3, val_check_interval=5, save_interval=5)
    trainer.fit()
    assert trainer.step == 1 and trainer.logger.finalized == 1
    assert [step for step, _ in trainer.logger.of("val_rollouts/")] == [1]
    ((saved, is_train_end),) = trainer.ckpt_callback.saved
    assert "val_global_rewards" in saved and not is_train_end


def saves(trainer) -> list[tuple[int, bool]]:
    """Step of each save, and whether it also wrote the final archive."""
    return [(int(candidates["step"]), is_train_end) for candidates, is_train_end in trainer.ckpt_callback.saved]


@pytest.mark.parametrize(
    "save_last, ends, expected",
    [
        (True, "epochs", [(2, True)]), (True, "time", [(1, False)]), (True, "error", [(1, False)]),
        (False, "epochs", [(2, True)]), (False, "time", [(1, False), (1, True)]), (False, "error", [(1, True)]),
    ],
)  # fmt: skip
def test_a_run_leaves_its_model_however_it_ends_and_whatever_the_intervals(save_last, ends, expected):
    """Without a last checkpoint, it is the final archive."""
    run_timer = OutOfTimeAfter(1) if ends == "time" else None
    trainer = make_trainer(run_timer=run_timer, rm=FlakyReward({2} if ends == "error" else ()))
    trainer.ckpt_callback.save_last = save_last
    with pytest.raises(RewardError) if ends == "error" else contextlib.nullcontext():
        trainer.fit()
    assert saves(trainer) == expected


class SlowSave(Checkpoints):
    """Records how the trainer advances its saves."""

    def __init__(self, events):
        super().__init__(None)
        self.events = events

    def advance(self, wait=False):
        self.events.append("save awaited" if wait else "save looked at")


def test_a_save_under_way_is_looked_at_often_and_awaited_at_the_end():
    trainer = make_trainer(max_steps=1, gbs=1)
    events = trainer.model.events
    trainer.ckpt_callback.run_checkpoints = SlowSave(events)
    trainer.fit()
    # two micro-batches are generated, then rewards awaited, as on all replicas; one row is trained on at a time
    kinds = ("infer", "reward awaited", "loss", "save looked at", "save awaited")
    rollouts = ["infer", "save looked at"] * 2 + ["save looked at", *["reward awaited"] * 2, "save looked at"]
    training = ["loss", "save looked at"] * 2
    assert [event for event in events if event in kinds] == ["save looked at", *rollouts, *training, "save awaited"]


def test_loggers_are_finalized_when_there_is_nothing_to_do():
    trainer = make_trainer(max_steps=0)
    trainer.fit()
    assert trainer.logger.finalized == 1 and trainer.model.events == []


def failing_reward(prompts, responses):
    raise RuntimeError("no idea")


def leaving_reward(prompts, responses):
    raise SystemExit(0)


def reward_of_nan(prompts, responses):
    return [float("nan")] * len(prompts)


failing_reward.reward_sees = leaving_reward.reward_sees = reward_of_nan.reward_sees = "answer"


@pytest.mark.parametrize(
    "function, message",
    [("failing_reward", "RuntimeError: no idea for row 0 of 2"), ("reward_of_nan", "nan, which is not a finite")],
)
def test_a_failing_reward_stops_before_training_and_keeps_the_rollouts(function, message, tmp_path):
    rm = PythonRewardModel(load_reward_function(f"{__name__}.{function}"), Tokenizer())
    trainer = make_trainer(rm=rm, rollout_dir=tmp_path)
    with pytest.raises(RewardError, match=message):
        trainer.fit()
    rm.close()
    assert trainer.logger.finalized == 1
    assert trainer.model.batches == [] and trainer.step == 0 and trainer.ckpt_callback.saved == []
    assert [each["response"] for each in saved_rollouts(tmp_path, "train", 0)] == [[50, EOS]] * 4


ANSWERS = {0: ([50, EOS], [60, EOS], [70, EOS]), 1: ([71, EOS], [61, EOS], [51, EOS])}


def run_until_scored(folder, failing, **cfg):
    """Run until the requests with these numbers fail, and prepare the second start; returns both trainers."""
    cfg = {"k": 2, "val_check_interval": 1, "save_interval": 2, **cfg}
    first = make_trainer(rm=FlakyReward(failing), rollout_dir=folder, answers=ANSWERS, **cfg)
    with pytest.raises(RewardError, match=r"the server is away; the rollouts are in .*unscored_\w+_rank0\.journal"):
        first.fit()
    second = make_trainer(rm=SecondTokenReward(), rollout_dir=folder, model=first.model, **cfg)
    if first.ckpt_callback.saved:
        saved, _ = first.ckpt_callback.saved[-1]
        second.load_state_dict({key: int(saved[key]) for key in second.state_dict()})
    return first, second


def trained_tokens(*trainers):
    return [batch["response_tokens"].tolist() for batch in trainers[-1].model.batches]


def test_rollouts_that_could_not_be_scored_are_scored_first_by_the_next_start(tmp_path):
    undisturbed = make_trainer(
        rm=SecondTokenReward(), rollout_dir=tmp_path / "whole", answers=ANSWERS, k=2, val_check_interval=1,
        save_interval=2,
    )  # fmt: skip
    undisturbed.fit()

    # Requests 0 and 1 are those of step 0, 2 its validation's, 3 and 4 those of step 1.
    first, second = run_until_scored(tmp_path / "broken", failing={4})
    assert first.step == 1 and len(first.model.requests) == 5
    assert [int(saved["step"]) for saved, _ in first.ckpt_callback.saved] == [1]  # outside the save interval of 2
    kept = saved_rollouts(tmp_path / "broken", "train", 1)
    assert [each["reward"] is None for each in kept] == [False] * 2 + [True] * 2
    assert len(logged_rollouts(tmp_path / "broken")) == 4, "those of a step are logged when all have a reward"

    second.fit()
    assert len(first.model.requests) == 6, "only the last validation is generated anew"
    assert (
        len(second.rollout_phase.rm.batches) == 2
        and second.rollout_phase.rm.batches[0]["response_tokens"].shape[0] == 2
    )
    assert list((tmp_path / "broken").glob("unscored_*")) == []
    assert trained_tokens(first, second) == trained_tokens(undisturbed)
    for split in ("train", "val"):
        assert logged_rollouts(tmp_path / "broken", split) == logged_rollouts(tmp_path / "whole", split)


def test_a_reward_that_has_never_judged_anything_stops_the_run(tmp_path):
    class Unusable(SecondTokenReward):
        def infer_rm(self, rollouts):
            future = super().infer_rm(rollouts)
            if len(self.batches) > most_judged:
                size = len(rollouts["response_lengths"])
                future.result = lambda: torch.full((size, 1), torch.nan)
                future.unjudged = dict.fromkeys(range(size), "raised NoRating: the judge's reply was truncated")
            return future

    most_judged = 0
    with pytest.raises(RewardError, match=r"^100% of the responses .* raised NoRating: .* the rollouts are in"):
        make_trainer(rm=Unusable(), rollout_dir=tmp_path).fit()
    assert all(each["reward"] is None for each in saved_rollouts(tmp_path, "train", 0))
    most_judged = 1
    trainer = make_trainer(rm=Unusable(), rollout_dir=tmp_path)
    trainer.fit()
    assert trainer.step == trainer.max_steps


def test_stored_rollouts_that_were_not_reached_before_sigterm_are_kept(tmp_path, monkeypatch):
    first, second = run_until_scored(tmp_path, failing={1})
    before = saved_rollouts(tmp_path, "train", 0)

    def asked_to_stop(is_done=True):
        raise StopRequested

    with monkeypatch.context() as patch:
        patch.setattr(second.recovery.termination, "sync", asked_to_stop)
        with pytest.raises(StopRequested):
            second.fit()
    kept = saved_rollouts(tmp_path, "train", 0)
    assert len(kept) == 4
    assert [each["response"] for each in kept] == [each["response"] for each in before]
    generated = len(first.model.requests)
    third = make_trainer(rm=SecondTokenReward(), rollout_dir=tmp_path, model=first.model, k=2, val_check_interval=1,
                         save_interval=2)  # fmt: skip
    third.fit()
    assert len(first.model.requests) == generated + 4, "rollouts of step 0 are those that were stored"


@pytest.mark.parametrize("signum, code", [(signal.SIGTERM, 143), (signal.SIGINT, 130), (signal.SIGUSR1, 138)])
def test_signals_are_answered_in_the_middle_of_a_microbatch(tmp_path, signum, code):
    """It arrives while the second one is generated: the first is kept, the second is left to the next start."""

    class Model(FakeModel):
        def infer_each(self, batches, check):
            for answers in super().infer_each(batches, check):
                yield answers
                signal.raise_signal(signum)
                check()

    before = signal.getsignal(signum)
    trainer = make_trainer(model=Model(), rollout_dir=tmp_path, g=4, mbs=1)
    with pytest.raises(StopRequested, match=r"the rollouts are in .*unscored_train_step0_rank0\.journal") as stop:
        trainer.fit()
    assert stop.value.code == code and signal.getsignal(signum) is before
    assert len(saved_rollouts(tmp_path, "train", 0)) == 2 and len(trainer.model.requests) == 1


SIGNALLED_REWARD = """import os, time

def reward(responses):
    if not os.path.exists(__file__ + ".sent"):
        open(__file__ + ".sent", "w").close()
        time.sleep(0.5)
        os.kill({trainer}, {signum})
        os.kill(os.getpid(), {signum})
        open(__file__ + ".survived", "w").close()
    return [1.0] * len(responses)
"""


@pytest.mark.parametrize("signum, survives", [(signal.SIGTERM, False), (signal.SIGUSR1, True)])
def test_a_signal_to_all_processes_of_a_job_leaves_no_response_unscored(tmp_path, monkeypatch, signum, survives):
    """SLURM signals the reward's process too. The trainer is waiting for that reward when the signal arrives."""
    monkeypatch.setattr("nemo_aligner.sampling.scoring_queue.WAIT_S", 60.0)
    file = tmp_path / "signalled.py"
    file.write_text(SIGNALLED_REWARD.format(trainer=os.getpid(), signum=int(signum)))
    with contextlib.closing(PythonRewardModel(start_reward_function(f"{file}:reward"), Tokenizer())) as rm:
        settings = {"rm": rm, "rollout_dir": tmp_path, "max_steps": 1, "g": 2, "k": 1, "n": 1, "mbs": 1}
        with pytest.raises(StopRequested):
            make_trainer(**settings).fit()
        assert saved_rollouts(tmp_path)[0]["reward"] is None
        assert (tmp_path / "signalled.py.survived").exists() == survives
        make_trainer(**settings).fit()
    assert [line["reward"] for line in logged_rollouts(tmp_path)] == [1.0, 1.0]


def test_ctrl_c_while_training_ends_the_run_behind_that_step(tmp_path, monkeypatch):
    messages = []
    monkeypatch.setattr("nemo_aligner.algorithms.recovery.note", messages.append)

    class Model(FakeModel):
        def get_loss_and_metrics(self, batch, forward_only):
            if not forward_only:
                signal.raise_signal(signal.SIGINT)
            return super().get_loss_and_metrics(batch, forward_only)

    trainer = make_trainer(model=Model(), rollout_dir=tmp_path)
    with pytest.raises(StopRequested):
        trainer.fit()
    assert saves(trainer) == [(1, False)] and len(trainer.model.requests) == 2
    assert messages[-1] == "stopped by Ctrl-C after step 1/2; the same command continues from its last checkpoint"


def test_a_save_that_failed_is_tried_again_before_the_end(tmp_path):
    trainer = make_trainer(rm=FlakyReward({3}), rollout_dir=tmp_path, answers=ANSWERS, k=2, val_check_interval=1,
                           save_interval=1)  # fmt: skip
    trainer.ckpt_callback.run_checkpoints = SlowSave([])
    trainer.ckpt_callback.run_checkpoints.has_failed = True  # for example, on a full disk
    with pytest.raises(RewardError):
        trainer.fit()
    assert [int(saved["step"]) for saved, _ in trainer.ckpt_callback.saved] == [1, 1]


def test_a_run_without_a_folder_promises_nothing():
    trainer = make_trainer(rm=FlakyReward({1}), val_check_interval=1, save_interval=1)
    with pytest.raises(RewardError, match=r"^the server is away$"):
        trainer.fit()


def test_a_validation_that_could_not_be_scored_is_finished_first(tmp_path):
    first, second = run_until_scored(tmp_path, failing={2})
    assert first.step == 1 and [int(saved["step"]) for saved, _ in first.ckpt_callback.saved] == [1]
    num_generated = len(first.model.requests)
    second.fit()
    # two micro-batches of step 1 and one of its validation; that of step 0 was already there
    assert len(first.model.requests) == num_generated + 3
    assert [step for step, _ in second.logger.of("val_rollouts/")] == [1, 2]
    assert "val_global_rewards" in second.ckpt_callback.saved[0][0]


@pytest.mark.parametrize(
    "change", ["model.seed", "pretrained_checkpoint.restore_from_path", "model.peft.restore_from_path"]
)
def test_rollouts_of_another_model_or_seed_are_not_taken_for_this_ones(tmp_path, change, note_lines):
    with pytest.raises(RewardError):
        make_trainer(rm=FlakyReward({1}), rollout_dir=tmp_path).fit()
    model = FakeModel()
    if change == "model.seed":
        model.cfg.seed = 6
    elif change == "pretrained_checkpoint.restore_from_path":
        model.restored_from = "/models/other.nemo"
    else:
        model.cfg.peft = {"restore_from_path": "adapters.nemo"}
    second = make_trainer(rm=SecondTokenReward(), rollout_dir=tmp_path, model=model)
    second.fit()
    assert len(model.requests) == 4, "two micro-batches of each of two steps"
    assert any(f"made with another {change}; generating new rollouts" in line for line in note_lines)


@pytest.mark.parametrize("change", ["settings", "prompts"])
def test_rollouts_of_another_run_are_not_taken_for_this_ones(tmp_path, change, note_lines):
    _, second = run_until_scored(tmp_path, failing={1})
    generated = len(second.model.requests)
    if change == "settings":
        second.recovery.unscored.made_with = {**second.recovery.unscored.made_with, "length_params": {"max_length": 5}}
    else:
        second.train_dataloader.dataset.prompts = ((7,), (8,), (7,), (8,))
    second.fit()
    assert len(second.model.requests) == generated + 6 and list(tmp_path.glob("unscored_*")) == []
    complaint = (
        "another length_params; generating new rollouts"
        if change == "settings"
        else "other prompts; generating new rollouts"
    )
    assert any(complaint in line for line in note_lines)


def test_rollouts_of_a_step_that_a_run_has_gone_back_from_are_not_taken_for_this_ones(tmp_path, note_lines):
    first, _ = run_until_scored(tmp_path, failing={4})
    (left,) = tmp_path.glob("unscored_train_step1_*")
    generated = len(first.model.requests)
    make_trainer(rm=SecondTokenReward(), rollout_dir=tmp_path, model=first.model, k=2).fit()
    assert len(first.model.requests) == generated + 4, "two micro-batches of each of two steps"
    assert f"{left} is from later weights than this run has, which resumes at step 0: deleted" in note_lines


def test_rewards_of_another_function_are_not_mixed_with_those_of_this_one(tmp_path, note_lines):
    """The function was fixed in between under the same name; rollouts that the old one scored are scored again."""
    file = tmp_path / "rewards.py"
    found = []
    for reward in ("[100.0 / (calls.append(0) or 2 - len(calls)) for _ in responses[:1]] * 2", "[0.5, 0.5]"):
        file.write_text(f"calls = []\n\n\ndef reward(prompts, responses):\n    return {reward}\n")
        rm = PythonRewardModel(start_reward_function(f"{file}:reward"), Tokenizer())
        trainer = make_trainer(rm=rm, rollout_dir=tmp_path, max_steps=1)
        with pytest.raises(RewardError, match="ZeroDivisionError") if not found else contextlib.nullcontext():
            trainer.fit()
        rm.close()
        found.append(trainer)
        if len(found) == 1:
            assert [each["reward"] is None for each in saved_rollouts(tmp_path, "train", 0)] == [False] * 2 + [True] * 2
    assert found[1].model.requests == [], "the rollouts are those of the first start"
    ((_, metrics),) = found[1].logger.of("train_rollouts/")
    assert metrics["global_rewards"] == 0.5
    assert any("the reward has changed since; all of its rollouts are scored again" in line for line in note_lines)


def test_a_disk_that_takes_no_rollouts_does_not_end_the_run(tmp_path, monkeypatch):
    warnings = []
    monkeypatch.setattr(log, "warning", noting(warnings))
    no_file = tmp_path / "train_rank0.jsonl"
    no_file.mkdir()
    trainer = make_trainer(rollout_dir=tmp_path, max_steps=1)
    trainer.fit()
    assert trainer.step == 1
    assert f"rollouts of step 0 are missing in {no_file}: [Errno 21] Is a directory" in warnings[-1]


def test_a_disk_that_fills_up_leaves_whole_lines(tmp_path):
    log, file = RolloutLog(tmp_path, Tokenizer()), tmp_path / "train_rank0.jsonl"
    rollouts = [Rollout(Prompt(torch.tensor([1])), torch.tensor([50, EOS]), is_end=True, reward=1.0)]
    log.write("train", 0, rollouts)
    before, limits = file.read_bytes(), resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(before) + 20, limits[1]))
    try:
        log.write("train", 1, rollouts)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert file.read_bytes() == before
    log.write("train", 2, rollouts)
    assert [line["step"] for line in logged_rollouts(tmp_path)] == [0, 2]


def test_columns_are_logged_once_unless_the_reward_asks_for_them(tmp_path):
    prompts = [Prompt(torch.tensor([1]), row, {"text": "1", "answer": row, "embedding": [0.5] * 99}) for row in (0, 1)]
    rollouts = [Rollout(prompt, torch.tensor([50, EOS]), is_end=True, reward=1.0) for prompt in prompts for _ in "ab"]
    RolloutLog(tmp_path, Tokenizer(), record_keys={"answer"}).write("train", 0, rollouts)
    records = [line["record"] for line in logged_rollouts(tmp_path)]
    assert [record["answer"] for record in records] == [0, 0, 1, 1]
    assert [len(record) for record in records] == [2, 1, 2, 1]


def test_rollouts_survive_midnight_where_the_chat_template_writes_the_date(tmp_path):
    """The prompt then keeps the tokens that were answered."""

    def prompt(date: int, question: str = "q") -> Prompt:
        return Prompt(
            torch.tensor([date, 5]), record={"messages": [{"role": "user", "content": question}], "text": str(date)}
        )

    unscored, later = UnscoredRollouts(tmp_path, 0, {}), prompt(31)
    unscored.save("train", 3, [Rollout(prompt(30), torch.tensor([EOS]), is_end=True)])
    (rollout,) = unscored.load("train", 3, [later], max_rollouts=1)
    assert rollout.prompt is later and later.tokens.tolist() == [30, 5]
    assert unscored.load("train", 3, [prompt(31, "another")], max_rollouts=1) == []


def test_a_disk_that_does_not_keep_the_unscored_leaves_the_checkpoint_to_be_written(tmp_path, monkeypatch):
    warnings = []
    monkeypatch.setattr(log, "warning", noting(warnings))
    monkeypatch.setattr(os, "fsync", lambda _: (_ for _ in ()).throw(OSError("No space left on device")))
    trainer = make_trainer(rm=FlakyReward({4}), rollout_dir=tmp_path, answers=ANSWERS, k=2, val_check_interval=1,
                           save_interval=2)  # fmt: skip
    with pytest.raises(RewardError, match=r"^the server is away$"):
        trainer.fit()
    assert [int(saved["step"]) for saved, _ in trainer.ckpt_callback.saved] == [1]
    assert "step1_rank0.journal could not be written, its rollouts are lost: No space left on device" in warnings[-1]
    assert not list(tmp_path.glob("unscored_*"))


def test_a_validation_whose_prompts_could_not_be_read_is_made_up_for(tmp_path):
    settings = {"rollout_dir": tmp_path, "val_check_interval": 1, "save_interval": 1}
    first = make_trainer(**settings)
    first.val_dataloader.dataset.record = lambda index: (tmp_path / "gone").read_text()
    with pytest.raises(PromptError, match="No such file or directory"):
        first.fit()
    assert first.step == 1 and [int(saved["step"]) for saved, _ in first.ckpt_callback.saved] == [1]
    second = make_trainer(**settings, model=first.model)
    second.load_state_dict({key: int(first.ckpt_callback.saved[0][0][key]) for key in second.state_dict()})
    second.fit()
    assert [step for step, _ in second.logger.of("val_rollouts/")] == [1, 2]
    assert not list(tmp_path.glob("unscored_*"))


def test_prompts_that_cannot_be_read_any_more_end_the_run_behind_a_checkpoint(tmp_path):
    trainer = make_trainer(rollout_dir=tmp_path, max_epochs=3, save_interval=9)
    read, dataset = Prompts.record, trainer.train_dataloader.dataset

    def record(index):
        if trainer.step == 3:
            raise ConfigError("train.jsonl: the prompt file has changed")
        return read(dataset, index)

    dataset.record = record
    with pytest.raises(PromptError, match=r"^train.jsonl: the prompt file has changed$"):
        trainer.fit()
    assert [int(saved["step"]) for saved, _ in trainer.ckpt_callback.saved] == [3]
    assert int(trainer.ckpt_callback.saved[0][0]["consumed_samples"]) == 3 * trainer.num_prompts_per_step


def test_a_run_that_failed_in_its_last_validation_still_ends_properly(tmp_path):
    first, second = run_until_scored(tmp_path, failing={5})
    assert first.step == first.max_steps == 2
    second.fit()
    assert [is_train_end for _, is_train_end in second.ckpt_callback.saved] == [True]


def test_a_pending_validation_at_the_start_saves_nothing(tmp_path):
    first, second = run_until_scored(tmp_path, failing={0}, val_at_start=True)
    assert first.step == 0 and first.ckpt_callback.saved == []
    second.fit()
    assert [step for step, _ in second.logger.of("val_rollouts/")] == [0, 1, 2]
    assert [int(saved["step"]) for saved, _ in second.ckpt_callback.saved] == [2]


def test_a_reward_function_cannot_end_the_run_unnoticed(tmp_path):
    rm = PythonRewardModel(load_reward_function(f"{__name__}.leaving_reward"), Tokenizer())
    with pytest.raises(RewardError, match="SystemExit: 0 for row 0 of 2"):
        make_trainer(rm=rm, rollout_dir=tmp_path).fit()
    rm.close()


def logged_rollouts(folder, split="train") -> list[dict]:
    return [json.loads(line) for line in (folder / f"{split}_rank0.jsonl").read_text().splitlines()]


class InterruptedModel(FakeModel):
    """Ctrl-C arrives in its third inference call."""

    def infer(self, batch):
        if len(self.requests) == 2:
            raise KeyboardInterrupt
        return super().infer(batch)


class ModelWithoutNumbers(FakeModel):
    """Its weights are NaN from the third inference call onwards."""

    def infer(self, batch):
        if len(self.requests) == 2:
            raise FloatingPointError("rollouts: NaN")
        return super().infer(batch)


def test_weights_that_became_nan_end_the_run_with_the_step_and_nothing_is_saved(tmp_path):
    trainer = make_trainer(g=2, model=ModelWithoutNumbers(), rollout_dir=tmp_path, save_interval=5)
    with pytest.raises(FloatingPointError, match=r"^RS step 1: rollouts: NaN$"):
        trainer.fit()
    assert trainer.step == 1 and trainer.ckpt_callback.saved == [] and trainer.logger.finalized == 1


def test_rollouts_are_on_disk_after_an_interrupt_in_the_middle(tmp_path):
    trainer = make_trainer(g=4, model=InterruptedModel(), rollout_dir=tmp_path)
    with pytest.raises(KeyboardInterrupt):
        trainer.fit()
    assert trainer.logger.finalized == 1 and trainer.model.batches == []
    lines = logged_rollouts(tmp_path)
    assert len(lines) == 4 and not any(line["kept"] for line in lines)
    assert {line["response"] for line in lines} == {"50"}


def test_rollouts_are_on_disk_after_a_failure_in_their_selection(tmp_path):
    trainer = make_trainer(rollout_dir=tmp_path)
    trainer.selection = dataclasses.replace(trainer.selection, num_select=0)
    with pytest.raises(ValueError, match="num_select=0 must be at least 1"):
        trainer.fit()
    written = [(line["reward"], line["kept"]) for line in logged_rollouts(tmp_path)]
    assert written == [(50, False)] * 4


def test_the_log_says_which_of_the_kept_were_trained_on(tmp_path):
    answers = {0: ([30, 31, 32],), 1: ([99, EOS],), 2: ([40, EOS],), 3: ([50, EOS],)}
    trainer = make_trainer(n=1, g=4, answers=answers, replaced=(3,), rollout_dir=tmp_path)
    trainer.fit()
    lines = sorted(logged_rollouts(tmp_path), key=lambda line: line["prompt_index"])
    assert [(line["kept"], line["trained_on"]) for line in lines] == [(True, index == 2) for index in range(4)]


def test_the_log_has_every_rollout_with_reward_and_choice(tmp_path):
    answers = {0: ([20, EOS], [30, 31, 32]), 1: ([99, EOS], [40, EOS])}
    trainer = make_trainer(prompts=((1,), (2, 2)), answers=answers, rollout_dir=tmp_path, val_check_interval=1)
    trainer.fit()
    lines = sorted(logged_rollouts(tmp_path), key=lambda line: line["prompt_index"])
    columns = ("step", "prompt_index", "prompt", "response", "num_tokens", "finished", "reward", "kept", "trained_on")
    assert [tuple(line[column] for column in columns) for line in lines] == [
        (0, 0, "1", "20", 2, True, 20.0, True, True),
        (0, 0, "1", "30 31 32", 3, False, 30.0, False, False),
        (0, 1, "2 2", "99", 2, True, None, False, False),
        (0, 1, "2 2", "40", 2, True, 40.0, True, True),
    ]
    assert [(line["step"], line["reward"]) for line in logged_rollouts(tmp_path, "val")] == [(1, 20.0)]


def test_steps_that_are_repeated_stand_in_the_log_once(tmp_path):
    """The run is killed in step 3, while it writes, and resumes from its checkpoint of step 1."""
    settings = {"rollout_dir": tmp_path, "max_epochs": 2, "val_check_interval": 1, "save_interval": 1}
    first = make_trainer(**settings)
    first.fit()
    before = {split: logged_rollouts(tmp_path, split) for split in ("train", "val")}
    with open(tmp_path / "train_rank0.jsonl", "a") as file:
        file.write('{"step": 3, "prom')

    second = make_trainer(**settings)
    second.load_state_dict({key: int(first.ckpt_callback.saved[0][0][key]) for key in second.state_dict()})
    second.fit()
    for split, start in (("train", 1), ("val", 2)):
        assert logged_rollouts(tmp_path, split) == before[split]
        assert logged_rollouts(tmp_path / "repeated", split) == [row for row in before[split] if row["step"] >= start]


@pytest.mark.parametrize("model", [FakeModel(), InterruptedModel()], ids=["finished", "interrupted"])
def test_logs_and_tables_show_prompts_as_they_stand_in_their_file(tmp_path, model):
    trainer = make_trainer(model=model, g=4, rollout_dir=tmp_path, val_check_interval=1)
    for loader in (trainer.train_dataloader, trainer.val_dataloader):
        loader.dataset.record = lambda index: {"text": f"<user>{index}"}
    with pytest.raises(KeyboardInterrupt) if isinstance(model, InterruptedModel) else contextlib.nullcontext():
        trainer.fit()
    lines = logged_rollouts(tmp_path)
    assert lines and all(line["prompt"] == f"<user>{line['prompt_index']}" for line in lines)
    if isinstance(model, InterruptedModel):
        return
    assert {key: table["prompt"][0] for key, _, table in trainer.logger.tables} == {
        "table/train_rollouts": f"<user>{lines[0]['prompt_index']}",
        "table/val_rollouts": "<user>0",
    }


class Unreadable(torch.utils.data.Dataset):
    def __len__(self):
        return 1

    def __getitem__(self, row):
        raise ConfigError("train.jsonl, line 7: not valid JSON")


def test_an_error_of_a_loader_worker_is_one_line():
    loader = torch.utils.data.DataLoader(Unreadable(), num_workers=1)
    with pytest.raises(PromptError, match=r"^train.jsonl, line 7: not valid JSON$"):
        read_prompts(iter(loader), 1, loader.dataset)


def test_a_damaged_journal_is_named(tmp_path):
    _, second = run_until_scored(tmp_path, failing={1})
    (path,) = tmp_path.glob("unscored_*")
    path.write_text(path.read_text().replace('"tokens": {', '"environment": "AAAA", "tokens": {'))
    with pytest.raises(RewardError, match=f"{path.name} could not be read .*; move it away"):
        second.fit()
