"""Models by their names, from a small hub on this machine."""

import json
import shutil
from pathlib import Path

import pytest
from huggingface_hub import constants

from nemo_aligner.convert import hub
from nemo_aligner.errors import ConfigError
from tests.support.hub_server import offline, serving

SETTINGS = ["config.json", "generation_config.json", "tokenizer.json", "tokenizer.model", "chat_template.jinja"]
SETTINGS += ["README.md"]  # for its license
IGNORED = [
    "onnx/model.onnx",
    "onnx/config.json",
    "original/consolidated.00.pth",
    "tf_model.h5",
    "logs.bin",
    "trainer_state.json",
    "eval_results.json",
]
SHARDS = ["model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors"]
INDEX = "model.safetensors.index.json"
OLD_SHARDS = ["pytorch_model-00001-of-00001.bin"]
# repository -> its files, and those of them that are needed
MODELS = {
    "small/one": ([*SETTINGS, *IGNORED, "model.safetensors", "pytorch_model.bin"], [*SETTINGS, "model.safetensors"]),
    "large/one": (
        [*SETTINGS, *IGNORED, *SHARDS, INDEX, "consolidated.safetensors", *OLD_SHARDS],
        [*SETTINGS, *SHARDS, INDEX],
    ),
    "old/one": ([*SETTINGS, "pytorch_model.bin.index.json", *OLD_SHARDS], None),
    "gpt9": (["config.json", "pytorch_model.bin"], None),
    "llama/files": (["README.md", "config.json", "Q4.gguf", "Q8.gguf"], None),
    "closed/gated": (["config.json", "model.safetensors"], None),
}


def content(file: str) -> bytes:
    if file.endswith(".index.json"):
        shards = SHARDS if file == INDEX else OLD_SHARDS
        return json.dumps({"weight_map": {f"w{number}": shard for number, shard in enumerate(shards)}}).encode()
    return f'"{file}"'.encode()


@pytest.fixture
def fetched(tmp_path, monkeypatch):
    """The files that were fetched of the models above."""
    repositories = {name: {"main": {file: content(file) for file in files}} for name, (files, _) in MODELS.items()}
    repositories["small/one"]["v1"] = repositories["small/one"]["main"]
    repositories["busy/one"] = {
        branch: {file: branch.encode() for file in ("config.json", "model.safetensors")} for branch in ("main", "moved")
    }
    monkeypatch.chdir(tmp_path)
    hub._fetched.cache_clear()
    with serving(repositories, tmp_path / "cache", monkeypatch, gated="closed/gated") as fetched:
        yield fetched
    hub._fetched.cache_clear()


def files_in(folder: Path) -> list[str]:
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file())


def test_only_what_is_needed_is_fetched(fetched):
    for name, (all_files, needed) in list(MODELS.items())[:4]:
        folder = hub.local_model(name)
        assert files_in(folder) == sorted(needed or all_files)
        assert all((folder / file).read_bytes() == content(file) for file in files_in(folder))
    assert sorted(set(fetched)) == sorted(
        {file for files, needed in list(MODELS.values())[:4] for file in needed or files}
    )


def test_a_model_that_changes_meanwhile_is_fetched_as_it_was_at_one_moment(fetched):
    config, weights = sorted(hub.local_model("busy/one").iterdir())
    assert config.read_text() == weights.read_text()


def test_a_timeout_of_years_is_cut_to_what_linux_can_wait_for(fetched, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 10**12)
    assert "config.json" in files_in(hub.local_model("small/one"))


def test_a_tokenizer_needs_no_weights(fetched):
    assert files_in(hub.local_model("small/one@v1", needs_weights=False)) == sorted(SETTINGS)


def test_what_is_here_needs_no_hub(fetched, monkeypatch):
    Path("large/one").mkdir(parents=True)
    assert hub.local_model("large/one") == Path("large/one")
    folder = hub.local_model("small/one")
    hub.local_model("gpt9", needs_weights=False)
    monkeypatch.setattr(constants, "ENDPOINT", "http://127.0.0.1:1")
    hub._fetched.cache_clear()
    assert hub.local_model("small/one") == folder
    with pytest.raises(ConfigError, match=r"^gpt9 is only partly downloaded; run the command again"):
        hub.local_model("gpt9")  # its weights are missing
    hub._fetched.cache_clear()
    with offline(monkeypatch):
        assert hub.local_model("small/one") == folder
        with pytest.raises(ConfigError, match=r"^old/one is neither .*, and HF_HUB_OFFLINE is set$"):
            hub.local_model("old/one")


def test_a_cache_without_the_tokenizer_is_an_error(fetched, monkeypatch):
    (hub.local_model("small/one") / "tokenizer.json").unlink()
    hub._fetched.cache_clear()
    with offline(monkeypatch), pytest.raises(ConfigError, match="only partly downloaded"):
        hub.local_model("small/one")


@pytest.mark.parametrize("has_listing", [True, False])
def test_a_read_only_cache_is_enough_although_the_hub_has_more(fetched, monkeypatch, has_listing):
    folder = hub.local_model("small/one")
    (folder / "README.md").unlink(missing_ok=True)
    if not has_listing:
        shutil.rmtree(folder.parents[1] / "trees")
    hub._fetched.cache_clear()
    monkeypatch.setattr("os.access", lambda path, mode, **_: path != folder.parents[1])
    monkeypatch.setattr("huggingface_hub.HfApi.repo_info", lambda *_, **__: pytest.fail("the hub is asked"))
    assert hub.local_model("small/one") == folder


def test_a_cache_without_a_file_listing_works_offline(fetched, monkeypatch):
    folder = hub.local_model("small/one")
    shutil.rmtree(folder.parents[1] / "trees")
    hub._fetched.cache_clear()
    with offline(monkeypatch):
        assert hub.local_model("small/one") == folder


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        ("small/won", r"small/won is neither a local path nor a model on http:.*; if it is private, log in"),
        ("small/one@v2", r"small/one has no branch, tag or commit v2 on http:"),
        ("closed/gated", r"closed/gated is gated: accept its terms at http:.*/closed/gated, then log in"),
        ("llama/files", r"llama/files has no model.safetensors .* but Q4.gguf, Q8.gguf; .* download a .gguf"),
        *(
            (path, rf"'{path}' does not exist; give a path, or the name of a model")
            for path in ("model.nemo", "runs/model.nemo", "a/b/c", "./a/b", "../a", "/a", "~/a", "a b")
        ),
    ],
)
def test_what_cannot_be_had_is_said_in_one_line(fetched, given, problem):
    with pytest.raises(ConfigError, match=f"^{problem}") as caught:
        hub.local_model(given)
    assert "\n" not in str(caught.value)
