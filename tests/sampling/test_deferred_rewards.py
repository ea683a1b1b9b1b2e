"""Training does not wait for the rewards of truncated responses, and the log has them all the same."""

import json
import os
import signal

import pytest
import torch

from nemo_aligner.distributed.termination import StopRequested
from nemo_aligner.errors import RewardError
from nemo_aligner.sampling import phase
from tests.support.fake_trainer import EOS, FakeModel, make_trainer

pytestmark = pytest.mark.usefixtures("one_process")

ANSWERS = dict.fromkeys(range(6), ([70, 1, 1, 1], [50, EOS]))  # the truncated one has the higher reward


class LateReward:
    """The first response token. In the second step, that of a truncated response arrives only after the update."""

    num_workers = 4

    def __init__(self, model, after_update=lambda: True):
        self.model, self.after_update = model, after_update

    def infer_rm(self, batch):
        reward, is_late = self, batch.step == 1 and not all(each.is_end for each in batch.rollouts)

        class Future:
            def wait(self, timeout_s):
                return not is_late or (len(reward.model.batches) == 2 and reward.after_update())

            def result(self):
                if is_late and reward.after_update() == "fails":
                    raise RewardError("it broke")
                return torch.tensor([[float(each.response[0])] for each in batch.rollouts])

        return Future()


def trainer_for(folder, after_update=lambda: True, num_steps=3, **rs):
    model = FakeModel(ANSWERS, accept={"at_least": 40}, max_rollouts_per_prompt=2, **rs)
    return make_trainer(
        ((1,),) * 6, model=model, rm=LateReward(model, after_update), rollout_dir=folder, max_steps=num_steps
    )


def logged(folder, step):
    lines = map(json.loads, (folder / "train_rank0.jsonl").read_text().splitlines())
    return [(line["number"], line["reward"], line["trained_on"]) for line in lines if line["step"] == step]


def test_late_rewards_are_in_the_log_and_the_metrics(tmp_path):
    trainer = trainer_for(tmp_path)
    trainer.fit()
    assert [logged(tmp_path, step) for step in range(3)] == [[(0, 70, False), (1, 50, True)] * 2] * 3
    assert [metrics["global_rewards"] for _, metrics in trainer.logger.of("train_rollouts/")] == [70] * 3


def test_truncated_responses_that_can_be_trained_on_are_awaited(tmp_path):
    trainer = trainer_for(tmp_path, selection={"train_on_truncated": True})
    trainer.rollout_phase.rm.infer_rm = lambda batch: LateReward.infer_rm(trainer.rollout_phase.rm, without_step(batch))
    trainer.fit()
    assert all((0, 70, True) in logged(tmp_path, step) for step in range(3))


def without_step(batch):
    batch.step = None
    return batch


@pytest.mark.parametrize(("num_polls", "reward"), [(4, 70), (10**9, None)])
def test_a_stop_loses_no_line_and_does_not_wait_for_long(tmp_path, monkeypatch, num_polls, reward):
    polls = []

    def stops():
        if not polls:
            os.kill(os.getpid(), signal.SIGUSR1)
        polls.append(1)
        return len(polls) > num_polls

    monkeypatch.setattr(phase, "_GRACE_S", 0.2 if reward is None else 60)
    monkeypatch.setattr("nemo_aligner.sampling.scoring_queue.WAIT_S", 0.0)
    trainer = trainer_for(tmp_path, stops)
    with pytest.raises(StopRequested):
        trainer.fit()
    assert trainer.step == 2 and int(trainer.ckpt_callback.saved[-1][0]["step"]) == 2
    assert logged(tmp_path, 1) == [(0, reward, False), (1, 50, True)] * 2


def test_a_late_failure_ends_the_run_after_its_step_is_saved(tmp_path):
    trainer = trainer_for(tmp_path, lambda: "fails")
    with pytest.raises(RewardError, match="it broke"):
        trainer.fit()
    assert len(trainer.model.batches) == 2 == int(trainer.ckpt_callback.saved[-1][0]["step"])
    assert logged(tmp_path, 1) == [(0, None, False), (1, 50, True)] * 2


def test_a_late_failure_in_the_last_step_is_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr(phase.log, "warning", (warnings := []).append)
    trainer_for(tmp_path, lambda: "fails", num_steps=2).fit()
    assert any(text.endswith("not trained on: it broke") for text in warnings)
