"""Whole jobs from Python: their results, their errors, the stop button of a real kernel, and a killed caller."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

import nemo_aligner
from nemo_aligner.errors import ConfigError
from tests.support.commands import in_a_process
from tests.support.launch import environment, run_forked
from tests.support.mock_endpoint import error, reply, server  # noqa: F401
from tests.support.tiers import exhaustive_except

ROWS = [{"text": f"fox {number}", "answer": number} for number in range(20)]
REWARD = "def length(responses):\n    return [len(each) % 3 / 2 for each in responses]\n"
FLAGS = {"max_length": 4, "batch_size": 2, "n": 2, "lr": 1e-3, "train_on_truncated": True}


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def call(model, **keywords) -> str:
    keywords = {"prompts": ROWS, "output": "trained", **FLAGS, **keywords}
    return f"import nemo_aligner\n{REWARD}run = nemo_aligner.train({str(model)!r}, reward=length, **{keywords!r})\n"


def weights_of_command(model, *flags) -> bytes:
    Path("prompts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    Path("mine.py").write_text(REWARD)
    data = "--prompts prompts.jsonl --reward mine.py:length --run runs/command --output of_command --lr 1e-3"
    in_a_process("train", model, *f"{data} --max-length 4 --batch-size 2 -n 2 --train-on-truncated".split(), *flags)
    return Path("of_command/model.safetensors").read_bytes()


def test_a_mistake_names_the_keyword():
    with pytest.raises(ConfigError, match="Invalid value for 'max_length'"):
        nemo_aligner.train("model", prompts=ROWS, reward="math", max_length=0)


@pytest.mark.slow
def test_scoring_rows_and_the_traceback_of_a_reward():
    def inverse(responses):
        return [1 / int(each) for each in responses]

    inverse.reward_sees = "answer"  # other modules of this package mention reasoning tags
    rows = [{"prompt": "a", "response": "004"}, {"prompt": "b", "response": "2"}]
    table = nemo_aligner.score(rows, reward=inverse).table
    assert table[["response", "reward"]].values.tolist() == [["004", 0.25], ["2", 0.5]]
    with pytest.raises(ConfigError, match="raised ZeroDivisionError") as raised:
        nemo_aligner.score([{"prompt": "a", "response": "0"}], reward=inverse)
    assert "return [1 / int(each) for each in responses]" in str(raised.value.__cause__)
    assert list(Path().iterdir()) == []


@pytest.mark.slow
def test_the_stop_button_saves_and_the_same_cell_ends_with_the_commands_weights(tiny_hf):
    from jupyter_client.manager import start_new_kernel  # `make test` collects this file without installing Jupyter

    manager, client = start_new_kernel(cwd=str(Path.cwd()))
    shown = []

    def watch(message):
        shown.append(message["content"].get("text", "") + message["content"].get("data", {}).get("text/html", ""))
        if re.search(r"step +2/", shown[-1]) and len(re.findall(r"step +2/", "".join(shown))) == 1:
            manager.interrupt_kernel()

    def execute(code):
        return client.execute_interactive(code, output_hook=watch, timeout=400)["content"]

    try:
        assert execute(cell := call(tiny_hf, max_steps=20))["ename"] == "KeyboardInterrupt", "".join(shown)
        assert list(Path("runs/rs/checkpoints").glob("*-last")) and not Path("trained").exists()
        assert execute(cell)["status"] == "ok" and len(re.findall(r"(?m)^step +1/", "".join(shown))) == 1
        check = "assert 0 <= run.scores.loc['reward', 'after'] <= 1 and run.metrics.index.max() == 20\nrun"
        assert execute(check)["status"] == "ok" and "<table" in "".join(shown[-3:])
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)
    assert Path("trained/model.safetensors").read_bytes() == weights_of_command(tiny_hf, "--max-steps", "20")


@pytest.mark.slow
def test_a_finished_run_accepts_a_moved_function_and_rejects_a_changed_one(tiny_hf):
    def printed_by(program):
        Path("script.py").write_text(program)
        done = run_forked([sys.executable, "script.py"], environment())
        return done.stdout + done.stderr

    first = printed_by(program := call(tiny_hf, max_steps=1))
    assert "nemo_aligner.convert_model(" in first and not re.search(r" --\w|megatron-rs ", first), first
    again = printed_by("# moved\n" + program.replace("(responses):\n", '(responses):\n    """Score."""\n'))
    assert "nothing is left to train" in again and "has changed" not in again, again
    changed = printed_by(program.replace("% 3", "% 4").replace("'trained'", "'other'"))
    assert "ConfigError: the code of length has changed" in changed and not Path("other").exists(), changed


@pytest.mark.slow
def test_a_rewards_own_process_and_output_do_not_affect_the_call(monkeypatch, capsys):
    class WithServer:
        reward_sees = "answer"

        def __init__(self):
            print("error: pass --lora")
            Path("server").write_text(str(subprocess.Popen(["sleep", "300"], start_new_session=True).pid))

        def __call__(self, responses):
            return [float(os.environ["RANKER_WEIGHT"])] * len(responses)

    monkeypatch.setenv("RANKER_WEIGHT", "3")
    assert nemo_aligner.score([{"prompt": "a", "response": "b"}], reward=WithServer).table.reward.tolist() == [3]
    psutil.Process(int(Path("server").read_text())).kill()  # it has outlived the call
    assert "error: pass --lora" in capsys.readouterr().out


@pytest.mark.exhaustive
def test_two_processes_give_the_commands_weights(tiny_hf):
    subprocess.run([sys.executable, "-c", call(tiny_hf, max_steps=2, devices=2)], check=True)
    expected = weights_of_command(tiny_hf, "--max-steps", "2", "--devices", "2")
    assert Path("trained/model.safetensors").read_bytes() == expected


@pytest.mark.slow
def test_a_killed_caller_leaves_no_job(tiny_hf):
    caller = psutil.Popen([sys.executable, "-c", call(tiny_hf, max_steps=1000)], stdout=subprocess.DEVNULL)
    while len(job := caller.children(recursive=True)) < 2:  # the command and its reward's worker
        assert caller.poll() is None
        time.sleep(0.1)
    caller.send_signal(signal.SIGKILL)
    caller.wait()
    for process in psutil.wait_procs(job, timeout=20)[1]:
        with contextlib.suppress(psutil.NoSuchProcess):
            assert process.status() == psutil.STATUS_ZOMBIE


def test_the_package_runs_as_the_command():
    Path("typer.py").write_text("raise RuntimeError('the working directory hides a library')")
    printed = subprocess.check_output([sys.executable, "-m", "nemo_aligner", "--version"], text=True)
    assert printed == f"megatron-rs {nemo_aligner.__version__}\n"


OWN_LOSS = """
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel

class ByReward(MegatronGPTRSModel):
    def token_losses(self, logprobs, columns):
        return -SCALE * columns["rewards"] * logprobs, {"reward_of_token": columns["rewards"]}
"""


@pytest.mark.slow
@pytest.mark.parametrize("devices", exhaustive_except([1, 2], 2))
def test_a_model_class_from_the_script(tiny_nemo, devices):
    def train(scale, model_class="ByReward", start=run_forked):
        script = call(tiny_nemo, max_steps=2, devices=devices, run="run")
        script = script.replace("reward=length,", f"reward=length, model_class={model_class},")
        Path("script.py").write_text(
            f"SCALE = {scale}\n{OWN_LOSS}{script}run.metrics.ffill().iloc[-1].to_json('metrics.json')\n"
        )
        return start([sys.executable, "script.py"], env=environment(), capture_output=True, text=True)

    done = train(scale=0, start=subprocess.run)
    assert done.returncode == 0, done.stdout + done.stderr
    metrics = json.loads(Path("metrics.json").read_text())
    assert metrics["train_optim/loss"] == metrics["train_optim/grad_norm"] == 0 and metrics["train_optim/nll"] > 1
    assert 0 < metrics["train_optim/reward_of_token"] <= 1 and abs(metrics["train_optim/decoding_gap"]) < 1e-4
    assert "the model class has changed" in train(scale=1).stderr
    assert "holds a run with the model class ByReward, not MegatronGPTRSModel" in train(0, None).stderr


OWN_PARAMETER = """
import torch
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel

class Balance(MegatronGPTRSModel):
    def __init__(self, cfg, trainer):
        super().__init__(cfg, trainer)
        self.log_z = torch.nn.Parameter(torch.zeros(()))

    def token_losses(self, logprobs, columns):
        return (self.log_z + logprobs) ** 2, {"log_z": self.log_z}
"""
NAN_GRADIENT = """
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel

class Kinked(MegatronGPTRSModel):
    def token_losses(self, logprobs, columns):
        return (logprobs - logprobs.detach()).sqrt() - logprobs
"""


def train_with_class(model, source, name, ending="", **keywords):
    script = call(model, **keywords).replace("reward=length,", f"reward=length, model_class={name},")
    Path("script.py").write_text(source + script + ending)
    return run_forked([sys.executable, "script.py"], environment())


@pytest.mark.slow
def test_a_run_trains_saves_and_resumes_a_parameter_of_a_subclass(tiny_nemo):
    def final_value(run, max_steps):
        ending = "print(nemo_aligner.load_policy(run.archive, model_class=Balance).log_z.item())\n"
        keywords = {"run": run, "output": None, "max_steps": max_steps}
        done = train_with_class(tiny_nemo, OWN_PARAMETER, "Balance", ending, **keywords)
        assert done.returncode == 0, done.stdout + done.stderr
        return float(done.stdout.split()[-1])

    assert 0 < final_value("resumed", 2) < final_value("resumed", 4) == final_value("whole", 4)


@pytest.mark.slow
def test_a_run_whose_gradients_are_nan_fails_without_an_export(tiny_nemo):
    done = train_with_class(tiny_nemo, NAN_GRADIENT, "Kinked", max_steps=8, run="run")
    assert done.returncode == 1 and "the gradient was NaN or infinite in 5 steps in a row" in done.stderr
    assert not Path("trained").exists()
