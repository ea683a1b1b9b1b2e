"""NeMo-Aligner's reward servers and clients use PyTriton. It needs NumPy 1, so `make test-pytriton` runs these."""

import numpy as np
import pytest

from nemo_aligner.errors import RewardError
from nemo_aligner.servers import http_communicator
from tests.support.hurtable_server import TRITON, HurtableServer, skip_if_triton_cannot_run
from tests.support.reward_clients import connect, expected, one_process, rollouts  # noqa: F401
from tests.support.serving import MODEL, tokens_request

pytriton_client = pytest.importorskip("pytriton.client", reason="run `make test-pytriton`")


def test_our_client_queries_a_pytriton_server(connect, tmp_path, monkeypatch):  # noqa: F811
    skip_if_triton_cannot_run()
    monkeypatch.setattr(http_communicator, "MAX_BAD_ANSWERS", 1)
    with HurtableServer(tmp_path / "log", TRITON) as server:
        client = connect(server.port)
        assert client.infer_rm(rollouts(1)).result().tolist() == expected(1)
        with pytest.raises(RewardError, match=r"last: the server's error 500, RuntimeError: out of order$"):
            client.infer_rm(rollouts(66)).result()


def test_a_pytriton_client_queries_our_server(tmp_path):
    with (
        HurtableServer(tmp_path / "log") as server,
        pytriton_client.ModelClient(f"http://127.0.0.1:{server.port}", MODEL) as client,
    ):
        declared = {spec.name: (spec.shape, spec.dtype) for spec in client.model_config.inputs}
        assert declared == {"tokens": ((-1,), np.int64), "sequence_lengths": ((1,), np.int64)}
        assert client.infer_batch(**tokens_request([1, 2, 3], [9]))["rewards"].tolist() == [[6], [2]]
        with pytest.raises(pytriton_client.exceptions.PyTritonClientInferenceServerError, match="sequence_lengths"):
            client.infer_batch(tokens=np.array([[1]]))
