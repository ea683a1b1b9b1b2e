"""`--kl-penalty` in whole runs: the logged log-ratios against transformers, also after a restart in another layout."""

import json
import sys
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from nemo_aligner.distributed.workers.process import environment_outside_the_job
from tests.support.files import read, write
from tests.support.launch import run_forked

pytestmark = pytest.mark.slow

MCORE = "model.optim.name=mcore_distributed_optim"
CASES = {
    "full, resumed with PP": ([], ["--devices", "2", "model.pipeline_model_parallel_size=2"]),
    "LoRA, resumed with DP": (["--lora-rank", "4", MCORE], ["--devices", "2"]),
}


@pytest.mark.parametrize("case", CASES)
def test_a_resumed_run_ranks_by_the_kl_from_its_starting_model(tiny_hf, tmp_path, monkeypatch, case):
    flags, later = CASES[case]
    monkeypatch.chdir(tmp_path)
    write("p.jsonl", [{"text": f"the quick {number}"} for number in range(20)])
    Path("mine.py").write_text(
        "def ids(response_tokens):\n    return [{'score': x[0] % 3, 'ids': str(x)} for x in response_tokens]\n"
    )
    command = [
        Path(sys.executable).with_name("megatron-rs"), "train", tiny_hf, *flags, "--prompts", "p.jsonl", "--reward",
        "mine.py:ids", "--weight", "-1", "--kl-penalty", "0.5", "--train-on-truncated", "--max-length", "6",
        "--end", "w", "--batch-size", "4", "-n", "4", "--lr", "1e-3", "--run", "run", "trainer.rs.report=False",
    ]  # fmt: skip
    # Lightning leaves its ranks in the environment of earlier tests, where they would pass for those of a launcher.
    environment = {name: value for name, value in environment_outside_the_job().items() if name != "NODE_RANK"}
    for more in (["1", "--output", "first"], ["2", *later]):
        words = [sys.executable, *command, "--max-steps", *more]
        done = run_forked(words, environment)
        assert done.returncode == 0, done.stdout + done.stderr

    lines = [line for file in Path("run/rollouts").glob("train_rank*") for line in read(file) if line["step"] == 1]
    tokenizer = AutoTokenizer.from_pretrained(tiny_hf)
    assert (
        tokenizer.convert_tokens_to_ids("w")
        in json.loads(Path("first/generation_config.json").read_text())["eos_token_id"]
    )
    models = [AutoModelForCausalLM.from_pretrained(each) for each in ("first", tiny_hf)]
    for line in lines:
        prompt, response = tokenizer(line["prompt"]).input_ids, json.loads(line["details"]["ids/ids"])
        logits = (model(torch.tensor([prompt + response])).logits[0, len(prompt) - 1 : -1] for model in models)
        now, then = (each.log_softmax(-1)[range(len(response)), response].sum().item() for each in logits)
        assert line["log_ratio"] == pytest.approx(now - then, abs=1e-3)
        assert line["reward"] == -(response[0] % 3)
    assert len(lines) == 16 and max(abs(line["log_ratio"]) for line in lines) > 0.1
    for chosen in (line for line in lines if line["trained_on"]):
        rivals = [x for x in lines if x["prompt_index"] == chosen["prompt_index"] and x["num_tokens"] > 1]
        assert chosen is max(rivals, key=lambda line: line["reward"] - 0.5 * line["log_ratio"])
