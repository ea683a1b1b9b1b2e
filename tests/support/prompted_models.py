"""A tiny model whose chat template shows every message and one variable."""

import shutil

from transformers import AutoTokenizer

TEMPLATE = (
    "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}<|endoftext|>{% endfor %}"
    "{% if add_generation_prompt %}a{{ tone }}:{% endif %}"
)
REWARD = "--reward", "mine.py:length"


def save_model(tiny_hf, folder):
    shutil.copytree(tiny_hf, folder / "model")
    (folder / "model/chat_template.jinja").write_text(TEMPLATE)
    (folder / "model/README.md").write_text("---\nlicense: mit\n---\nThe original's card.\n")


def rendered(folder, messages, **variables):
    render = AutoTokenizer.from_pretrained(folder).apply_chat_template
    return render(messages, tokenize=False, add_generation_prompt=True, **variables)
