"""The commands of the manual's pages, as they stand there and at a tiny size."""

import re
from pathlib import Path

BLOCK = re.compile(r"(?:<!-- (?P<mark>[^>]*) -->\n)?```(?P<language>bash|python)\n(?P<code>.*?)```\n", re.DOTALL)
# Without --slow-docs, a page's commands keep their flags, but take one small step on the first lines of each example.
# They also run in forks and with tiny models, except for the quickstart.
TINY_LINES = 6
TINY = {
    r"(--max-steps |max_steps=|--epochs )\d+": r"\g<1>1",
    r"--reward label": r"\g<0> model.rs.sft_steps=2 --max-steps 1",
    r"--batch-size \d+": "--batch-size 2",
    r"--config-name sums": r"\g<0> model.rs.num_rollout_samples=4 model.global_batch_size=4"
    " model.rs.rollout_micro_batch_size=4 model.rs.num_val_samples=2 model.rs.val_rollout_micro_batch_size=2",
    # A random model solves no prompt.
    r"megatron-rs train (?!-)\S+": r"\g<0> trainer.rs.max_idle_steps=null",
    r"(?s)nemo_aligner\.train\(.*?max_steps=1": r'\g<0>, settings={"trainer.rs.max_idle_steps": None}',
    r"SmolLM2-360M": "SmolLM2-135M",
    r"make_prompts.py.* (\w+)\n": rf"\g<0>sed -i '{TINY_LINES + 1},$d' \g<1>/*.jsonl\n",
}


def script_of(page: Path) -> str:
    """All that a reader of the page would type; Python that follows on Python goes into the same session."""
    text, end = page.read_text(encoding="utf-8"), "END OF PYTHON\n"
    script = "".join(script_of(page.with_name(name)) for name in re.findall(r"<!-- after: (\S+) -->", text))
    for block in BLOCK.finditer(text):
        if (block["mark"] or "").startswith("not run:"):
            continue
        code = block["code"]
        if block["language"] == "bash":
            script += code
        elif script.endswith(end):
            script = script.removesuffix(end) + code + end
        else:
            script += f"python - <<'{end.strip()}'\n{code}{end}"
    return script


def tiny(commands: str) -> str:
    for pattern, replacement in TINY.items():
        commands = re.sub(pattern, replacement, commands)
    return commands


def shorten_examples(clone: Path) -> None:
    for dataset in [*clone.glob("examples/**/*.jsonl"), *clone.glob("examples/**/*.csv")]:
        dataset.write_bytes(b"".join(dataset.read_bytes().splitlines(keepends=True)[:TINY_LINES]))
