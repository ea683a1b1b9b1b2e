"""Published snippets give the same results for a model and its untrained round trip, in transformers 4 and 5."""

import json
import os
import subprocess
import sys
from itertools import islice

import pytest
import torch

from nemo_aligner import load_policy
from nemo_aligner.convert.export.nemo_to_hf import export
from nemo_aligner.convert.export.peft_adapters import export_adapters
from nemo_aligner.convert.hf_to_nemo import convert
from nemo_aligner.convert.hub import local_model
from nemo_aligner.data.nlp.prompt_tokens import prompt_ids
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from nemo_aligner.testing.utils import Utils
from tests.support import export_reader
from tests.support.launch import REPOSITORY
from tests.support.published_folders import TEMPLATE, save_like_gpt2, save_like_llama_2

TRANSFORMERS_4 = REPOSITORY / ".transformers4"


def read(version, *folders):
    if version == 4 and not TRANSFORMERS_4.exists():
        pytest.skip("`make test-exhaustive` installs transformers 4")
    environment = {**os.environ, "PYTHONPATH": str(TRANSFORMERS_4) if version == 4 else ""}
    command = [sys.executable, "-c", "import runpy, sys; runpy.run_path(sys.argv.pop(1), run_name='__main__')"]
    done = subprocess.run([*command, export_reader.__file__, *folders], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]
    found_version, *results = json.loads(done.stdout.splitlines()[-1])
    assert found_version.startswith(f"{version}.")
    return results


def folders_of(name, folder, request):
    """The original, its export, the export of untrained adapters, and the archive."""
    folder.mkdir()
    original = {
        "SmolLM2": lambda: local_model(request.getfixturevalue("smollm2")),
        "distilgpt2": lambda: local_model("distilbert/distilgpt2"),
        "SentencePiece": lambda: save_like_llama_2(folder / "original", legacy=True, chat_template=TEMPLATE),
        "template file": lambda: save_like_gpt2(folder / "original", template_file=True),
    }[name]()
    convert(original, folder / "model.nemo")
    export(folder / "model.nemo", folder / "export")
    load_policy(folder / "model.nemo", "model.peft.peft_scheme=lora").save_to(str(folder / "adapters.nemo"))
    export_adapters(folder / "adapters.nemo", folder / "adapters")
    config = json.loads((folder / "adapters/adapter_config.json").read_text())
    config["base_model_name_or_path"] = str(folder / "export")
    (folder / "adapters/adapter_config.json").write_text(json.dumps(config))
    if torch.distributed.is_initialized():
        Utils.destroy_model_parallel()
        torch.distributed.destroy_process_group()
    return original, folder / "export", folder / "adapters", folder / "model.nemo"


@pytest.mark.exhaustive
@pytest.mark.parametrize("names", ["SentencePiece, template file", "SmolLM2, distilgpt2"])
def test_an_export_reads_as_its_original(names, tmp_path, request):
    """The ids are those of transformers 4, with which the models were trained; 5 splits some originals differently."""
    models = {name: folders_of(name, tmp_path / name, request) for name in names.split(", ")}
    for version in (5, 4):
        results = iter(read(version, *(folder for folders in models.values() for folder in folders[:3])))
        for name, folders in models.items():
            original, exported, adapted = islice(results, 3)
            tokenizer = load_tokenizer(folders[3])
            trained_ids = [prompt_ids(text, tokenizer) for text in export_reader.TEXTS]
            assert exported == adapted == {**original, "ids": trained_ids}, (name, version)
            assert version == 5 or original["ids"] == trained_ids, name
