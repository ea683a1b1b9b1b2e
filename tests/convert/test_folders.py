"""What a model's folder has beside its weights counts, and a folder of another kind is told what it is."""

import json
import shutil

import pytest
import torch
from jinja2 import TemplateError
from safetensors.torch import load_file, save_file
from tokenizers import Regex, pre_tokenizers

from nemo_aligner.checkpoint.archive import check_archive
from nemo_aligner.convert.hf_source import open_source, source_config
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.nlp.gpt.folder_tokenizer import LLAMA_3_WORDS, read_tokenizer
from nemo_aligner.testing.tiny_models import save_tokenizer
from tests.support.published_folders import save_tekken

CHAT = [{"role": "user", "content": "Hi"}]


@pytest.fixture
def copied(tiny_hf, tmp_path):
    return shutil.copytree(tiny_hf, tmp_path / "hf")


def edit(file, **changes) -> None:
    content = json.loads(file.read_text()) if file.exists() else {}
    file.write_text(json.dumps({**content, **changes}))


# Tokenizers


def test_a_chat_template_may_be_that_of_a_model_with_images(tmp_path, log_lines):
    folder = save_tokenizer(tmp_path)
    edit(folder / "chat_template.json", chat_template="[{{ messages[0].content }}]")
    assert read_tokenizer(folder).apply_chat_template(CHAT, tokenize=False) == "[Hi]" and log_lines == []
    edit(folder / "tokenizer_config.json", chat_template="({{ messages[0].content }})")
    assert read_tokenizer(folder).apply_chat_template(CHAT, tokenize=False) == "(Hi)"
    assert [line for line in log_lines if "of two chat templates, that of the tokenizer counts" in line]


@pytest.mark.parametrize("kind", ["PreTrainedTokenizerFast", "GPT2Tokenizer", "TokenizersBackend"])
def test_special_tokens_as_transformers_5_lists_them(tmp_path, kind):
    folder = save_tokenizer(tmp_path)
    edit(folder / "tokenizer_config.json", extra_special_tokens=["<|endoftext|>"], tokenizer_class=kind)
    found = read_tokenizer(folder)
    assert found("the lazy dog").input_ids == read_tokenizer(save_tokenizer(tmp_path / "4"))("the lazy dog").input_ids
    assert "<|endoftext|>" in found.all_special_tokens


@pytest.mark.parametrize(("model_type", "is_corrected"), [("mistral", True), ("llama", False)])
def test_mistrals_tokenizers_split_texts_as_mistral_does(tmp_path, model_type, is_corrected):
    """Llama 3 takes digits by threes, and does not begin a word at a capital letter."""
    folder = save_tokenizer(tmp_path)
    tokenizer = read_tokenizer(folder)
    tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.Sequence(
        [pre_tokenizers.Split(Regex(LLAMA_3_WORDS), "isolated"), pre_tokenizers.ByteLevel(False, use_regex=False)]
    )
    tokenizer.save_pretrained(folder)
    edit(folder / "config.json", model_type=model_type)
    words = read_tokenizer(folder).backend_tokenizer.pre_tokenizer.pre_tokenize_str("helloWorld 123")
    expected = ["hello", "World", "\u0120", "1", "2", "3"] if is_corrected else ["helloWorld", "\u0120", "123"]
    assert [word for word, _ in words] == expected


def test_a_tekken_json_alone_is_a_tokenizer(tmp_path):
    """The ids are those of mistral-common 1.13.1 for the same file."""
    tokenizer = read_tokenizer(save_tekken(tmp_path, version="v11"))
    assert len(tokenizer) == 287 and tokenizer.eos_token_id == 2
    assert tokenizer("helloWorld 123").input_ids == [1, 278, 281, 42, 59, 60, 61]
    assert tokenizer("aaaaaaa the hello").input_ids == [1, 285, 284, 107, 42, 271, 286]
    assert tokenizer("there\n\nand").input_ids == [1, 266, 269, 111, 20, 20, 273]
    assert tokenizer("beyond").input_ids == [1, 108, 111, 131, 275, 110]
    assert tokenizer.decode(tokenizer("\u0439 \u20ac", add_special_tokens=False).input_ids) == "\u0439 \u20ac"


@pytest.mark.parametrize(
    ("version", "expected"),
    [
        ("v3", "<s>[INST]Hi[/INST]Hello</s>[INST]Be short.\n\nWhy?[/INST]"),
        ("v7", "<s>[SYSTEM_PROMPT]Be short.[/SYSTEM_PROMPT][INST]Hi[/INST]Hello</s>[INST]Why?[/INST]"),
    ],
)
def test_it_brings_the_chat_template_of_its_version(tmp_path, version, expected):
    """As mistral-common encodes this chat, with real files."""
    texts = [("system", "Be short."), ("user", "Hi"), ("assistant", "Hello"), ("user", "Why?")]
    chat = [{"role": role, "content": text} for role, text in texts]
    tokenizer = read_tokenizer(save_tekken(tmp_path, version))
    assert tokenizer.apply_chat_template(chat, tokenize=False) == expected
    with pytest.raises(TemplateError, match="no template for tools"):
        tokenizer.apply_chat_template(chat, tools=[{"type": "function"}], tokenize=False)


@pytest.mark.parametrize("file", ["chat_template.jinja", "tokenizer_config.json", "chat_template.json"])
def test_the_folder_s_own_template_comes_before_that(tmp_path, log_lines, file):
    template = "[{{ messages[0].content }}]"
    content = template if file.endswith(".jinja") else json.dumps({"chat_template": template})
    (save_tekken(tmp_path, "v11") / file).write_text(content)
    (tmp_path / "SYSTEM_PROMPT.txt").write_text("Be short.")
    assert read_tokenizer(tmp_path).apply_chat_template(CHAT, tokenize=False) == "[Hi]"
    (line,) = log_lines
    assert line.endswith("SYSTEM_PROMPT.txt only if you give it as model.data.system_prompt")


# Weights


def test_a_config_can_be_read_before_the_weights_are_there(copied):
    expected = open_source(copied).config.settings()
    (copied / "model.safetensors").unlink()
    assert source_config(copied).settings() == expected


@pytest.mark.parametrize(
    ("beside", "dtype", "config"),
    [
        (["weight_scale", "input_scale"], torch.float8_e4m3fn, {}),  # ModelOpt
        (["qweight", "qzeros", "scales"], None, {}),  # AWQ
        (["SCB"], torch.int8, {}),  # bitsandbytes
        ([], torch.float8_e4m3fn, {}),  # cast
        (["weight_scale"], torch.float8_e4m3fn, {"compression_config": {"quant_method": "compressed-tensors"}}),
        (["scales", "biases"], torch.uint8, {"quantization": {"bits": 4}}),  # MLX
    ],
)
def test_quantized_weights_are_called_so(copied, beside, dtype, config):
    tensors = load_file(copied / "model.safetensors")
    for name in [name for name in tensors if name.endswith("_proj.weight")]:
        weight = tensors.pop(name)
        tensors |= {name.replace("weight", other): torch.ones(1) for other in beside}
        if dtype is not None:
            tensors[name] = weight.to(dtype)
    save_file(tensors, copied / "model.safetensors")
    edit(copied / "config.json", **config)
    with pytest.raises(ValueError, match=r"the weights are quantized, .* give the unquantized model"):
        open_source(copied)


def test_a_clone_without_its_large_files_is_told_the_command(copied, tmp_path):
    pointer = "version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 5\n"
    (copied / "model.safetensors").write_text(pointer)
    with pytest.raises(ValueError, match=r"model\.safetensors is a Git LFS pointer, .* git -C .*/hf lfs pull$"):
        open_source(copied)
    (tmp_path / "model.nemo").write_text(pointer)
    with pytest.raises(ConfigError, match=r"model\.nemo is a Git LFS pointer"):
        check_archive(tmp_path / "model.nemo")


@pytest.mark.parametrize(
    ("names", "given", "message"),
    [
        (["context/model.yaml", "weights/common.pt"], "", r"NeMo 2\. .*llm\.export_ckpt\(Path\('\S+/x'\), 'hf'"),
        (
            ["context/model.yaml", "weights/common.pt"],
            "weights",
            r"a part of a checkpoint of NeMo 2\. .*Path\('\S+/x'\)",
        ),
        (
            ["iter_0000000/mp_rank_00/model.pt", "iter_0000010/common.pt"],
            "",
            r"Megatron-LM\. .*ckpt\('\S+/iter_0000010'",
        ),
        (["iter_0000000/mp_rank_00/model.pt"], "iter_0000000", r"Megatron-LM\. .*ckpt\('\S+/iter_0000000'"),
        (["params.json", "consolidated.00.pth"], "", r"makers' own format"),
        (["model-Q8.gguf"], "", r"did you mean \S+/x/model-Q8\.gguf\?"),
        (["README.md"], "", r"no config\.json in it"),
    ],
)
def test_a_folder_of_another_kind_is_recognised(tmp_path, names, given, message):
    for name in names:
        (tmp_path / "x" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "x" / name).write_text("")
    with pytest.raises(ValueError, match=message) as error:
        open_source(tmp_path / "x" / given)
    assert "\n" not in str(error.value)
