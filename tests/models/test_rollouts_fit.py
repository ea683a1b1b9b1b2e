"""What `sample` and `respond` return goes into the losses, into `learn` and into a loaded reward."""

import math
import pickle
import re
from dataclasses import replace

import pandas as pd
import pytest
import torch

from nemo_aligner import load_reward
from nemo_aligner.data.chat.reasoning import Message
from nemo_aligner.errors import ConfigError, RewardError
from tests.support.habits import tiny

QUESTIONS = ["Count.", "Count again, please."]
WHOLE = "one two three"


@pytest.fixture(scope="module")
def policy():
    """Return a policy that answers WHOLE, and whose learning rate is 0."""
    policy = tiny("++model.optim.eps=1e-8", num_hidden_layers=1)
    for _ in range(40):
        policy.learn(QUESTIONS, [WHOLE] * 2, lr=3e-3)
    policy.learn(QUESTIONS, [WHOLE] * 2, lr=0.0)
    assert policy.respond(QUESTIONS, use_greedy=True) == [[WHOLE]] * 2
    return policy


def sampled(policy, prompts=QUESTIONS, n=2, **options):
    return list(policy.sample(prompts, n, **{"use_greedy": True, **options}))


ENDINGS = {"eos": {}, "truncated": {"max_length": 3}, "stop string": {"end_strings": [" two"]}}


@pytest.mark.parametrize("ending", ENDINGS)
def test_each_method_trains_on_the_sampled_tokens(policy, ending):
    groups = sampled(policy, **ENDINGS[ending])
    rollouts = [rollout for group in groups for rollout in group]
    batch = policy.as_batch(groups)
    for tokens, mask, rollout in zip(batch["response_tokens"], batch["mask"], rollouts, strict=True):
        assert torch.equal(tokens[1:][mask == 1], rollout.response)
        assert torch.equal(rollout.tokens[1:][rollout.mask == 1], rollout.response)
        assert (rollout.response[-1] == policy.tokenizer.eos_id) == (ending == "eos")
    assert [rollout.row["question"] for rollout in rollouts[::2]] == QUESTIONS
    nll = pytest.approx(-policy.token_logprobs(groups).sum().item() / batch["mask"].sum().item(), rel=1e-4)
    assert policy.get_loss_and_metrics(rollouts, forward_only=True)[0] == nll
    assert policy.learn(policy.sample(QUESTIONS, 2, use_greedy=True, **ENDINGS[ending])) == nll
    texts = [text for (text,) in policy.respond(QUESTIONS, use_greedy=True, **ENDINGS[ending])]
    assert texts == [rollout.text for rollout in rollouts[::2]]
    assert policy.learn(QUESTIONS, texts) == nll
    assert policy.learn(QUESTIONS, rollouts[::2]) == nll
    assert policy.learn(QUESTIONS, pickle.loads(pickle.dumps(texts))) == nll


@pytest.mark.parametrize("ending", ["truncated", "stop string"])
def test_a_text_for_another_prompt_keeps_its_ending(policy, ending):
    first, second = sampled(policy, n=1, **ENDINGS[ending])
    expected = policy.learn(second)
    assert policy.learn(QUESTIONS[1:], [first[0].text.lstrip()]) == pytest.approx(expected)
    assert policy.learn(QUESTIONS[1:], [str(first[0].text)]) > 2 * expected


def test_strip_keeps_the_white_space_before_a_stop_string(policy):
    first, second = sampled(policy, n=1, end_strings=["two"])
    assert first[0].text == "one "
    for question, group in zip(QUESTIONS, (first, second), strict=True):
        assert policy.learn([question], [first[0].text.strip()]) == pytest.approx(policy.learn(group))


def test_the_prompts_of_several_calls_have_different_numbers(policy):
    groups = sampled(policy, QUESTIONS[:1]) + sampled(policy, QUESTIONS[1:])
    assert policy.as_batch(groups)["prompt_index"].tolist() == [0, 0, 1, 1]


@pytest.mark.slow
def test_the_text_of_an_episode_stands_for_all_its_turns(policy):
    class TwoTurns:
        def reset(self, **row):
            self.replies = [None, "Again."]

        def reply_to(self, text):
            return self.replies.pop()

    ((rollout,),) = sampled(policy, QUESTIONS[:1], n=1, environment=TwoTurns, max_length=200)
    assert len(rollout.turns) == 2
    assert policy.learn(QUESTIONS[:1], [rollout.text]) == policy.learn([rollout])
    with pytest.raises(ValueError, match="several turns"):
        policy.learn(QUESTIONS[1:], [rollout.text])


@pytest.mark.slow
def test_episodes_with_different_tasks_vote_apart(policy):
    class Task:
        def reset(self, task, **row):
            return task

    groups = sampled(policy, [{"question": "Count.", "task": task} for task in "xy"], environment=Task)
    for answer, group in zip("12", groups, strict=True):
        for rollout in group:
            rollout.completion = replace(rollout.completion, answer=Message(answer), turns=None, finish_reason="stop")
    with load_reward("majority_vote") as grade:
        assert policy.as_batch(grade(groups))["rewards"].tolist() == [1] * 4


@pytest.mark.slow
def test_numbers_as_references_need_named_labels(policy):
    groups = sampled(policy, [{"question": "Count.", "label": 1}])
    with load_reward("label", labels=["none", WHOLE]) as grade, pytest.raises(ConfigError, match="each value its name"):
        grade(groups)
    with load_reward("label", labels={0: "none", 1: WHOLE}) as grade:
        assert grade(groups)[0][0].reward == 1


def test_what_is_no_batch_of_rollouts(policy):
    iterator = policy.sample(QUESTIONS)
    ((rollout,), _) = iterator
    with pytest.raises(ValueError, match="used up"):
        policy.token_logprobs(iterator)
    with pytest.raises(TypeError, match=r"\[rollout\]"):
        policy.token_logprobs(rollout)
    with pytest.raises(TypeError, match="not 'Count"):
        policy.learn(QUESTIONS)
    with pytest.raises(ValueError, match="no response"):
        policy.learn([])
    rollout.prompt.tokens += 1
    with pytest.raises(ValueError, match="another tokenizer"):
        policy.token_logprobs([rollout])


ROWS = pd.DataFrame({"question": QUESTIONS, "answer": [WHOLE, "four"]})


def test_a_grader_scores_groups_and_lists(policy):
    with load_reward("exact_match") as grade:
        groups = grade(policy.sample(ROWS, 2, use_greedy=True))
        assert [[rollout.reward for rollout in group] for group in groups] == [[1, 1], [0, 0]]
        assert policy.as_batch(groups)["rewards"].tolist() == [1, 1, 0, 0]
        assert grade(groups[0]) == groups[0]
        assert grade([]) == []
        with pytest.raises(ConfigError, match=r"rollout 0.*answer"):
            grade(sampled(policy))
        rows = [{"question": "Count.", "verdict": "x"}]
        with pytest.raises(ConfigError, match="load_policy") as caught:
            grade(sampled(policy, rows))
        override = re.search(r'"(\+\+model.data.columns=.*?)"', str(caught.value))[1]
        assert grade(sampled(tiny(override), rows))[0][0].reward == 0
    with pytest.raises(RewardError, match="closed"):
        grade(groups)


@pytest.mark.slow
def test_a_weighted_sum_of_a_file_a_grader_and_a_function(policy, tmp_path):
    (tmp_path / "rewards.py").write_text("def at_step(responses, step):\n    return step\n")

    def group_size(responses, prompts, unit):
        return [unit * prompts.count(prompt) for prompt in prompts]

    group_size.reward_sees = "answer"
    rewards = [f"{tmp_path}/rewards.py:at_step", "exact_match", group_size]
    with load_reward(rewards, kwargs=[{}, {}, {"unit": 100}], weight=[10, 1, 1]) as grade:
        rollouts = [rollout for column in zip(*sampled(policy, ROWS, n=9), strict=True) for rollout in column]
        assert [rollout.reward for rollout in grade(rollouts, step=2)] == [921, 920] * 9
    assert rollouts[0].parts == {"at_step": 2, "exact_match": 1, "group_size": 900}


@pytest.mark.slow
def test_a_response_without_a_reward_needs_a_decision(policy):
    def first_only(responses, answer):
        return [1.0 if text == WHOLE else None for text in answer]

    first_only.reward_sees = "answer"
    with load_reward(first_only) as grade, pytest.raises(RewardError, match=r"rollout 2 has no reward.*unscored=0.0"):
        grade(sampled(policy, ROWS))
    with load_reward(first_only, unscored=-math.inf) as grade:
        assert [group[0].reward for group in grade(sampled(policy, ROWS))] == [1, -math.inf]


@pytest.mark.slow
def test_an_environments_own_reward(policy):
    class Fixed:
        def reset(self, **row):
            return None

        def get_reward(self):
            return 0.25

    with load_reward(environment=Fixed) as grade:
        assert [group[0].reward for group in grade(sampled(policy, environment=Fixed))] == [0.25, 0.25]
    groups = sampled(policy, ROWS, environment=Fixed)
    with load_reward("exact_match") as grade, pytest.raises(ConfigError, match="environment_weight=0"):
        grade(groups)
    for weight, expected in ((None, [1.25, 0.25]), (0, [1, 0])):
        with load_reward("exact_match", environment=Fixed, environment_weight=weight) as grade:
            assert [group[0].reward for group in grade(groups)] == expected


@pytest.mark.parametrize(
    ("arguments", "message"),
    [({"reward": "maths"}, "did you mean math"), ({"reward": "math", "timeout": 0}, "'timeout'")],
)
def test_wrong_arguments_of_load_reward(arguments, message):
    with pytest.raises(ConfigError, match=message):
        load_reward(**arguments)
