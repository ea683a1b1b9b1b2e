"""Runs the snippets of model cards on folders, with the transformers that is first on the path; prints JSON.

python export_reader.py FOLDER...    An adapter's folder is loaded with PEFT. Imports nothing of this library.
"""

import json
import sys
from pathlib import Path

import torch
import transformers
from transformers import AutoModelForCausalLM, AutoTokenizer, pipeline

TEXTS = ["The quick brown fox", "In  2024,\n\n 17 caf\u00e9s sold  350 \U0001f642"]
CHAT = [{"role": "user", "content": "What is the capital of France?"}]
GREEDY = {"max_new_tokens": 8, "do_sample": False}


def load(folder):
    adapter = Path(folder, "adapter_config.json")
    if not adapter.exists():
        return AutoTokenizer.from_pretrained(folder), AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    from peft import PeftModel

    tokenizer, base = load(json.loads(adapter.read_text())["base_model_name_or_path"])
    return tokenizer, PeftModel.from_pretrained(base, folder).merge_and_unload()


def read(folder):
    tokenizer, model = load(folder)
    inputs = tokenizer(TEXTS[0], return_tensors="pt")
    found = {"keys": sorted(inputs), "ids": tokenizer(TEXTS).input_ids}
    found["text"] = tokenizer.decode(model.generate(**inputs, **GREEDY)[0])
    if tokenizer.chat_template:
        inputs = tokenizer.apply_chat_template(CHAT, add_generation_prompt=True, return_dict=True, return_tensors="pt")
        found["chat"] = model.generate(**inputs, **GREEDY)[0].tolist()
        (answer,) = pipeline("text-generation", model=model, tokenizer=tokenizer)(CHAT, **GREEDY)
        found["pipeline"] = answer["generated_text"][-1]["content"]
    return found


if __name__ == "__main__":
    print(json.dumps([transformers.__version__, *map(read, sys.argv[1:])]))
