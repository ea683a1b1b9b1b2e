"""Time to read SFT rows and to render their tokens, as a run does it once per epoch, in one or more checkouts.

    git worktree add ../before 7082314
    python -m benchmarks.sft_rows ../before . --rows 100000

Each measurement is a new process, and the checkouts take turns.
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

# By name: `model.data.data_impl`, and the assistant turns of a row
KINDS = {
    "--rollouts, one turn": ("rollouts", 1),
    "--sft-epochs": ("jsonl", 1),
    "--rollouts, three turns": ("rollouts", 3),
}
_TEXT = "A train leaves at nine and covers 120 km in 3 hours , so its speed is 40 . How far is it ? Then we add 17"


def write_rows(path: Path, num_rows: int, num_turns: int) -> None:
    """Questions of 50 words with answers of 100, about the size of GSM8K's."""
    rng, words = random.Random(0), _TEXT.split()
    with open(path, "w") as file:
        for _ in range(num_rows):
            turns = [("user", 50), ("assistant", 100)] * num_turns
            messages = [{"role": role, "content": " ".join(rng.choices(words, k=size))} for role, size in turns]
            print(json.dumps({"messages": messages}), file=file)


def measure(model: str, path: str, data_impl: str, assistant_turns: str) -> None:
    """Print the seconds for reading and for rendering, with the `nemo_aligner` that `PYTHONPATH` names."""
    from omegaconf import OmegaConf

    from nemo_aligner.algorithms.own_answers import given_responses
    from nemo_aligner.data.nlp.builders import build_dataset_generic
    from nemo_aligner.data.nlp.datasets import RLHFDataset
    from nemo_aligner.generation.need import Need
    from nemo_aligner.loading.pretrained_config import config_and_tokenizer
    from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
    from nemo_aligner.rollout import Prompt

    data = {"data_impl": data_impl, "seq_length": 4096, "assistant_turns": assistant_turns}
    cfg, tokenizer = (
        OmegaConf.create({"data": data, "rs": {"sft_steps": 1}}),
        load_tokenizer(config_and_tokenizer(model)),
    )
    start = time.perf_counter()
    dataset = build_dataset_generic(RLHFDataset, cfg, [path], data_impl, -1, 4096, 0, tokenizer, "train")
    read, source = time.perf_counter(), given_responses(cfg, dataset, tokenizer)
    for row in range(len(dataset)):
        prompt = Prompt(dataset[row]["text"], row, dataset.record(row))
        source.begin_rollouts([[prompt]], {prompt: Need(1, 1)}).step()
    print(f"read {read - start:6.1f} s, rendered {time.perf_counter() - read:6.1f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkouts", nargs="+", type=Path)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="for its tokenizer and template")
    parser.add_argument("--rows", type=int, default=100_000)
    parser.add_argument("--repeats", type=int, default=1)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        for name, (data_impl, num_turns) in KINDS.items():
            path = Path(folder, "rows.jsonl")
            write_rows(path, args.rows, num_turns)
            arguments = args.model, str(path), data_impl, "all" if num_turns > 1 else "last"
            code = f"import runpy; runpy.run_path({__file__!r})['measure'](*{arguments!r})"
            for checkout in args.checkouts * args.repeats:
                environment = {**os.environ, "PYTHONPATH": str(checkout.resolve())}
                done = subprocess.run(
                    [sys.executable, "-c", code],
                    cwd=folder,
                    env=environment,
                    capture_output=True,
                    text=True,
                    check=True,
                )
                print(f"{name:25}{checkout!s:20}{done.stdout.splitlines()[-1]}", flush=True)


if __name__ == "__main__":
    main()
