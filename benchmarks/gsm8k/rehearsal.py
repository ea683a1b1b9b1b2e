"""Stand-ins for the model and for GSM8K, with which a CPU gets through the benchmarks in minutes."""

import json
from pathlib import Path

from benchmarks.gsm8k.task import NUM_VALIDATION
from nemo_aligner.testing import save_tiny_model

_TEMPLATE = (
    "{% for message in messages %}{{ message.role }}: {{ message.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)


def write_inputs(folder: Path) -> tuple[Path, Path, Path]:
    """A random model, and files of training and test problems."""
    model = save_tiny_model(folder / "model", num_hidden_layers=1, head_dim=16, max_position_embeddings=1024)
    (model / "chat_template.jinja").write_text(_TEMPLATE)
    train, test = folder / "train.jsonl", folder / "test.jsonl"
    for path, numbers in ((train, range(10, NUM_VALIDATION + 200)), (test, range(10))):
        problems = ({"question": f"What is {each} modulo 10?", "answer": f"#### {each % 10}"} for each in numbers)
        path.write_text("".join(f"{json.dumps(problem)}\n" for problem in problems))
    return model, train, test
