"""Requests to the reward server: admitted, checked, padded, stripped; its configuration; and small helpers."""

import signal
import socket
import threading

import numpy as np
import pytest
import torch
from megatron.core import parallel_state
from omegaconf import OmegaConf

from nemo_aligner.distributed.agreement import FutureResult
from nemo_aligner.errors import ConfigError, one_line
from nemo_aligner.rewards.settings import ModelServerSettings
from nemo_aligner.servers.constants import ServerSignal
from nemo_aligner.servers.endpoint import check_port_is_free, serve
from nemo_aligner.servers.requests import (
    answer_separately,
    calculate_inference_batch_padding_multiple,
    lock_method,
    pad_batch_and_strip_sequence,
    process_inputs,
)
from nemo_aligner.servers.settings import EndpointSettings
from nemo_aligner.utils.server_utils import decode_bytes_ndarray, pad_input
from tests.support.ports import free_port


def request(tokens, lengths):
    return {"tokens": np.array(tokens), "sequence_lengths": np.array(lengths)}


def letters(sentences):
    """One id per letter, padded with 0."""
    width = max(map(len, sentences))
    ids = [[ord(letter) for letter in sentence] + [0] * (width - len(sentence)) for sentence in sentences]
    return torch.tensor(ids), torch.tensor([len(sentence) for sentence in sentences])


def refuse_sentences(sentences):
    raise AssertionError("tokens were given")


def test_bytes_become_text():
    decoded = decode_bytes_ndarray(np.array([["äb".encode()], [b"c"]], dtype=np.object_))
    assert decoded.tolist() == ["äb", "c"]


@pytest.mark.parametrize(
    ("value", "size", "padded", "added"),
    [([1, 2, 3], 2, [1, 2, 3, 9], 1), ([1, 2], 2, [1, 2], 0), ([], 3, [], 0), ([1], 3, [1, 9, 9], 2)],
)
def test_pad_input(value, size, padded, added):
    before = list(value)
    assert pad_input(value, size, pad_value=9) == (padded, added)
    assert value == before


def test_lock_method_holds_the_lock_and_gives_it_back():
    class Counter:
        def __init__(self):
            self.lock = threading.Lock()

        @lock_method("self.lock")
        def is_locked(self, *, fail=False):
            if fail:
                raise KeyError
            return self.lock.locked()

    counter = Counter()
    assert counter.is_locked() and not counter.lock.locked()
    with pytest.raises(KeyError):
        counter.is_locked(fail=True)
    assert not counter.lock.locked()
    with pytest.raises(AssertionError, match=r'"self\.<attribute>", got \'lock\''):
        lock_method("lock")


def test_tokens_of_a_request():
    tokens, lengths = process_inputs(request([[5, 6], [7, 0]], [[2], [1]]), refuse_sentences)
    assert tokens.tolist() == [[5, 6], [7, 0]] and lengths.tolist() == [[2], [1]]
    assert tokens.dtype == lengths.dtype == torch.int64


def test_sentences_win_over_tokens():
    inputs = {**request([[5, 6]], [[2]]), "sentences": np.array([[b"ab"], [b"c"]], dtype=np.object_)}
    tokens, lengths = process_inputs(inputs, letters)
    assert tokens.tolist() == [[97, 98], [99, 0]] and lengths.tolist() == [[2], [1]]


@pytest.mark.parametrize(
    ("inputs", "message"),
    [
        ({}, "missing: tokens, sequence_lengths"),
        ({"tokens": np.array([[1]])}, "missing: sequence_lengths"),
        ({"sequence_lengths": np.array([[1]])}, "missing: tokens"),
        (request([[1.5]], [[1]]), "tokens must be int64, got float64"),
        (request([[1]], [[True]]), "sequence_lengths must be int64, got bool"),
        (request([1, 2], [[1], [1]]), r"tokens must be \[B, S\] and not empty, got shape \(2,\)"),
        (request(np.zeros((0, 3), dtype=int), np.zeros((0, 1), dtype=int)), r"not empty, got shape \(0, 3\)"),
        (request([[1, 2]], [1]), r"must have shape \(1, 1\) like tokens, got \(1,\)"),
        (request([[1, 2]], [[1], [1]]), r"must have shape \(1, 1\) like tokens, got \(2, 1\)"),
        (request([[1, 2], [3, 4]], [[3], [1]]), r"must lie in 1\.\.2 \(the width of tokens\), got 1\.\.3"),
        (request([[1, 2], [3, 4]], [[2], [0]]), r"must lie in 1\.\.2 \(the width of tokens\), got 0\.\.2"),
        (request([[1, -7]], [[2]]), "negative id -7"),
        ({"sentences": np.array([[b"a"], [b""]], dtype=np.object_)}, r"must lie in 1\.\.1"),
        ({"sentences": np.array([[b"a", b"b"]], dtype=np.object_)}, r"sentences must be \[B, 1\], got shape \(1, 2\)"),
        ({"sentences": np.array([[b"a\xff"]], dtype=np.object_)}, "can't decode byte 0xff in position 1"),
    ],
)
def test_malformed_requests_are_refused(inputs, message):
    with pytest.raises(ValueError, match=message):
        process_inputs(inputs, letters)


def test_sound_requests_are_scored_together_and_the_others_answered_in_their_places():
    calls = []

    def read(request):
        return 1 / request

    def score(contents):
        calls.append(contents)
        return [10 * content for content in contents]

    first, *errors, last = answer_separately([2, 0, "x", 4], read, score)
    assert (first, last) == (5.0, 2.5) and calls == [[0.5, 0.25]]
    assert [type(error) for error in errors] == [ZeroDivisionError, TypeError]
    assert isinstance(answer_separately([0], read, score)[0], ZeroDivisionError) and len(calls) == 1


ENDPOINT = {"port": 5555, "model_name": "reward_model"}
SECTION = {**ENDPOINT, "inference_micro_batch_size": 4, "strip_sequence_length_to_multiple": None}


def test_a_section_of_the_configuration_in_order():
    section = OmegaConf.create({"sizes": [2, 4], "inference": {**SECTION, "inference_micro_batch_size": "${sizes}"}})
    settings = ModelServerSettings.of(section.inference)
    assert settings == ModelServerSettings(**{**SECTION, "inference_micro_batch_size": [2, 4]})
    assert ModelServerSettings.of(OmegaConf.create(SECTION)).inference_micro_batch_size == [4]
    assert EndpointSettings.of(OmegaConf.create(ENDPOINT)) == EndpointSettings(**ENDPOINT)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            {"batch": 1},
            "inference.batch is not a known key; there are port, model_name, .*, strip_sequence_length_to_multiple",
        ),
        ({"port": 0}, "inference.port=0 must be greater than 0"),
        ({"port": 65536}, "inference.port=65536 must be less than 65536"),
        ({"port": "5555"}, "inference.port='5555' must be a whole number"),
        ({"address": ""}, "inference.address='' must have at least 1 character .an IPv4 address or name"),
        ({"address": None}, "inference.address=None must be a string .an IPv4 address or name"),
        ({"model_name": "a b"}, "inference.model_name='a b' must match .* .letters"),
        (
            {"max_queue_delay_microseconds": -1},
            "inference.max_queue_delay_microseconds=-1 must be greater than or",
        ),
        ({"max_request_tokens": 0}, "inference.max_request_tokens=0 must be greater than 0"),
        ({"inference_micro_batch_size": 0}, "inference.inference_micro_batch_size.0=0 must be greater than 0"),
        ({"inference_micro_batch_size": []}, r"inference.inference_micro_batch_size=.* must have at least 1 item"),
        ({"inference_micro_batch_size": [4, -1]}, r"inference.inference_micro_batch_size.1=-1 must be"),
        ({"inference_micro_batch_size": True}, "inference.inference_micro_batch_size.0=True must be"),
        ({"strip_sequence_length_to_multiple": 0}, "inference.strip_sequence_length_to_multiple=0 must be"),
    ],
)
def test_mistakes_in_the_section(change, message):
    section = OmegaConf.create({**SECTION, **change})
    with pytest.raises(ConfigError, match=f"^{message}") as caught:
        ModelServerSettings.of(section, "inference")
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("section", "message"),
    [(None, r"inference\.port is not set"), ("word", "inference='word' must be a section with keys")],
)
def test_the_section_has_to_be_one(section, message):
    with pytest.raises(ConfigError, match=f"^{message}$"):
        EndpointSettings.of(section, "inference")


@pytest.mark.parametrize("key", ["port", "inference_micro_batch_size", "strip_sequence_length_to_multiple"])
def test_a_missing_key_of_the_section(key):
    section = OmegaConf.create({name: value for name, value in SECTION.items() if name != key})
    with pytest.raises(ConfigError, match=rf"^inference\.{key} is not set"):
        ModelServerSettings.of(section, "inference")


def test_a_port_must_be_free():
    with socket.socket() as occupant:
        occupant.bind(("127.0.0.1", 0))
        port = occupant.getsockname()[1]
        occupant.listen()
        with pytest.raises(
            ConfigError, match=rf"inference\.port={port}: cannot listen there \(Address already in use\)"
        ):
            check_port_is_free("127.0.0.1", port)
    check_port_is_free("127.0.0.1", port)
    with pytest.raises(ConfigError, match=r"inference\.address=192\.0\.2\.1, .* cannot listen there"):
        check_port_is_free("192.0.2.1", port)


@pytest.mark.parametrize(("rows", "multiple"), [(1, 4), (12, 4), (13, 12), (24, 12)])
def test_padding_multiple(monkeypatch, rows, multiple):
    monkeypatch.setattr(parallel_state, "get_data_parallel_world_size", lambda: 4, raising=False)
    assert calculate_inference_batch_padding_multiple(rows, model_forward_micro_batch_size=3) == multiple


TOKENS = torch.arange(1, 22).reshape(3, 7)


def test_rows_are_added_with_length_zero():
    inputs, added, width = pad_batch_and_strip_sequence(TOKENS, torch.tensor([[1], [5], [2]]), pad_to_multiple=4)
    assert added == 1 and width == 7
    assert inputs["inputs"].tolist() == [*TOKENS.tolist(), [0] * 7]
    assert inputs["sequence_length"].tolist() == [[1], [5], [2], [0]]


@pytest.mark.parametrize(("multiple", "width"), [(None, 7), (1, 5), (2, 6), (4, 7), (64, 7)])
def test_the_width_is_stripped_to_a_multiple_but_never_widened(multiple, width):
    inputs, added, before = pad_batch_and_strip_sequence(TOKENS, torch.tensor([[1], [5], [2]]), 3, multiple)
    assert added == 0 and before == 7
    assert inputs["inputs"].tolist() == TOKENS[:, :width].tolist()


def test_one_line():
    assert one_line("a\n  b\t c ") == "a b c"
    assert one_line("abcdef", limit=5) == "ab..." and one_line("abcde", limit=5) == "abcde"


def test_future_result_is_abstract():
    with pytest.raises(TypeError):
        FutureResult()


def test_an_idle_server_stops_for_a_signal_that_another_thread_has_got(monkeypatch):
    has_stopped, in_time = threading.Event(), []

    def stop():
        signal.raise_signal(signal.SIGTERM)
        in_time.append(has_stopped.wait(20))
        if not in_time[0]:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)

    soon = threading.Timer(0.2, stop)
    monkeypatch.setattr("nemo_aligner.servers.endpoint.note", lambda text: "serving" in text and soon.start())
    serve(list, [], [], model_name="idle", address="127.0.0.1", port=free_port(), max_queue_delay_microseconds=0)
    has_stopped.set()
    soon.join()
    assert in_time == [True]


def test_server_signals():
    assert {signal.name: signal.value for signal in ServerSignal} == {"FORWARD": 1, "TRAIN": 2, "INVALID": 3, "SAVE": 4}
    tensor = ServerSignal.SAVE.cuda()
    assert tensor.tolist() == [4] and tensor.dtype == torch.int64
