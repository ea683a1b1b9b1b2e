"""Reward models score as their authors' recipes do with transformers, by name and behind a server, or are refused.

The recipes follow the model cards; the models are tiny, and the templates have only the features that matter.
"""

import json
import math

import numpy as np
import peft
import pytest
import torch
import transformers
from huggingface_hub import hf_hub_download
from safetensors.torch import load_file, save_file
from tokenizers import processors

from nemo_aligner.configuration.command_line import configuration
from nemo_aligner.convert.hf_to_nemo import convert
from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards import classifier_server
from nemo_aligner.rewards.graders.classifier import RewardModel
from nemo_aligner.rewards.reward_models.inputs import InputOptions, ModelInputs
from nemo_aligner.rewards.reward_models.server import RewardModelServer
from nemo_aligner.run import serving
from nemo_aligner.testing.tiny_models import END, convert_on_cpu, tiny_tokenizer
from tests.support import hub_server
from tests.support.rounding import TINY_FORWARD, assert_only_rounding
from tests.support.tiny import save_tiny_llama

pytestmark = pytest.mark.slow

TURNS = "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}"
NO_SYSTEM = "{% if messages[0].role == 'system' %}{{ raise_exception('no system role') }}{% endif %}"
SYSTEM, USER = {"role": "system", "content": "be kind"}, {"role": "user", "content": "the quick fox"}
ANSWERS = ["one", "a good answer is short and kind", "", "two three"]


def chats(before=(USER,)):
    return [[*before, {"role": "assistant", "content": answer}] for answer in ANSWERS]


def save_decoder(folder, template, pad="<pad>", model_class=transformers.LlamaForSequenceClassification, **config):
    """Its tokenizer begins a text with <s>."""
    tokenizer = tiny_tokenizer()
    tokenizer.add_special_tokens({"bos_token": "<s>", "pad_token": pad})
    tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing(
        single="<s> $A", special_tokens=[("<s>", tokenizer.bos_token_id)]
    )
    tokenizer.chat_template = template
    save_tiny_llama(
        folder, model_class=model_class, **{"num_labels": 1, "pad_token_id": tokenizer.pad_token_id, **config}
    )
    tokenizer.save_pretrained(folder)
    return folder


def save_encoder(folder, family="bert", **config):
    words = [
        "[CLS]",
        "[PAD]",
        "[SEP]",
        "[UNK]",
        "[MASK]",
        *dict.fromkeys(f"{USER['content']} {' '.join(ANSWERS)}".split()),
    ]
    transformers.BertTokenizer(vocab={word: number for number, word in enumerate(words)}).save_pretrained(folder)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.AutoConfig.for_model(
        family, vocab_size=len(words), num_labels=1, pad_token_id=1, initializer_range=0.3, **sizes, **config
    )
    torch.manual_seed(0)
    transformers.AutoModelForSequenceClassification.from_config(config).save_pretrained(folder)
    return folder


def edit(file, **values):
    file.write_text(json.dumps({**json.loads(file.read_text()), **values}))


@torch.no_grad()
def by_transformers(folder, recipe, model=None, before=(USER,)):
    model = model or transformers.AutoModelForSequenceClassification.from_pretrained(folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    inputs = ({name: torch.tensor([x]) for name, x in recipe(tokenizer, chat).items()} for chat in chats(before))
    return [model.eval()(**each).logits.item() for each in inputs]


def by_name(folder, before=(USER,), **options):
    model = RewardModel.of({"model": str(folder), **options})
    return model([before[-1]["content"]] * len(ANSWERS), ANSWERS, [{"messages": list(before)}] * len(ANSWERS))


def request(before=(USER,)):
    texts = ({"prompt": "", "response": "", "answer": chat[-1]["content"], "chat": chat} for chat in chats(before))
    return {"texts": np.array([[json.dumps(each).encode()] for each in texts], dtype=np.object_)}


@pytest.fixture
def served(monkeypatch, tmp_path):
    """The Megatron server of a folder, without its HTTP endpoint."""

    def start(folder, **options):
        servers = []
        monkeypatch.setattr(RewardModelServer, "run_server", lambda self: servers.append(self))
        monkeypatch.setattr(serving, "check_port_is_free", lambda *address: None)
        convert_on_cpu(folder, tmp_path / "model.nemo")
        cfg = configuration("inference_rm", ["trainer.devices=1", "trainer.accelerator=cpu", "trainer.precision=32"])
        cfg.rm_model_file = str(tmp_path / "model.nemo")
        serving.serve_model(cfg, InputOptions(**options))
        return servers[0]

    return start


def tokenized_chat(tokenizer, chat):
    return dict(tokenizer.apply_chat_template(chat, return_dict=True))


def without_template_bos(tokenizer, chat):
    return dict(tokenizer(tokenizer.apply_chat_template(chat, tokenize=False).replace(tokenizer.bos_token, "")))


# The chat template, the pad token, the authors' recipe, and our options.
DECODERS = {
    "Skywork: the template has BOS": ("{{ bos_token }}" + TURNS, "<pad>", tokenized_chat, {}),
    "RLHFlow: the tokenizer adds BOS": (TURNS, "<pad>", without_template_bos, {}),
    "Tulu: no BOS": (TURNS, "<pad>", tokenized_chat, {"add_bos": False}),
    "the pad token is EOS": ("{{ bos_token }}" + TURNS, END, tokenized_chat, {}),
    "no template": (None, "<pad>", lambda tokenizer, chat: tokenizer("\n\n".join(x["content"] for x in chat)), {}),
    "the response alone": (
        TURNS,
        "<pad>",
        lambda tokenizer, chat: tokenizer(chat[1]["content"]),
        {"reads": "response"},
    ),
}


@pytest.mark.parametrize(("template", "pad", "recipe", "options"), DECODERS.values(), ids=DECODERS)
def test_decoders_by_name(tmp_path, template, pad, recipe, options):
    folder = save_decoder(tmp_path / "rm", template, pad)
    assert_only_rounding(by_name(folder, **options), by_transformers(folder, recipe), TINY_FORWARD)


@pytest.mark.parametrize(("template", "pad", "recipe", "options"), DECODERS.values(), ids=DECODERS)
def test_decoders_behind_a_server(served, tmp_path, template, pad, recipe, options):
    folder = save_decoder(tmp_path / "rm", template, pad)
    rewards = served(folder, **options).infer(**request())["rewards"]
    assert_only_rounding(rewards[:, 0], by_transformers(folder, recipe), TINY_FORWARD)


def test_a_server_leaves_only_the_long_text_unscored(served, tmp_path):
    folder = save_decoder(tmp_path / "rm", TURNS)
    lengths = [
        len(without_template_bos(transformers.AutoTokenizer.from_pretrained(folder), x)["input_ids"]) for x in chats()
    ]
    edit(folder / "tokenizer_config.json", model_max_length=max(lengths) - 1)
    answer = served(folder).infer(**request())
    assert np.isnan(answer["rewards"][:, 0]).tolist() == [False, True, False, False]
    assert json.loads(answer["notes"][1, 0])["unjudged"] == str(by_name(folder)[1])


ENCODERS = {
    "OpenAssistant: a pair": ("deberta-v2", None, lambda question, answer: ([question], [answer])),
    "a pair with segments": ("bert", None, lambda question, answer: ([question], [answer])),
    "one text": ("roberta", "joined", lambda question, answer: ([f"{question}\n\n{answer}"],)),
    "the response alone": ("bert", "response", lambda question, answer: ([answer],)),
}


@pytest.mark.parametrize(("family", "reads", "texts"), ENCODERS.values(), ids=ENCODERS)
def test_encoders_by_name_and_behind_a_server(tmp_path, family, reads, texts):
    def recipe(tokenizer, chat):
        return {name: rows[0] for name, rows in tokenizer(*texts(*(each["content"] for each in chat))).items()}

    folder = save_encoder(tmp_path, family)
    expected = by_transformers(folder, recipe)
    assert_only_rounding(by_name(folder, reads=reads), expected, TINY_FORWARD)
    (answer,) = classifier_server._score(RewardModel(str(folder), reads=reads), [classifier_server._read(request())])
    assert_only_rounding(answer["rewards"][:, 0], expected, TINY_FORWARD)


def test_an_encoder_decoder_scores_a_response_that_spells_its_eos_token(tmp_path):
    tokenizer = tiny_tokenizer()
    tokenizer.add_special_tokens({"pad_token": "<pad>"})
    tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing(f"$A {END}", special_tokens=[(END, 0)])
    tokenizer.save_pretrained(tmp_path)
    config = transformers.T5Config(
        vocab_size=384, d_model=16, d_ff=16, d_kv=8, num_layers=1, num_heads=2, num_labels=1, eos_token_id=0,
        pad_token_id=tokenizer.pad_token_id, decoder_start_token_id=0,
    )  # fmt: skip
    transformers.T5ForSequenceClassification(config).save_pretrained(tmp_path)
    model, answers = RewardModel(str(tmp_path)), ["one", f"two {END} three", "four five"]
    alone = [model(["fox "], [answer], [{}])[0] for answer in answers]
    assert_only_rounding(model(["fox "] * 3, answers, [{}] * 3), alone, TINY_FORWARD)
    with pytest.raises(ValueError, match="add_bos=false applies only to a chat template"):
        RewardModel(str(tmp_path), add_bos=False)


def test_roberta_has_two_positions_fewer_than_its_table(tmp_path):
    file = save_encoder(tmp_path, "roberta", max_position_embeddings=16) / "model.safetensors"
    weights = {name: x.clone() for name, x in load_file(file).items()}
    save_file(
        {**weights, "roberta.pooler.dense.bias": torch.ones(32)}, file, {"format": "pt"}
    )  # as published ones have
    model = RewardModel(str(tmp_path), truncate=True)
    assert math.isfinite(model(["one " * 40], ["two"], [{}])[0])


def test_a_system_message_goes_before_the_question_if_the_template_refuses_it(tmp_path):
    folder = save_decoder(tmp_path, NO_SYSTEM + TURNS)
    expected = by_transformers(folder, without_template_bos, before=[{**USER, "content": "be kind\n\nthe quick fox"}])
    assert_only_rounding(by_name(folder, (SYSTEM, USER)), expected, TINY_FORWARD)


def test_truncation_takes_the_oldest_text_first_and_keeps_the_template():
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = TURNS
    inputs = ModelInputs(tokenizer, 48, InputOptions(truncate=True))

    def text(*contents):
        chat = [{"role": ("user", "assistant")[n % 2], "content": each} for n, each in enumerate(contents)]
        ids = inputs.encode(chat, "", "")["input_ids"]
        assert 44 <= len(ids) <= 48
        return tokenizer.decode(ids)

    long_prompt = text(*["one two"] * 40, "dog " * 90 + "why?", "fox")
    assert long_prompt.startswith("user: ") and long_prompt.endswith(f"dog why?{END}assistant: fox{END}")
    long_answer = text("why?", "fox " + "dog " * 90)
    assert long_answer.startswith(f"user: {END}assistant: fox dog") and long_answer.endswith(END)


def test_truncation_does_not_bring_in_the_templates_own_system_prompt():
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = "{% if messages[0].role != 'system' %}" + "default " * 9 + "{% endif %}" + TURNS
    chat = chats((SYSTEM, USER))[1]
    length = len(tokenized_chat(tokenizer, chat)["input_ids"])
    for excess in range(1, 6):
        ids = ModelInputs(tokenizer, length - excess, InputOptions(truncate=True)).encode(chat, "", "")["input_ids"]
        assert tokenizer.decode(ids).startswith("system: ") and tokenizer.decode(ids).endswith(ANSWERS[1] + END)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda x: x.update({"score.0.weight": x.pop("score.weight")}), "no fitting weights for score.weight"),
        (lambda x: x.update({"score.weight": torch.ones(3, 64)}), "no fitting weights for score.weight"),
        (lambda x: x.update({"score.bias": torch.ones(1)}), "does not use, such as score.bias"),
        (lambda x: x.update({"gate.weight": torch.ones(1)}), "does not use, such as gate.weight"),
        (lambda x: x.update({"pooler.dense.weight": torch.ones(1)}), "does not use, such as pooler"),
        (lambda x: x.update({"lm_head.weight": torch.ones(384, 64)}), None),
    ],
)
def test_other_weights_than_those_of_the_plain_classifier_are_refused(tmp_path, change, message):
    file = save_decoder(tmp_path, TURNS) / "model.safetensors"
    change(weights := load_file(file))
    save_file({name: x.clone() for name, x in weights.items()}, tmp_path / "new", {"format": "pt"})
    (tmp_path / "new").replace(file)
    if message is None:
        assert all(map(math.isfinite, by_name(tmp_path)))
        return
    with pytest.raises(ConfigError, match=message):
        by_name(tmp_path)


def test_own_code_is_refused_on_both_routes_unless_it_is_a_copy_of_transformers(tmp_path):
    config = save_decoder(tmp_path / "rm", TURNS) / "config.json"
    edit(config, auto_map={"AutoModelForSequenceClassification": "modeling_llama.LlamaForSequenceClassification"})
    assert all(map(math.isfinite, by_name(config.parent)))
    edit(config, auto_map={"AutoModelForSequenceClassification": "pooled.LlamaForSequenceClassification"})
    renamed = save_decoder(tmp_path / "renamed", TURNS)
    edit(renamed / "config.json", architectures=["MeanPoolForSequenceClassification"])
    with pytest.raises(ConfigError, match="its own code"):
        by_name(renamed)
    for load in (by_name, lambda folder: convert(folder, tmp_path / "rm.nemo")):
        with pytest.raises(ValueError, match="its own code"):
            load(config.parent)


def save_adapter(folder, **lora):
    """On a language model, so the head exists only in the adapter. Returns the model as it was trained."""
    base = save_decoder(folder / "base", TURNS, END, transformers.LlamaForCausalLM, pad_token_id=None, num_labels=2)
    model = transformers.AutoModelForSequenceClassification.from_pretrained(base, num_labels=1, pad_token_id=0)
    model = peft.get_peft_model(model, peft.LoraConfig(init_lora_weights=False, target_modules=["v_proj"], **lora))
    model.save_pretrained(folder / "adapter")
    return model


def test_outputs_that_are_named_by_numbers(tmp_path):
    folder = str(save_decoder(tmp_path, TURNS, num_labels=3, id2label={0: "1", 1: "2", 2: "3"}))
    assert [RewardModel(folder, label)._output for label in ("1", 1, 3)] == [0, 1, 2]
    assert "a number is an index" in RewardModel(folder, 1).in_words
    with pytest.raises(ValueError, match='label: "3"'):
        RewardModel(folder, 4)


@pytest.mark.parametrize("pad_of_base", [None, 5])
def test_an_adapter_scores_as_it_was_trained(tmp_path, pad_of_base):
    trained = save_adapter(tmp_path, task_type="SEQ_CLS")
    edit(tmp_path / "base/config.json", pad_token_id=pad_of_base)
    expected = by_transformers(tmp_path / "base", without_template_bos, trained)
    assert_only_rounding(by_name(tmp_path / "adapter"), expected, TINY_FORWARD)


def test_an_adapter_takes_the_tokenizer_of_its_base_revision(tmp_path, monkeypatch):
    def files(folder):
        return {file.name: file.read_bytes() for file in folder.iterdir()}

    trained = save_adapter(tmp_path, task_type="SEQ_CLS")
    expected = by_transformers(tmp_path / "base", without_template_bos, trained)
    later = save_decoder(tmp_path / "later", "a new template " + TURNS, END, transformers.LlamaForCausalLM)
    edit(tmp_path / "adapter/adapter_config.json", base_model_name_or_path="org/base", revision="v1")
    branches = {"main": files(later), "v1": files(tmp_path / "base")}
    with hub_server.serving({"org/base": branches}, tmp_path / "cache", monkeypatch):
        assert_only_rounding(by_name(tmp_path / "adapter"), expected, TINY_FORWARD)
        with pytest.raises(ConfigError, match="at revision v2"):
            by_name(tmp_path / "adapter", base_model="org/base@v2")


def test_offline_an_adapter_is_refused_if_only_main_is_cached(tmp_path, monkeypatch):
    save_adapter(tmp_path, task_type="SEQ_CLS")
    edit(tmp_path / "adapter/adapter_config.json", base_model_name_or_path="org/base", revision="v1")
    files = {file.name: file.read_bytes() for file in (tmp_path / "base").iterdir()}
    with hub_server.serving({"org/base": {"main": files, "v1": files}}, tmp_path / "cache", monkeypatch):
        for name in files:
            hf_hub_download("org/base", name)
        with hub_server.offline(monkeypatch), pytest.raises(ConfigError, match="org/base at revision v1, cannot be"):
            by_name(tmp_path / "adapter")


@pytest.mark.parametrize(("task", "message"), [(None, "without a head"), ("FEATURE_EXTRACTION", "SEQ_CLS")])
def test_an_adapter_without_a_head_is_refused(tmp_path, task, message):
    save_adapter(tmp_path, task_type=task)
    with pytest.raises(ConfigError, match=message):
        by_name(tmp_path / "adapter", label=0)


def test_a_batch_that_runs_out_of_memory_is_scored_in_halves(tmp_path):
    def fits_two(module, args, kwargs):
        if len(kwargs["input_ids"]) > 2:
            raise torch.OutOfMemoryError

    model = RewardModel(str(save_encoder(tmp_path, "roberta")))
    texts = [(None, "one", "two " * count) for count in (3, 1, 5, 2, 4)]
    expected = model.rewards_of(texts)
    model._model.register_forward_pre_hook(fits_two, with_kwargs=True)
    model._reserve_memory()
    assert model.rewards_of(texts) == pytest.approx(expected, abs=1e-5) and len(set(expected)) == 5


def test_a_decoder_builds_no_kv_cache(tmp_path):
    model = RewardModel(str(save_decoder(tmp_path, TURNS)))._model
    assert model(torch.tensor([[5, 6]])).past_key_values is None
