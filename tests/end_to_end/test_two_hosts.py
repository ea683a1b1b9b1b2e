"""Jobs on two hosts, which are two processes with working directories of their own. This needs no root."""

import sys
from pathlib import Path

import pytest

from tests.support.files import read, write
from tests.support.launch import ForkedScript, environment
from tests.support.ports import free_port
from tests.support.tiers import exhaustive

pytestmark = pytest.mark.slow

IMPATIENT = """
from nemo_aligner.distributed.launch import hosts, meeting
hosts.VISIBLE_S, meeting.CONNECT_S = 1, 5
from nemo_aligner.commands.main import app
app()
"""
SAMPLE = "--prompts prompts.jsonl --reward reward.py:length --max-length 6 -n 2"
TRAIN = f"{SAMPLE} --train-on-truncated --batch-size 4 --max-steps 1"


@pytest.fixture
def on_two_hosts(tmp_path, tiny_nemo):
    """Runs a command as two tasks of `srun --ntasks=2`, in the folders 0 and 1. Returns exit codes and outputs."""
    for folder in (tmp_path / "0", tmp_path / "1"):
        folder.mkdir()
        write(folder / "prompts.jsonl", [{"text": f"the quick fox {number}"} for number in range(40)])
        (folder / "reward.py").write_text(
            "from scale import SCALE\ndef length(responses):\n    return [SCALE] * len(responses)\n"
        )
        (folder / "scale.py").write_text("SCALE = 1.0\n")

    def run(command, flags, **of_second):
        step = {"SLURM_JOB_NAME": "job", "SLURM_NNODES": "2", "SLURM_NTASKS": "2", "SLURM_STEP_ID": "0"}
        step |= {"SLURM_LOCALID": "0", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
        arguments, tasks = [sys.executable, "-c", IMPATIENT, command, tiny_nemo, *flags.split()], []
        for rank, own in (("0", {}), ("1", of_second)):
            task = step | {"SLURM_PROCID": rank, "SLURM_NODEID": rank} | own
            tasks.append(ForkedScript(arguments, tmp_path / rank, environment(), ranks=[task]))
        outputs = ["".join(task.communicate(120)) for task in tasks]
        return [task.returncode for task in tasks], outputs

    return run


def test_replicas_without_a_shared_folder_end_with_a_model_and_the_whole_validation(on_two_hosts, tmp_path):
    (tmp_path / "1/scale.py").write_text("SCALE = 0.0\n")
    codes, (said, _) = on_two_hosts("train", f"{TRAIN} --run run")
    assert codes == [2, 2] and "differ in the file scale.py (for reward.py:length):" in said, said
    (tmp_path / "1/scale.py").write_text((tmp_path / "0/scale.py").read_text())
    codes, (said, _) = on_two_hosts("train", f"{TRAIN} --run run")
    assert codes == [0, 0] and (tmp_path / "0/run/checkpoints/run.nemo").exists(), said
    assert said.count("is not shared with") == 2
    assert "\n8 validation prompts" in said
    rewards = [line["reward"] for line in read(tmp_path / "0/run/rollouts/val_rank0.jsonl") if line["step"] == 0]
    assert rewards == [1] * 8
    codes, outputs = on_two_hosts("train", f"{TRAIN} --run run --max-steps 2")
    assert codes == [2, 2] and "they do not have the checkpoint to resume from" in outputs[0], outputs


@pytest.mark.parametrize(
    ("command", "flags"),
    [
        ("train", f"{TRAIN} --run run --tensor-parallel 2"),
        ("generate", f"{SAMPLE} --output run.jsonl"),
        *exhaustive([("train", f"{TRAIN} --run run model.pipeline_model_parallel_size=2"), ("evaluate", SAMPLE)]),
    ],
)
def test_a_job_that_would_lose_results_stops(on_two_hosts, tmp_path, command, flags):
    codes, outputs = on_two_hosts(command, flags)
    assert codes == [2, 2] and all("(node 0) is not shared with" in each for each in outputs), outputs
    assert not list((tmp_path / "0").glob("run*/[!.]*"))


def test_only_real_differences_are_named(on_two_hosts, tmp_path):
    write(tmp_path / "1/prompts.jsonl", [{"text": f"the quick dog {number}"} for number in range(40)])
    codes, (said, _) = on_two_hosts("generate", f"{SAMPLE} --output {tmp_path}/out.jsonl")
    assert codes == [2, 2] and "the hosts differ in the file prompts.jsonl:" in said, said
    assert not (tmp_path / "out.jsonl").exists() and "not shared" not in said


def test_a_host_that_refuses_the_command_ends_the_other(on_two_hosts, tmp_path):
    (tmp_path / "1/prompts.jsonl").unlink()
    codes, outputs = on_two_hosts("train", f"{TRAIN} --run {tmp_path}/run")
    assert codes == [1, 2] and "another process of this job has ended" in outputs[0] and "prompts.jsonl" in outputs[1]


def test_hosts_that_cannot_connect_all_end(on_two_hosts, tmp_path):
    codes, outputs = on_two_hosts("train", f"{TRAIN} --run {tmp_path}/run", GLOO_SOCKET_IFNAME="missing0")
    assert codes == [1, 1] and all("set GLOO_SOCKET_IFNAME" in each and "Traceback" not in each for each in outputs)


def test_the_manual_has_the_scripts_that_are_tested():
    repository = Path(__file__).parents[2]
    guide = (repository / "docs/guides/slurm.md").read_text(encoding="utf-8")
    reference = (repository / "docs/reference/cluster.md").read_text(encoding="utf-8")
    scripts = {path.name: path.read_text() for path in (repository / "examples/cluster").iterdir()}
    assert scripts.pop("requeue.sbatch") in guide
    assert [name for name in scripts if f"`{name}`" not in reference] == []
