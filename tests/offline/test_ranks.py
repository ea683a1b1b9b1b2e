"""A local model on several CPU ranks gives the responses of one process."""

import sys
from pathlib import Path

import pytest

from tests.support.files import read, write
from tests.support.launch import ForkedScript, environment, group_environment
from tests.support.ports import free_port
from tests.support.tiers import exhaustive

pytestmark = pytest.mark.slow


def on_ranks(launcher: str, *arguments) -> str:
    port = free_port()
    variables = {
        "lightning": lambda rank: {},
        "torchrun": lambda rank: {
            "RANK": rank, "WORLD_SIZE": 2, "LOCAL_WORLD_SIZE": 2, "GROUP_RANK": 0, "TORCHELASTIC_RUN_ID": 1,
        },
        "srun": lambda rank: {
            "SLURM_NTASKS": 2, "SLURM_NNODES": 2, "SLURM_PROCID": rank, "SLURM_NODEID": rank, "SLURM_LOCALID": 0,
            "SLURM_JOB_NAME": "job", "SLURM_NTASKS_PER_NODE": 1, "SLURM_STEP_ID": 0, "LOCAL_RANK": 0,
        },
    }[launcher]  # fmt: skip
    ranks = [{**group_environment(rank, port), **{k: str(v) for k, v in variables(rank).items()}} for rank in range(2)]
    command = [sys.executable, Path(sys.executable).with_name("megatron-rs"), *" ".join(map(str, arguments)).split()]
    process = ForkedScript(command, Path.cwd(), environment(), ranks=ranks)
    printed = "".join(process.communicate())
    assert process.returncode == 0, printed
    return printed


@pytest.mark.parametrize(
    ("launcher", "flags"),
    [
        ("torchrun", "--pipeline-parallel 2"),
        *exhaustive([("lightning", "--devices 2"), ("torchrun", "--tensor-parallel 2"), ("srun", "")]),
    ],
)
def test_two_ranks(cli, tiny_nemo, launcher, flags):
    write("texts.jsonl", [{"text": f"the quick fox {number}"} for number in range(5)])
    common = f"{tiny_nemo} --prompts texts.jsonl --reward mine.py:length --max-length 12 --end e"
    cli("generate", common, "--keep 2 -n 12 --output one.jsonl")
    said = on_ranks(launcher, "generate", common, "--keep 2 -n 12 --output two.jsonl", flags)
    assert read("one.jsonl") == read("two.jsonl") and read("one.rollouts.jsonl") == read("two.rollouts.jsonl")
    assert said.count("SFT example") == 1
    on_ranks(launcher, "evaluate", common, "one.rollouts.jsonl", flags)
    firsts = [line for line in read("one.rollouts.jsonl") if line["number"] == 0]
    assert read("runs/evaluation/tiny.jsonl") == firsts and not Path("runs/evaluation_2").exists()
