"""What an override of the actor's methods returns or changes has an effect on a step of a real model."""

import pytest
import torch

from nemo_aligner.algorithms.rs import RSTrainer
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel as Actor
from tests.support.first_step import Step, assert_same


@pytest.fixture(scope="module")
def step(tmp_path_factory):
    return Step(tmp_path_factory.mktemp("llama"))


@pytest.fixture
def run(step, monkeypatch):
    """The responses and the gradient of a step, with these methods in a subclass of the actor or the trainer."""

    def with_methods(*methods):
        trainer = step.trainer()
        for owner, base in ((step.actor, Actor), (trainer, RSTrainer)):
            own = {each.__name__: each for each in methods if hasattr(base, each.__name__)}
            own.pop("generate" if base is RSTrainer else "", None)
            monkeypatch.setattr(owner, "__class__", type("Mine", (base,), own))
        trainer.fit()
        return step.result()

    return with_methods


def test_overrides_that_change_nothing_give_the_same_weights(run):
    def generate_rs_data(self, batches):
        return RSTrainer.generate_rs_data(self, batches)

    plain, same = run(), run(generate_rs_data)
    assert plain[0] == same[0] and torch.equal(plain[1], same[1])

    def generate_rollouts(self, prompts, count):
        rows, metrics = RSTrainer.generate_rollouts(self, prompts, count)
        return {name: column.flip(0) for name, column in rows.items()}, metrics

    assert_same(run(generate_rollouts), plain)


@pytest.mark.parametrize("in_place", [True, False])
def test_get_loss_and_metrics_may_change_its_batch(run, in_place):
    def get_loss_and_metrics(self, batch, forward_only):
        batch = batch if in_place else dict(batch)
        batch["weights"] = torch.full((len(batch["mask"]),), -2.0)
        return Actor.get_loss_and_metrics(self, batch, forward_only)

    responses, gradient = run()
    assert_same(run(get_loss_and_metrics), (responses, -2 * gradient))


def test_the_loss_function_and_the_hook_after_the_backward_pass(run):
    def get_actor_forward_output_and_loss_func(self):
        def tripled(batches, model):
            output, loss_func = Actor.get_actor_forward_output_and_loss_func(self)(batches, model)
            return output, lambda logits: (3 * (found := loss_func(logits))[0], found[1])

        return tripled

    def finish_training_step(self):
        Actor.finish_training_step(self)
        for parameter in self.parameters():
            parameter.grad *= 2

    responses, gradient = run()
    assert_same(run(get_actor_forward_output_and_loss_func, finish_training_step), (responses, 6 * gradient))


def test_infer_may_be_replaced_on_the_object(run, step, monkeypatch):
    def infer(batch):
        answers = Actor.infer(step.actor, batch)
        answers["response_tokens"].scatter_(1, answers["prompt_lengths"][:, None], 7)
        return answers

    monkeypatch.setattr(step.actor, "infer", infer, raising=False)
    assert {response[0] for response in run()[0]} == {7}


def test_generate_samples_the_rollouts(run, step):
    def generate(self, inputs, length_params, sampling_params=None, *, strategy=None):
        greedy = {**sampling_params, "use_greedy": True}
        return Actor.generate(self, inputs, length_params, greedy, strategy=strategy)

    with step.actor.sampling_by({"use_greedy": True, "end_strings": []}):
        expected = run()
    with step.actor.sampling_by({"end_strings": []}):
        assert run()[0] != expected[0]
        assert_same(run(generate), expected)


def test_own_attention_masks_apply_to_sampling_and_training(run):
    def get_ltor_masks_and_position_ids(self, tokens):
        return Actor.get_ltor_masks_and_position_ids(self, tokens)

    plain = run()
    assert_same(run(get_ltor_masks_and_position_ids), plain)

    def get_ltor_masks_and_position_ids(self, tokens):
        mask, loss_mask, positions = Actor.get_ltor_masks_and_position_ids(self, tokens)
        seen.add(self.training)
        return mask | torch.ones_like(mask).tril(-2), loss_mask, positions

    seen = set()
    assert not torch.allclose(run(get_ltor_masks_and_position_ids)[1], plain[1], atol=1e-4) and seen == {False, True}
