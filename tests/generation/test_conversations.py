"""Episodes of the tiny model, whose every answer counts as a call, compared with forward passes of transformers."""

from itertools import pairwise

import pytest
import torch

from nemo_aligner.data.rollout import RolloutBatch
from nemo_aligner.distributed.workers.failure import Failure
from nemo_aligner.generation.environments import Opening, Outcome
from nemo_aligner.generation.kv_cache import KVCache
from nemo_aligner.generation.micro_batch import CAPACITY_STEP
from nemo_aligner.generation.need import Judgement, Need
from nemo_aligner.generation.rollouts import GenerationSettings, RolloutGenerator
from nemo_aligner.layers.packing import pack_batch, rows_of
from nemo_aligner.testing.tiny_models import END
from tests.support import conversing
from tests.support.conversing import END_IDS, NUM_TURNS, TOOL, Echo, check_log_probabilities, needs_of, prompts
from tests.support.pacing import pace
from tests.support.tiers import exhaustive
from tests.support.tiny import load_actor

NUM_NEW_TOKENS = 12


@pytest.fixture(scope="module")
def actor(tiny_nemo):
    actor = load_actor(
        tiny_nemo, rs={"length_params.max_length": NUM_NEW_TOKENS}, micro_batch_size=2, global_batch_size=4
    )
    actor.prepare_for_inference()
    return actor


@pytest.fixture
def converse(actor, monkeypatch):
    """converse(environments, needs, max_rows) -> episodes, in order."""

    def run(environments, needs, max_rows=256, **options):
        settings = GenerationSettings("engine", max_rows)
        monkeypatch.setattr(actor.sampler, "generator", RolloutGenerator(actor, settings))
        return conversing.converse(actor, environments, needs, **options)

    return run


def test_log_probabilities_equal_those_of_one_pass_over_the_episode(converse, actor, tiny_hf):
    check_log_probabilities(converse, actor, tiny_hf)


@pytest.fixture
def capacities(monkeypatch):
    """The tokens per sequence of each KV cache that is allocated."""
    found, build = [], KVCache.__init__

    def recorded(cache, **arguments):
        build(cache, **arguments)
        found.append(cache.capacity)

    monkeypatch.setattr(KVCache, "__init__", recorded)
    return found


def test_the_kv_cache_follows_the_episodes_and_not_the_context(converse, capacities, monkeypatch):
    monkeypatch.setattr(conversing, "SEQ_LENGTH", 131072)
    longest = max(len(each.tokens) for each in converse(Echo(), needs_of(prompts())))
    assert longest <= max(capacities) <= 2 * (longest + NUM_NEW_TOKENS) + CAPACITY_STEP


def test_log_probabilities_stay_exact_when_long_tool_results_make_the_kv_cache_grow(
    converse, actor, tiny_hf, capacities, monkeypatch
):
    monkeypatch.setattr(conversing, "SEQ_LENGTH", 131072)
    check_log_probabilities(converse, actor, tiny_hf, Echo(patience=2, wordiness=20))
    assert len(capacities) > 2 and capacities == sorted(set(capacities))


def test_a_paged_kv_cache_is_allocated_once(converse, capacities, monkeypatch):
    pace(monkeypatch)
    converse(Echo(wordiness=5), needs_of(prompts()))
    assert len(capacities) == 1 and capacities[0] >= conversing.SEQ_LENGTH


def test_between_two_answers_stands_what_the_template_writes_there(converse, actor):
    """The template's end token follows a stop string, and replaces another end token, which is then not trained on."""
    endings = set()
    for episode in converse(Echo(), needs_of(prompts())):
        results = [each["content"] for each in episode.episode.messages if each["role"] == "tool"]
        for ((start, end), (next_start, _)), result in zip(pairwise(episode.turns), results, strict=False):
            gap = actor.tokenizer.tokenizer.decode(episode.response[end:next_start])
            own_end = END if end > start and int(episode.response[end - 1]) == END_IDS[0] else ""
            assert own_end + gap == f"{END}user: <tool_response>\n{result}\n</tool_response>{END}assistant: "
            assert {*END_IDS[1:]}.isdisjoint(episode.response[start:end].tolist())
            endings.add((own_end, int(result.split()[0]) - (end - start)))
    assert {("", 0), ("", 1)} <= endings <= {(END, 0), ("", 0), ("", 1)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("patience", "max_rows", "num_at_once"), [(5, 256, 2), *exhaustive([(3, 256, 1000), (40, 3, 1000)])]
)
def test_an_episode_does_not_depend_on_who_else_is_there(converse, patience, max_rows, num_at_once):
    alone = converse(Echo(), needs_of(prompts()))
    environments = Echo(patience)
    environments.num_at_once = num_at_once
    together = converse(environments, needs_of(prompts()), max_rows)
    assert [each.tokens.tolist() for each in together] == [each.tokens.tolist() for each in alone]
    assert [each.turns for each in together] == [each.turns for each in alone]
    assert max(environments.num_waiting) > 1
    assert len({each.episode.environment for each in together}) == len(together)  # each has a seed of its own


def test_a_lost_environment_costs_its_episode_alone(converse):
    whole, broken = converse(Echo(), needs_of(prompts())), converse(Echo(lost=(3,)), needs_of(prompts()))
    others = [place for place, each in enumerate(broken) if not isinstance(each.episode.environment, Failure)]
    assert len(others) == len(whole) - 1
    assert all(torch.equal(whole[place].tokens, broken[place].tokens) for place in others)
    (lost,) = (each for each in broken if isinstance(each.episode.environment, Failure))
    assert not lost.is_end and lost.episode.environment.reason == "ended its process"


def test_limits(converse):
    environments = Echo()
    environments.max_turns = 2
    assert max(len(each.turns) for each in converse(environments, needs_of(prompts()))) == 2
    environments = Echo()
    environments.max_tokens = 100
    episodes = converse(environments, needs_of(prompts()))
    assert (
        max(len(each.response) for each in episodes)
        <= 100
        < max(len(each.response) for each in converse(Echo(), needs_of(prompts())))
    )


@pytest.mark.parametrize("patience", [0, 6])
def test_episodes_that_are_not_needed_are_broken_off(converse, patience):
    """Each prompt needs one accepted episode of up to 8; all are accepted, so that one is enough."""
    environments, needs = Echo(patience), {prompt: Need(1, 8) for prompt in prompts()}
    judged = {}

    def judge(stream, ended):
        for episode in ended:
            judged.setdefault(episode.prompt, []).append(episode)
        numbers = {prompt: [each.number for each in episodes] for prompt, episodes in judged.items()}
        stream.judge({prompt: Judgement(scored, 1, min(scored) + 1) for prompt, scored in numbers.items()})

    episodes = converse(environments, needs, on_ended=judge)
    assert {each.prompt.index for each in episodes} == set(range(5)) and len(episodes) < 5 * 8
    assert {0} == {min(each.number for each in episodes if each.prompt.index == index) for index in range(5)}


class Game(Echo):
    """Responds with `outcomes` in turn, to calls and to text."""

    def __init__(self, opening, *outcomes):
        super().__init__()
        self._opening, self._outcomes, self._left = opening, outcomes, {}

    def begin(self, episode, record, seed):
        self.seeds[episode], self._left[episode] = seed, iter(self._outcomes)
        self._ask(episode, self._opening)

    def call(self, episode, calls):
        self._ask(episode, next(self._left[episode]))

    reply = call


def test_an_environment_ends_an_episode_even_in_the_last_turn(converse):
    game = Game(Opening(tools=[TOOL], can_end=True), Outcome(["no"]), Outcome(["won"], is_done=True))
    game.max_turns = 2
    won = [each for each in converse(game, needs_of(prompts())) if each.is_end]
    assert won and all(len(each.turns) == 2 and each.turns[-1][1] == len(each.response) for each in won)
    assert {each.episode.messages[-1]["content"] for each in won} == {"won"}


def test_turns_after_the_game_is_over_are_cut_off(converse):
    game = Game(Opening(tools=[TOOL]), *[Outcome(["won"], is_marked_done=True)] * NUM_TURNS)
    won = [each for each in converse(game, needs_of(prompts())) if each.is_end]
    assert won and all(each.turns == [(0, len(each.response))] for each in won)


def test_a_text_environment_answers_as_the_user(converse, actor, monkeypatch):
    monkeypatch.setattr(conversing, "Talking", conversing.ToolChat)
    game = Game(Opening("Guess.", replies=True, can_end=True), Outcome(["Higher."]), Outcome(is_done=True))
    won = [each for each in converse(game, needs_of(prompts())) if each.is_end]
    assert won
    for each in won:
        assert [message["role"] for message in each.episode.messages] == ["user", "assistant"] * 2
        assert actor.tokenizer.tokenizer.decode(each.before).endswith(f"\n\nGuess.{END}assistant: ")
        between = actor.tokenizer.tokenizer.decode(each.response[each.turns[0][1] : each.turns[1][0]])
        assert between.removeprefix(END) == f"user: Higher.{END}assistant: "


def test_an_environment_is_kept_until_its_episode_is_scored(converse):
    environments, unscored = Echo(), []
    environments.keep_alive, environments.num_at_once = True, 3

    def score_when_asked(stream, ended):
        unscored.extend(ended)
        assert len(environments.seeds) - len(environments.dropped) <= 3
        assert len(environments.dropped) <= len(environments.seeds) - len(unscored)
        while stream.is_waiting and unscored:
            unscored.pop().reward = 1.0

    assert len(converse(environments, needs_of(prompts(2)), on_ended=score_when_asked)) == 8


def test_a_batch_trains_on_the_models_own_tokens(converse, actor):
    episodes = converse(Echo(), needs_of(prompts()))
    for each in episodes:
        each.is_end, each.is_empty, each.reward = True, False, 1.0
    batch = RolloutBatch(episodes, actor.tokenizer.eos_id)
    (pack,) = pack_batch(rows_of(batch), 1)
    assert len(pack.targets_R) == int(batch["mask"].sum()) == sum(each.num_sampled for each in episodes)
    own = [token for each in episodes for start, end in each.turns for token in each.response[start:end].tolist()]
    assert sorted(pack.targets_R.tolist()) == sorted(own)


def test_an_episode_whose_reset_failed_is_a_row_without_loss(converse):
    environments = Echo()
    environments.begin = lambda episode, *_: environments._ask(episode, Failure("error", "raised KeyError"))
    for episode in converse(environments, needs_of(prompts())):
        assert episode.loss_mask().tolist() == [0.0] * (len(episode.prompt.tokens) - 1)
