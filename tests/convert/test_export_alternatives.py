"""An export has no file or key with which a reader would choose another tokenizer, template or processor."""

import json
import os
import subprocess
import sys
import zipfile

import pytest
from transformers import AutoProcessor

from nemo_aligner.convert.export.into_original import export_into_original
from nemo_aligner.convert.export.nemo_to_hf import export
from nemo_aligner.convert.hf_to_nemo import convert
from nemo_aligner.convert.original_files import OriginalFiles
from tests.support.families import family
from tests.support.launch import REPOSITORY
from tests.support.published_folders import save_tekken
from tests.support.tiny import save_tiny_llama

TEMPLATE = "{% for m in messages %}Be kind. {{ m.content }}{% endfor %}"
CHAT = [{"role": "user", "content": "Hi"}]
MISTRAL_COMMON = REPOSITORY / ".mistral"


@pytest.fixture(scope="module")
def exports(tmp_path_factory):
    """The original, its plain export and its export with --original. It has three templates and two tokenizers."""
    folder = tmp_path_factory.mktemp("alternatives")
    original = save_tekken(save_tiny_llama(folder / "original", **family("mistral")), "v7")
    (original / "chat_template.jinja").write_text(TEMPLATE)
    (original / "chat_template.json").write_text(json.dumps({"chat_template": "of the processor"}))
    settings = json.loads((original / "tokenizer_config.json").read_text())
    settings |= {"chat_template": "outdated", "processor_class": "PixtralProcessor"}
    (original / "tokenizer_config.json").write_text(json.dumps(settings))
    for name in ("params.json", "tokenizer.model.v7", "license_key.txt", "LICENSE-MODEL"):
        (original / name).write_text("{}")
    convert(original, folder / "model.nemo")
    export(folder / "model.nemo", folder / "plain")
    export_into_original(folder / "model.nemo", folder / "copy", original)
    return original, folder / "plain", folder / "copy"


def test_only_the_template_and_the_tokenizer_of_training_are_left(exports):
    for folder in exports[1:]:
        names = {path.name for path in folder.iterdir()}
        assert not names & {"tekken.json", "params.json", "tokenizer.model.v7", "chat_template.json"}
        assert json.loads((folder / "tokenizer_config.json").read_text()).get("chat_template", TEMPLATE) == TEMPLATE
    assert AutoProcessor.from_pretrained(exports[1]).apply_chat_template(CHAT, tokenize=False) == "Be kind. Hi"
    assert "PixtralProcessor" in (exports[2] / "tokenizer_config.json").read_text()


def test_a_license_key_is_not_carried_even_from_an_archive_of_0_8(exports, tmp_path):
    assert [path.name for path in exports[1].iterdir() if "license" in path.name.lower()] == ["LICENSE-MODEL"]
    with zipfile.ZipFile(tmp_path / "files.zip", "w") as packed:
        for name in ("license_key.txt", "LICENSE"):
            packed.writestr(name, "text")
    assert OriginalFiles.unpack(tmp_path / "files.zip", [], "") == OriginalFiles({"LICENSE": b"text"})


@pytest.mark.exhaustive
@pytest.mark.skipif(not MISTRAL_COMMON.exists(), reason="make test-exhaustive installs mistral-common")
def test_with_mistral_common_installed(exports):
    program = """
import sys
from transformers import AutoTokenizer
from transformers.integrations.mistral.tokenizer import resolve_mistral_format

assert resolve_mistral_format(sys.argv[1])[0]
for folder in sys.argv[2:]:
    tokenizer = AutoTokenizer.from_pretrained(folder)
    print(tokenizer.apply_chat_template([{"role": "user", "content": "Hi"}], tokenize=False))
"""
    environment = {**os.environ, "PYTHONPATH": str(MISTRAL_COMMON)}
    printed = subprocess.check_output([sys.executable, "-c", program, *exports], env=environment, text=True)
    assert printed.splitlines() == ["Be kind. Hi"] * 2
