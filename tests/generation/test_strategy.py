"""Where responses end according to the generation strategy, and the checks of finished responses."""

from random import Random

import numpy as np
import pytest
import torch

from nemo_aligner.errors import ConfigError
from nemo_aligner.generation.ends import EndStrings, check_end_strings, text_of
from nemo_aligner.generation.running import RunningSequences
from nemo_aligner.generation.sampling import SamplingParams
from nemo_aligner.generation.sequence import Decoding, Sequence
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from nemo_aligner.testing.tiny_models import END
from nemo_aligner.utils.text_generation_utils import (
    TrackLengthGPTModelTextGenerationStrategy,
    tokenize_batch,
    verify_is_valid_and_clamp_range_,
)
from tests.support.tiny import load_actor
from tests.support.tokenizers_like import legacy_sentence_piece, llama_2, llama_3, sentence_piece

E = 0  # the end-of-document id


@pytest.fixture(scope="module")
def actor(tiny_nemo):
    actor = load_actor(tiny_nemo)
    actor.prepare_for_inference()
    assert actor.tokenizer.eos_id == E
    return actor


@pytest.fixture(scope="module")
def ids(actor):
    """ids(text) -> list of token ids."""
    return actor.tokenizer.text_to_ids


@pytest.fixture
def run(actor):
    """run(rows, prompt lengths, ...) -> (flags of every position, final lengths, which rows ended).

    Rows are presented position by position from the end of the shortest prompt, as in the decoding loop.
    """

    def show(rows, prompt_lengths, max_length, end_strings=(), min_length=0):
        tokens = torch.tensor(rows)
        lengths = torch.tensor(prompt_lengths)
        strategy = TrackLengthGPTModelTextGenerationStrategy(actor, lengths, max_length, min_length)
        flags = [
            strategy.end_of_generation_condition(tokens[:, : t + 1], tokens[:, t], E, list(end_strings)).tolist()
            for t in range(min(prompt_lengths), tokens.size(1))
        ]
        assert strategy.get_lengths().dtype == torch.int64 and strategy.get_is_end().dtype == torch.bool
        return flags, strategy.get_lengths().tolist(), strategy.get_is_end().tolist()

    return show


def test_the_end_token_counts_with_and_without_end_strings(run):
    for end_strings in ([], [END], ["Q"], ["STOP"]):
        flags, lengths, is_end = run([[5, 6, E], [5, 6, 7]], [1, 1], 2, end_strings)
        assert flags == [[False, False], [True, False]]
        assert lengths == [3, 3] and is_end == [True, False]


def test_flags_inside_a_prompt_are_ignored(run):
    _, lengths, is_end = run([[5, 6, 7, E], [5, E, E, 8]], [1, 3], 3)
    assert lengths == [4, 6] and is_end == [True, False]


def test_later_flags_are_ignored(run):
    _, lengths, is_end = run([[5, 6, E, E, 7, E], [5, 6, 7, 8, E, E]], [2, 2], 4)
    assert lengths == [3, 5] and is_end == [True, True]


def test_an_end_beyond_the_budget_is_ignored(run):
    # The budgets of 2 end at positions 2 and 4; the first row's end comes at position 3.
    _, lengths, is_end = run([[5, 6, 7, E, E], [5, 5, 5, 6, E]], [1, 3], 2)
    assert lengths == [3, 5] and is_end == [False, True]


def test_an_end_before_the_minimum_is_ignored(run):
    _, lengths, is_end = run([[5, E, 6, 7], [5, E, 6, E]], [1, 1], 3, min_length=2)
    assert lengths == [4, 4] and is_end == [False, True]


def test_a_row_that_no_position_was_shown_of_has_not_ended(actor):
    strategy = TrackLengthGPTModelTextGenerationStrategy(actor, torch.tensor([3, 5]), 4)
    assert strategy.get_lengths().tolist() == [7, 9] and strategy.get_is_end().tolist() == [False, False]


def test_end_strings_of_one_and_of_several_tokens(run, ids):
    assert len(ids("Q")) == 1 and len(ids("STOP")) == 4
    rows = [[5, *ids("STOP"), 6], [5, 6, *ids("Q"), 6, 6, 6], [5, *ids("STO"), 6, 6]]
    rows[1] = rows[1][:6]
    flags, lengths, is_end = run(rows, [1, 1, 1], 5, ["Q", "STOP"])
    assert lengths == [5, 3, 6] and is_end == [True, True, False]
    assert flags == [[False] * 3, [False, True, False], [False] * 3, [True, False, False], [False] * 3]


@pytest.mark.parametrize("text", [f"{END}\n", f"the dog{END}", f"{END}{END}"])
def test_a_special_token_among_others_is_refused_before_there_is_a_model(monkeypatch, tiny_nemo, text):
    monkeypatch.setattr(MegatronGPTRSModel, "model_provider_func", None)
    with pytest.raises(ConfigError) as refused:
        load_actor(tiny_nemo, rs={"sampling_params.end_strings": ["the dog", END, text]})
    assert str(refused.value) == (
        f"model.rs.sampling_params.end_strings: no response can end with {text!r}, as texts are without special tokens "
        f"such as {END!r}; write {END!r} alone, which ends a response by itself"
    )


def test_texts_and_single_special_tokens_are_end_strings(tiny_hf):
    with pytest.raises(ConfigError, match=r"^end_strings='abc' must be a list of strings$"):
        check_end_strings("abc", None, key="end_strings")
    check_end_strings([END, " ", "\n\n", "<extra_id_1>", "the dog", "€"], load_tokenizer(tiny_hf), key="end_strings")


def test_another_number_of_rows_is_an_error(actor):
    strategy = TrackLengthGPTModelTextGenerationStrategy(actor, torch.tensor([1, 1]), 4)
    with pytest.raises(RuntimeError, match="3 rows of tokens, but 2 prompt lengths"):
        strategy.end_of_generation_condition(torch.ones(3, 2, dtype=torch.int64), torch.ones(3), E, [])


def test_end_token_ids(actor, ids):
    strategy = TrackLengthGPTModelTextGenerationStrategy(actor, torch.tensor([1]), 4)
    assert strategy.end_token_ids(E, []) == [E]
    assert strategy.end_token_ids(E, [END]) == [E]
    assert strategy.end_token_ids(E, ["STOP", "Q"]) == [E, *ids("Q")]


# Text


@pytest.fixture(scope="module", params=[llama_3, llama_2, sentence_piece, legacy_sentence_piece])
def tokenizer(request, tmp_path_factory):
    return request.param(tmp_path_factory.mktemp("tokenizer"))


def pieces(tokenizer, text: str) -> list[str]:
    return [tokenizer.ids_to_text([token]) for token in tokenizer.text_to_ids(text)]


def test_an_end_string_is_completed_by_a_token_that_goes_on(tmp_path):
    tokenizer = llama_3(tmp_path)
    tag, quote = "6 * 7 is <answer>42</answer>\n", 'He said: "no."\n'
    assert pieces(tokenizer, tag)[-2:] == ["answer", ">\n"] and pieces(tokenizer, quote)[-1] == '."\n'
    assert EndStrings(["</answer>"], tokenizer).ending(tokenizer.text_to_ids(tag)) == "</answer>\n"
    assert EndStrings(["."], tokenizer).ending(tokenizer.text_to_ids(quote)) == '."\n'


def test_the_ending_begins_with_the_first_string_that_the_last_token_completes(tokenizer):
    def ending(text, *strings):
        return EndStrings(strings, tokenizer).ending(tokenizer.text_to_ids(text))

    assert ending("a good answer STOP", "STOP") == "STOP" == ending("STOP", "STOP")
    assert ending("a STOP", "P", "TOP", "OPS") == "TOP"
    assert ending("STOP it", "STOP") == ending("STO", "STOP") == ending("TOP", "STOP") == ""
    assert ending("STOP, the lazy dog", "STOP", "g") == "g"
    assert ending("x \u20ac", "\u20ac") == "\u20ac"  # the euro sign has three bytes, and no token
    # the tokens that are decoded first begin in the middle of a character
    assert ending("\U0001f642" * 3 + "\n\n", "\n\n") == "\n\n"


def test_a_text_before_a_character_of_several_tokens_is_not_new_when_that_is_complete(tokenizer):
    tokens = tokenizer.text_to_ids("one\n\n\U0001f642")
    assert len(tokenizer.text_to_ids("\U0001f642")) >= 4
    assert [EndStrings(["\n\n"], tokenizer).ending(tokens[: len(tokens) - cut]) for cut in range(4)] == [""] * 4


def test_special_tokens_between_those_of_an_end_string_do_not_hide_it(tokenizer):
    tokens = tokenizer.text_to_ids("a STOP")
    apart = [*tokens[:-1], *[tokenizer.eos_id] * 30, tokens[-1]]
    assert EndStrings(["STOP"], tokenizer).ending(apart) == "STOP"
    assert EndStrings(["STOP"], tokenizer).ending([*tokens, tokenizer.eos_id]) == ""


def ending_of_whole_text(tokens: list[int], strings: list[str], tokenizer) -> str:
    """What `EndStrings.ending` must return, found by decoding all of the row, and of the row before each token."""
    text = text_of(tokens, tokenizer)
    earlier = (text_of(tokens[:length], tokenizer) for length in range(len(tokens)))
    num_known = max(len(known) for known in earlier if text.startswith(known))
    for start in range(len(text)):
        if any(text.startswith(string, start) and start + len(string) > num_known for string in strings):
            return text[start:]
    return ""


def random_row(tokenizer, random: Random) -> list[int]:
    texts = [
        "a",
        " the",
        "</answer>",
        "\n",
        "\n\n",
        "\u20ac",
        "\U0001f642",
        "STOP",
        "no.",
        '."',
        " ",
        ">",
        "x\n",
        "ST",
        "\u00e9",
    ]
    row = []
    for _ in range(random.randint(2, 6)):
        row += tokenizer.text_to_ids("".join(random.choices(texts, k=random.randint(1, 4))))
        row += [tokenizer.eos_id] * random.randint(0, 1)
    return row


def random_strings(random: Random) -> list[str]:
    known = [
        "</answer>",
        "\n\n",
        "\n",
        "STOP",
        " STOP",
        ".",
        "\u20ac",
        "\u20ac\n",
        "\U0001f642",
        " ",
        "er>",
        "OP",
        "the ",
        "\u00e9a",
    ]
    return random.sample(known, random.randint(1, 3))


def test_any_ending_is_that_of_the_whole_text(tokenizer):
    random, num_found = Random(0), 0
    for _ in range(40):
        strings, row = random_strings(random), random_row(tokenizer, random)
        ends = EndStrings(strings, tokenizer)
        for length in range(1, len(row) + 1):
            expected = (
                "" if row[length - 1] == tokenizer.eos_id else ending_of_whole_text(row[:length], strings, tokenizer)
            )
            assert ends.ending(row[:length]) == expected, (strings, row[:length])
            num_found += expected != ""
    assert num_found > 40


def test_the_engine_and_the_strategy_end_any_row_with_the_same_token(actor, run):
    tokenizer, random, ends = actor.tokenizer, Random(1), set()
    for _ in range(100):
        strings, row = random_strings(random), [token for token in random_row(tokenizer, random) if token != E]
        prompt_length, min_length, num_new = random.randint(1, 3), random.randint(0, 4), len(row)
        row += [5] * prompt_length
        _, (length,), (is_end,) = run([row], [prompt_length], num_new, strings, min_length)
        end_ids = TrackLengthGPTModelTextGenerationStrategy(actor, torch.tensor([1]), 1).end_token_ids(E, strings)
        decoding = Decoding(SamplingParams(), num_new, min_length, tuple(end_ids), tokenizer.vocab_size)
        in_engine = Sequence(row[:prompt_length], torch.empty(0), 0)
        running = RunningSequences(1, decoding)
        running.add(in_engine)
        progress = np.array([[len(row) - 1, 0, *row[prompt_length:]]])
        running.update(running.roster(), progress, np.zeros((1, num_new)), EndStrings(strings, tokenizer))
        running.remove(in_engine)
        assert (prompt_length + len(in_engine.generated), in_engine.is_end) == (length, is_end), (strings, row)
        ends.add(length if is_end else None)
    assert len(ends) > 10 and None in ends


def test_tokenize_batch_pads_and_cuts(actor, ids):
    fox, a = ids("the quick brown fox"), ids("a")
    assert len(fox) > 3 and len(a) == 1
    tokens, lengths = tokenize_batch(["the quick brown fox", "a", ""], actor.tokenizer, 3)
    assert tokens.dtype == lengths.dtype == torch.int64
    assert tokens.tolist() == [fox[:3], [*a, E, E], [E, E, E]]
    assert lengths.tolist() == [3, 1, 0]


def test_tokenize_batch_adds_bos_and_eos_before_it_cuts(actor, ids):
    class WithBOS:
        bos_id, eos_id, text_to_ids = 9, E, staticmethod(ids)

    tokens, lengths = tokenize_batch(["the quick brown fox", "a"], WithBOS, 3, add_BOS=True, add_EOS=True)
    assert tokens.tolist() == [[9, *ids("the quick brown fox")[:2]], [9, *ids("a"), E]]
    assert lengths.tolist() == [3, 3]


def verify(actor, tokens, lengths, end_strings=None):
    strategy = TrackLengthGPTModelTextGenerationStrategy(actor, lengths, 4)
    return verify_is_valid_and_clamp_range_(tokens, lengths, strategy, actor.tokenizer, end_strings).tolist()


def test_only_rows_that_end_are_valid(actor, ids):
    stop = ids("STOP")
    rows = [[5, 6, E, E, E, E], [5, 6, 7, E, E, E], [5, *stop, E], [5, *stop, 6], [5, E, 6, 7, 8, 9], [5, *stop, 6]]
    lengths = torch.tensor([3, 3, 5, 6, 6, 5])
    # the second row stops without an end token, although end-of-document padding follows
    assert verify(actor, torch.tensor(rows), lengths, ["STOP"]) == [True, False, True, False, False, True]
    assert verify(actor, torch.tensor(rows), lengths) == [True, False, False, False, False, False]
    assert verify(actor, torch.tensor([[E, E], [5, E]]), torch.tensor([0, 0])) == [False, False]


def test_ids_outside_the_vocabulary_are_clamped_and_invalid(actor):
    vocab_size = actor.tokenizer.vocab_size
    tokens = torch.tensor([[5, vocab_size - 1, E], [5, vocab_size, E], [-1, 5, E], [5, E, 10**9]])
    assert verify(actor, tokens, torch.tensor([3, 3, 3, 2])) == [True, False, False, False]
    assert tokens.tolist() == [[5, vocab_size - 1, E], [5, vocab_size - 1, E], [0, 5, E], [5, E, vocab_size - 1]]


def test_a_response_of_nothing_but_its_end_has_no_content(actor, ids):
    stop = ids("STOP")
    responses = [[E], [7, E], stop, [8, *stop], ids("Q")]
    for strings, expected in ((["STOP", "Q"], [1, 0, 1, 0, 1]), ([], [1, 0, 0, 0, 1])):
        ends = EndStrings(strings, actor.tokenizer)
        assert [ends.are_all_of([5, 6], response) for response in responses] == expected
