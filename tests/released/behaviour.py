"""Records how a version reads prompts, tokenizes text and answers HTTP requests.

    python -m tests.released.behaviour > tests/released/VERSION/behaviour.json

`test_behaviour.py` repeats the recorded inputs with later versions.
"""

import http.client
import json
import sys
import tempfile
from pathlib import Path

import numpy as np

from nemo_aligner.convert.hub import local_model
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.prompt_tokens import prompt_ids
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from tests.released.table import write
from tests.support.hurtable_server import HurtableServer

USER, ASSISTANT = {"role": "user", "content": "6 * 7?"}, {"role": "assistant", "content": "42"}
PROMPTS = [
    {"text": "6 * 7 =", "answer": "42", "level": 1},
    {"messages": "6 * 7?", "answer": 42},
    {"messages": [{"role": "system", "content": "Be brief."}, USER]},
    {"messages": [USER, ASSISTANT], "text": "rendered"},
    {"messages": [USER], "system": "Be brief."},
    {"messages": [USER], "chat_template_kwargs": {"enable_thinking": False}},
    {"conversations": [{"from": "human", "value": "6 * 7?"}, {"from": "gpt", "value": "42"}]},
    {"prompt": [USER], "reward_model": {"ground_truth": "42"}},
    {"prompt": "6 * 7 =", "completion": " 42"},
    {"chosen": [USER, ASSISTANT], "rejected": [USER, {"role": "assistant", "content": "41"}]},
    {"question": "6 * 7?", "answer": "Multiply.\n#### 42"},
    {"problem": "6 * 7?", "solution": "\\boxed{42}"},
    {"instruction": "Multiply.", "input": "6 and 7", "output": "42"},
    {"question": "How old is it?", "context": "The oak is 42 years old.", "answer": "42"},
    {"question": "6 * 7?", "choices": ["forty", "forty-two"], "answer": 1},
]
MODEL = "/v2/models/reward_model"
ROUTES = [
    *(f"GET /v2{path}" for path in ("", "/health/live", "/health/ready")),
    *(f"GET {MODEL}{version}{path}" for version in ("", "/versions/1") for path in ("", "/ready", "/config")),
    *(f"POST {MODEL}{version}/infer" for version in ("", "/versions/1")),
]
TOKENIZERS = ["HuggingFaceTB/SmolLM2-135M-Instruct", "openai-community/gpt2"]
TEXT = " It's  $1,234.50 , isn't it ?\n\n\t  12 cafe\u0301s 東京 🙂<|im_end|> <|endoftext|>x"


def read_prompt(line, folder):
    file = Path(tempfile.mkdtemp(dir=folder), "prompts.jsonl")
    file.write_text(line + "\n")
    return dict(PromptFile(str(file), RecordForm())[0])


def request(route, port):
    """Status and body of the response, without the server's version."""
    method, path = route.split()
    tensors = {"tokens": [[1, 2, 3]], "sequence_lengths": [[2]]}
    inputs = [
        {"name": name, "datatype": "INT64", "shape": np.shape(data), "data": data} for name, data in tensors.items()
    ]
    connection = http.client.HTTPConnection("127.0.0.1", port)
    connection.request(method, path, json.dumps({"inputs": inputs}) if method == "POST" else None)
    response = connection.getresponse()
    body = json.load(response)
    connection.close()
    body.pop("version", None)
    return {"status": response.status, **body}


def tokenize(name):
    tokenizer = load_tokenizer(local_model(name, needs_weights=False))
    ids = prompt_ids(TEXT, tokenizer)
    return {"ids": ids, "text": tokenizer.ids_to_text(ids), "eos": tokenizer.eos_id, "size": tokenizer.vocab_size}


if __name__ == "__main__":
    from nemo.utils import logging

    logging.setLevel(logging.ERROR)  # NeMo logs to stdout
    with tempfile.TemporaryDirectory() as folder, HurtableServer(Path(folder, "log")) as server:
        recorded = {
            "prompts": {line: read_prompt(line, folder) for line in map(json.dumps, PROMPTS)},
            "routes": {route: request(route, server.port) for route in ROUTES},
            "tokenizers": {name: tokenize(name) for name in TOKENIZERS},
        }
    write(recorded, sys.stdout)
