"""Tiny models under the names that the manual uses. A command prefers a folder of that name to the Hugging Face hub."""

import json
from pathlib import Path

import torch
import transformers

from nemo_aligner.testing.tiny_models import SIZES, convert_on_cpu
from tests.support.families import MODELS
from tests.support.files import read
from tests.support.launch import REPOSITORY
from tests.support.tiny import save_tiny_llama

CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def save_stand_ins(folder: Path) -> Path:
    _save_chat_model(folder / CHAT_MODEL)
    (folder / "models").mkdir()
    convert_on_cpu(folder / CHAT_MODEL, folder / "models/SmolLM2-135M-Instruct.nemo")
    save_tiny_llama(folder / "distilbert/distilgpt2", **MODELS["gpt2"])
    save_tiny_llama(
        folder / "distilbert/distilbert-base-uncased-finetuned-sst-2-english", hidden_dim=64,
        model_class=transformers.DistilBertForSequenceClassification, config_class=transformers.DistilBertConfig,
        id2label={0: "NEGATIVE", 1: "POSITIVE"},
    )  # fmt: skip
    return folder


def _save_chat_model(folder: Path) -> None:
    """It has SmolLM2's tokenizer and template, and knows a few answers, as some pages train on correct responses."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(CHAT_MODEL)
    sizes = {**SIZES, "vocab_size": len(tokenizer), "hidden_size": 32, "num_hidden_layers": 1}
    sizes |= {"max_position_embeddings": 8192, "initializer_range": 0.02, "bos_token_id": 1, "eos_token_id": 2}
    torch.manual_seed(0)
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes))
    _teach(model, [_example(tokenizer, *lesson) for lesson in _lessons()])
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def _lessons() -> list[tuple[list[dict], str]]:
    orders = read(REPOSITORY / "examples/orders/train.jsonl")[:2]
    sums = [([{"role": "user", "content": f"What is {n} + 5?"}], str(n + 5)) for n in range(2)]
    return [(row["messages"], json.dumps(row["order"])) for row in orders] + sums


def _example(tokenizer, messages: list[dict], answer: str) -> tuple[torch.Tensor, int]:
    """The tokens of a conversation, and how many of them are the answer's."""
    prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
    target = [*tokenizer(answer).input_ids, tokenizer.eos_token_id]
    return torch.tensor([prompt + target]), len(target)


def _teach(model, examples: list[tuple[torch.Tensor, int]]) -> None:
    optimizer = torch.optim.Adam(model.parameters(), lr=2e-2, betas=(0.9, 0.9))
    for _ in range(300):
        loss = sum(
            torch.nn.functional.cross_entropy(
                model(tokens[:, :-1], logits_to_keep=count).logits[0], tokens[0, -count:], reduction="sum"
            )
            for tokens, count in examples
        )
        if loss < 0.2:  # a sample is then right four times out of five, or more often
            return
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    raise AssertionError(f"the stand-in has not learned its answers: the loss is {loss:.2f}")
