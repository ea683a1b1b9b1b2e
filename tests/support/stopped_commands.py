"""Runs `megatron-rs` in a fork that stops before its n-th change to a file, with a stand-in for the training loop."""

import errno
import io
import json
import os
import shutil
import signal
import sys
import tarfile
import traceback
from pathlib import Path
from types import SimpleNamespace

import torch
from omegaconf import OmegaConf

from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint, read_run_state
from nemo_aligner.commands import generation, scoring, train  # noqa: F401  imported once, not in each fork
from nemo_aligner.commands.main import app
from nemo_aligner.configuration.run_settings import tracked_settings
from nemo_aligner.rewards.sources import RewardSource
from nemo_aligner.run import training
from nemo_aligner.run.storage import claim
from tests.support.loaded_rewards import load_reward_function

NEED_ROOM = ("open", "os.mkdir")
CHANGES = (*NEED_ROOM, "os.rename", "os.remove", "os.rmdir", "os.link")
RECIPE = ("model.optim.lr", "model.rs.reward.kwargs.unit")  # what the stand-in's weights depend on


class Command:
    """A started command. `control` is a folder for its output, outside the working directory."""

    def __init__(self, words, control, stop_at=None):
        control.mkdir()
        self.words, self._control, self.code = words, control, None
        self._pid = os.fork()
        if self._pid == 0:
            self._main(stop_at)
        self._wait()

    @property
    def was_accepted(self):
        return (self._control / "accepted").exists()

    @property
    def output(self):
        return f"{' '.join(self.words)}\n{(self._control / 'output').read_text()}"

    def finish(self, how=None):
        """Continue a stopped command; `how` may be "kill" or "full disk"."""
        if self.code is None:
            if how == "full disk":
                (self._control / "full").touch()
            os.kill(self._pid, signal.SIGKILL if how == "kill" else signal.SIGCONT)
            self._wait()
        return self.code

    def _wait(self):
        _, status = os.waitpid(self._pid, os.WUNTRACED)
        self.code = None if os.WIFSTOPPED(status) else os.waitstatus_to_exitcode(status)

    def _main(self, stop_at):
        code = 99
        try:
            sys.stdout = sys.stderr = open(self._control / "output", "w", buffering=1)  # noqa: SIM115
            self._replace_slow_parts()
            self._watch_files(stop_at)
            app(self.words)
        except SystemExit as end:
            code = end.code
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)

    def _replace_slow_parts(self):
        accept = claim.Claim.accept

        def accept_and_tell(owner):
            accept(owner)
            (self._control / "accepted").touch()

        claim.Claim.accept = accept_and_tell
        training._train, train._write_output = _train, _write_output
        train.mention_precision = lambda export, trained, rounding: None  # the stand-in has no real config.json
        train.has_same_weights = lambda export, trained: False
        training.create_trainer = lambda cfg, key: SimpleNamespace(tracked_settings={})
        training.join_started_processes = training.check_room = lambda argument: None
        training.check_chat_template = lambda model, records, form: None
        if self.words[0] == "train":
            RewardSource.start = _without_process

    def _watch_files(self, stop_at):
        state, root, pid = SimpleNamespace(count=0, is_full=False), os.getcwd(), os.getpid()

        def watch(event, arguments):
            if event not in CHANGES or isinstance(arguments[0], int) or os.getpid() != pid:
                return
            if event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR):
                return
            is_in_a_tree = event in ("os.remove", "os.rmdir") and arguments[1] not in (None, -1)
            if is_in_a_tree or not os.path.abspath(os.fsdecode(arguments[0])).startswith(root):
                return
            state.count += 1
            if state.count == stop_at:
                os.kill(pid, signal.SIGSTOP)
                state.is_full = (self._control / "full").exists()
            if state.is_full and event in NEED_ROOM and not os.path.exists(arguments[0]):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        sys.addaudithook(watch)


def newest_state(run):
    checkpoint = newest_complete_checkpoint(Path(run, "checkpoints"), settles=False)
    return {} if checkpoint is None else read_run_state(checkpoint)


def weights_of(archive):
    """The recipe of each step that the archive's model was trained with."""
    with tarfile.open(archive) as found:
        return json.load(found.extractfile("model_weights.ckpt"))


def _train(config, for_nemo, trainer, user_code, supervisor, hosts, disk):
    """Saves a checkpoint after each step. Its weights are the list of the recipes of its steps."""
    cfg = config.values
    run = Path(cfg.exp_manager.explicit_log_dir)
    folder, first_step = run / "checkpoints", newest_state(run).get("step", 0)
    of_trainer = {"trainer.precision": cfg.trainer.precision, "trainer.rs.gradient_clip_val": 1.0}
    settings = {**of_trainer, **tracked_settings(cfg.model, None, 16), **trainer.tracked_settings}
    weights = json.loads((folder / f"step={first_step}-last/metadata.json").read_text()) if first_step else []
    for step in range(first_step + 1, cfg.trainer.rs.max_steps + 1):
        weights.append([OmegaConf.select(cfg, key) for key in RECIPE])
        counters = {"step": step, "consumed_samples": 2 * step, "epoch": 0, "rs_optimization_step": step}
        common = io.BytesIO()
        torch.save({"rs_trainer": counters, "rs_settings": settings, "rs_version": "", "optimizer_states": []}, common)
        (partial := folder / ".partial/new").mkdir(parents=True, exist_ok=True)
        (partial / "common.pt").write_bytes(common.getvalue())
        (partial / "metadata.json").write_text(json.dumps(weights))
        partial.rename(folder / f"step={step}-last")
        supervisor.saved(step)
    model = {"num_layers": 1, "hidden_size": 1, "num_attention_heads": 1, "tokenizer": {"library": "huggingface"}}
    members = {"model_config.yaml": OmegaConf.to_yaml({**model, "rs": {"run_step": len(weights)}})}
    with tarfile.open(folder / ".archive", "w") as archive:
        for name, text in {**members, "model_weights.ckpt": json.dumps(weights)}.items():
            member = tarfile.TarInfo(name)
            member.size = len(text)
            archive.addfile(member, io.BytesIO(text.encode()))
    (folder / ".archive").replace(folder / f"{run.name}.nemo")
    supervisor.finished()
    return True


def _write_output(run, settings, base, precision, folder):
    if folder.suffix == ".nemo":
        shutil.copyfile(run.archive, folder)
        return
    folder.mkdir()
    for name in ("config.json", "shard-1", "shard-2"):
        (folder / name).write_text(json.dumps(weights_of(run.archive)))


def _without_process(source, adopted=None):
    function = load_reward_function(source.target, source.kwargs)
    idle = {"load": lambda: None, "close": lambda: None}
    return SimpleNamespace(
        signature=function.signature,
        tag=None,
        has_answered=True,
        **idle,
    )
