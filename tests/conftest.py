"""Run the suite on the CPU, one thread of work at a time; tests in tests/gpu skip themselves without a GPU."""

import functools
import gc
import importlib.util
import io
import json
import logging
import os
import sys
import tarfile
import tempfile
import time
from pathlib import Path

import huggingface_hub.constants
import pytest

from nemo_aligner.common.hub import LONGEST_TIMEOUT_S
from nemo_aligner.common.log import NOTE, log, note_once, warn_once
from nemo_aligner.distributed.launch.fast_imports import long_lived_objects, owning_the_process

pytest.register_assert_rewrite("tests.support")  # its checks show their values when they fail

_MODEL_CACHE = tempfile.TemporaryDirectory(prefix="model_cache_")  # the tests must not evict the user's models
os.environ["HF_ASSETS_CACHE"] = huggingface_hub.constants.HF_ASSETS_CACHE = _MODEL_CACHE.name
os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
# As in our own downloads, for those of transformers.
huggingface_hub.constants.HF_HUB_ETAG_TIMEOUT = min(huggingface_hub.constants.HF_HUB_ETAG_TIMEOUT, LONGEST_TIMEOUT_S)
os.environ["HF_HUB_ETAG_TIMEOUT"] = str(huggingface_hub.constants.HF_HUB_ETAG_TIMEOUT)


@functools.cache  # a forked worker of xdist has them already
def prepare_libraries():
    from tests.support import shortcuts

    shortcuts.start_worker_server()

    import torch

    from nemo_aligner.compat import cpu
    from tests.support.kernel_setup import INTERPRETED
    from tests.support.launch import convert_in_forks

    if not torch.cuda.is_available():
        os.environ["TORCHDYNAMO_DISABLE"] = "1"  # compiling megatron-core's activations takes longer than running them
        cpu.enable()
    convert_in_forks()
    if importlib.util.find_spec("fla") is not None and "fla" not in sys.modules:
        # If it can import them, transformers calls these GPU kernels on any device, and our references run on the CPU.
        sys.modules["fla"] = None
        for family in ("qwen3_5", "qwen3_5_moe"):
            importlib.import_module(f"transformers.models.{family}.modeling_{family}")
        del sys.modules["fla"]
    shortcuts.apply()
    if INTERPRETED and shortcuts.PATCHES_LIBRARIES:
        importlib.import_module("tests.support.triton_shortcuts").apply()


def pytest_addoption(parser):
    parser.addoption("--slow-docs", action="store_true", help="run the commands in docs/ at their full size")
    parser.addoption("--second-device", action="store_true", help="find wrong devices without a GPU")
    parser.addoption("--for-forks", action="store_true", help="internal; see tests/support/collect_once.py")


@pytest.hookimpl(wrapper=True)
def pytest_collection(session):
    """Collecting the tests imports NeMo and transformers. The controller of xdist's workers needs neither."""
    with owning_the_process(), long_lived_objects():
        if not session.config.pluginmanager.has_plugin("dsession"):
            prepare_libraries()
        if session.config.option.second_device:
            session.config.pluginmanager.import_plugin("tests.support.second_device")
        if session.config.option.for_forks:  # the server imports NeMo on another core meanwhile, once for all workers
            importlib.import_module("tests.support.launch").start_fork_server()
        return (yield)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(config):
    from tests.support.collect_once import fork_xdist_workers
    from tests.support.shortcuts import PATCHES_LIBRARIES

    if PATCHES_LIBRARIES:
        fork_xdist_workers(config)


@pytest.hookimpl(tryfirst=True)
def pytest_pycollect_makeitem(collector):
    """The workers' parent only imports the modules. Creating their tests would exhaust generators of parameters."""
    return [] if collector.config.option.for_forks else None


def pytest_collection_modifyitems(items):
    """Whole runs take longest, so they start first: no worker of xdist is left with one at the end."""
    items.sort(key=lambda item: item.path.parent.name not in ("end_to_end", "tests"))


def pytest_unconfigure():
    gc.unfreeze()  # or Triton's extension reports the objects of `frozen_heap` as leaks


@pytest.fixture(scope="module", autouse=True)
def frozen_heap():
    """Scanning the libraries' objects takes the garbage collector a second each time, a sixth of the suite in all."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def no_progress_lines(monkeypatch):
    """They would depend on the machine's speed."""
    monkeypatch.setattr("nemo_aligner.common.terminal.SILENCE_S", float("inf"))


@pytest.fixture
def workers_in_new_interpreters(monkeypatch):
    """For tests of how workers start and end; in all others they are forked."""
    from tests.support.shortcuts import WORKER_SERVER

    monkeypatch.delenv(WORKER_SERVER)


@pytest.fixture
def jobs_in_forks(monkeypatch):
    """For tests of a Python call's results, to which it does not matter how its job's process starts."""
    from tests.support.launch import FORKING_SUBPROCESS

    monkeypatch.setattr("nemo_aligner.commands.api.process.subprocess", FORKING_SUBPROCESS)


@pytest.fixture(scope="session", autouse=True)
def exact_matmuls():
    """Float32 means float32: no TF32 in these tests."""
    import torch

    torch.backends.cuda.matmul.allow_tf32 = False
    torch.backends.cudnn.allow_tf32 = False
    os.environ["NVIDIA_TF32_OVERRIDE"] = "0"  # Transformer Engine ignores torch's flags; cuBLAS reads this at first use


def _downloaded(name: str) -> str:
    """The name of a model, which is in the cache then: a hub may need to be asked again."""
    from nemo_aligner.convert.hub import local_model
    from nemo_aligner.errors import ConfigError

    for seconds in (5, 20, 60):
        try:
            local_model(name)
            return name
        except ConfigError:
            time.sleep(seconds)
    local_model(name)
    return name


@pytest.fixture(scope="session")
def smollm2() -> str:
    """The quickstart's model."""
    return _downloaded("HuggingFaceTB/SmolLM2-135M-Instruct")


@pytest.fixture(scope="session")
def granite() -> str:
    return _downloaded("ibm-granite/granite-4.0-350m")


@pytest.fixture(scope="session")
def granite_moe() -> str:
    return _downloaded("ibm-granite/granite-3.1-1b-a400m-instruct")


@pytest.fixture(scope="session")
def olmo() -> str:
    return _downloaded("allenai/OLMo-2-0425-1B-Instruct")


@pytest.fixture(scope="session")
def tiny_hf(tmp_path_factory):
    """Folder with a tiny random Llama model and its tokenizer; see tests/support/tiny.py."""
    from tests.support.tiny import save_tiny_llama

    return save_tiny_llama(tmp_path_factory.mktemp("tiny_llama"))


@pytest.fixture(scope="session")
def tiny_nemo(tiny_hf, tmp_path_factory):
    """The same model as a `.nemo` archive."""
    from nemo_aligner.testing.tiny_models import convert_on_cpu

    return convert_on_cpu(tiny_hf, tmp_path_factory.mktemp("tiny_nemo") / "tiny.nemo")


@pytest.fixture
def log_lines(monkeypatch):
    """Our log messages at WARNING and above, including log-once messages that were already logged earlier."""
    lines = []

    def note(level, message, *args, **kwargs):
        if level >= logging.WARNING:
            lines.append(message)

    warn_once.cache_clear()
    monkeypatch.setattr(log, "_log", note)
    return lines


@pytest.fixture
def note_lines(monkeypatch):
    """Our log messages at the level NOTE, including log-once messages that were already logged earlier."""
    lines = []
    note_once.cache_clear()
    monkeypatch.setattr(log, "log", lambda level, message, **_: lines.append(message))
    monkeypatch.setattr(log, "handle", lambda record: lines.append(record.msg) if record.levelno == NOTE else None)
    return lines


@pytest.fixture(scope="module", autouse=True)
def leave_no_process_group():
    """Loading a model initializes a process group; destroy it, so that the next module starts without one."""
    import torch

    yield
    if torch.distributed.is_initialized():
        from megatron.core import parallel_state

        parallel_state.destroy_model_parallel()
        torch.distributed.destroy_process_group()


@pytest.fixture
def files(tmp_path, monkeypatch):
    """The test's working directory, with the files that a run needs."""
    monkeypatch.chdir(tmp_path)
    with tarfile.open("model.nemo", "w") as archive:
        for name, content in (("./model_config.yaml", b"a: 1"), ("./model_weights/weights", bytes(5000))):
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    for name, count in (("train", 8), ("val", 2)):
        Path(f"{name}.jsonl").write_text("".join(json.dumps({"text": f"prompt {i}"}) + "\n" for i in range(count)))
    Path("reward.py").write_text("def reward(prompts, responses, *, weight=1.0):\n    return [weight] * len(prompts)\n")
    return tmp_path


@pytest.fixture(scope="module")
def one_process():
    """Megatron's process groups, of this process alone."""
    from nemo_aligner.testing.utils import Utils

    Utils.initialize_model_parallel()
    yield
    Utils.destroy_model_parallel()


@pytest.fixture
def warnings(monkeypatch):
    """Lines that the checks have warned of."""
    from nemo_aligner.configuration import config_checks

    written = []
    monkeypatch.setattr(config_checks.log, "warning", written.append)
    return written
