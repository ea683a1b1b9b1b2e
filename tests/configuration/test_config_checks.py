"""Mistakes in a configuration are refused with one line that names them, before any model is loaded."""

import importlib.util
import os
import shlex
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from hydra import compose, initialize_config_dir
from hydra.core.hydra_config import HydraConfig
from omegaconf import OmegaConf

from nemo_aligner.algorithms.settings import LoopSettings, RSSettings
from nemo_aligner.common.log import log
from nemo_aligner.common.settings import OpenSection, sections
from nemo_aligner.configuration.command_line import check_command_line, configuration, with_defaults
from nemo_aligner.configuration.config_checks import check_machine, check_rs_config
from nemo_aligner.configuration.settings import (
    FunctionServerRun,
    MachineSettings,
    ModelServerRun,
    RunSettings,
    check_settings,
)
from nemo_aligner.configuration.typed_text import read_escapes, with_escapes_read
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.misspelt_keys import warn_of_misspelt_keys
from nemo_aligner.run.serving import serve_model
from tests.support.working_config import CONFIGS, config, refusal


def test_a_working_configuration_passes(files, monkeypatch):
    check_rs_config(config())
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: SimpleNamespace(origin="a file"))  # Apex, as it were
    streamed = ("model.optim.name=distributed_fused_adam", "trainer.precision=bf16", "model.megatron_amp_O2=True")
    check_rs_config(config(*streamed, "model.rs.training.stream_adam_states=True"))
    check_rs_config(config(*streamed, "model.rs.training.max_tokens_per_pack=8192"))


def test_a_buffer_of_parameters_sends_them_in_their_own_type(files, monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: SimpleNamespace(origin="a file"))  # Apex, as it were
    apex = ("model.optim.name=distributed_fused_adam", "+model.optim.param_sync_dtype=bf16")
    check_rs_config(config(*apex, "trainer.precision=bf16", "model.megatron_amp_O2=True"))
    in_float32 = ("trainer.precision=32", "model.megatron_amp_O2=False")
    check_rs_config(config(*apex, *in_float32, "model.optim.contiguous_param_buffer=False"))
    message = refusal(*apex, *in_float32)
    assert message == "model.optim.contiguous_param_buffer=True needs param_sync_dtype=torch.float32, not bf16"


@pytest.mark.parametrize(
    "key",
    ["trainer.rs.save_interval", "trainer.rs.max_steps", "model.rs.num_val_samples", "model.rs.sampling_params.top_k",
     "model.rs.sampling_params.temperature", "model.rs.sampling_params.end_strings", "model.data.seq_length",
     "model.rs.length_params.max_length", "model.optim.name", "model.optim.lr", "model.seed"],
)  # fmt: skip
@pytest.mark.parametrize("value", ["null", "-1.5", "true"])
def test_values_of_a_wrong_kind_are_refused_before_anything_is_computed(files, key, value):
    assert refusal(f"{key}={value}").startswith(f"{key}=")


def test_a_single_string_is_no_list_of_end_strings(files):
    """Otherwise each of its characters would end a response."""
    assert "must be a list" in refusal("model.rs.sampling_params.end_strings=stop")


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        (r'["\n\n", "\nQ:"]', ["\n\n", "\nQ:"]),
        (r"['\n\n', stop]", ["\n\n", "stop"]),
        (r'["\boxed", "\\boxed", "\\n"]', [r"\boxed", r"\boxed", r"\n"]),
    ],
)
def test_new_lines_in_end_strings_on_the_command_line(monkeypatch, typed, meant):
    key, lines = "model.rs.sampling_params.end_strings", []
    monkeypatch.setattr(log, "info", lines.append)
    with initialize_config_dir(str(CONFIGS), version_base=None):
        cfg = compose("gpt_rs_actor", overrides=[f"{key}={typed}"], return_hydra_config=True)
    monkeypatch.setattr(HydraConfig.instance(), "cfg", cfg)
    read_escapes(cfg, key)
    assert cfg.model.rs.sampling_params.end_strings == meant
    assert lines == [rf"{key}: on the command line, \n is a new line and \\ a backslash, which gives {meant}"]


def test_new_lines_that_are_typed_for_the_command():
    cfg = configuration("gpt_rs_actor", [r'model.rs.sampling_params.end_strings=["\n","\\boxed"]'])
    assert cfg.model.rs.sampling_params.end_strings == ["\n", r"\boxed"]
    assert configuration("inference_python_reward", [r'end_strings=["\n\n"]']).end_strings == ["\n\n"]
    assert [with_escapes_read(text) for text in (r"\n", "x")] == ["\n", "x"]


@pytest.mark.parametrize(
    "text",
    ["Be brief, please.", "Don't guess.", "Größe in m.", 'Say "hi"!', "[x] {y", 'a \\" b\\', "50 % (or so); = # so"],
)
def test_a_text_that_hydra_cannot_read_is_told_how_to_be_quoted(monkeypatch, capsys, text):
    key = "model.data.system_prompt"
    message = refused_key(monkeypatch, capsys, f"{key}={text}")
    assert message.startswith(f"error: {key}={text}: ") and message.count("\n") == 1
    (advised,) = shlex.split(message[message.index(f"'{key}") :])
    assert configuration("gpt_rs_actor", [advised]).model.data.system_prompt == text


def test_a_sentence_without_any_quotes(monkeypatch, capsys):
    message = refused_key(monkeypatch, capsys, "model.data.system_prompt=Be", "brief", "now", "model.seed=1")
    assert message.endswith("""quotes around a value that has spaces: 'model.data.system_prompt="Be brief now"'\n""")
    message = refused_key(monkeypatch, capsys, "model.data.columns={answer:", "sql}")
    assert message.endswith("has spaces: 'model.data.columns={answer: sql}'\n")


def test_names_of_the_users_own_need_no_plus():
    own = ["model.data.columns.messages=question", "model.rs.rewards.right.weight=1", "model.rs.reward.kwargs.a=2"]
    cfg = configuration("gpt_rs_actor", own)
    assert (cfg.model.data.columns.messages, cfg.model.rs.rewards.right.weight, cfg.model.rs.reward.kwargs.a) == (
        "question", 1, 2,
    )  # fmt: skip


@pytest.mark.parametrize(
    ("content", "found"),
    [
        (b"model: {seed: 1\ntrainer: 2", "mine.yaml, line 2: "),
        (b"model:\n\tseed: 1", "mine.yaml, line 2: found character '\\\\t' that cannot start any token"),
        (b"a: 1\na: 2", "mine.yaml, line 2: found duplicate key a"),
        ("a: Größe".encode("latin-1"), "mine.yaml is not UTF-8; save it as that"),
        (b"- a\n- b", "mine.yaml has no settings"),
        (b"", "mine.yaml has no settings"),
        (None, "mine.yaml; correct --config-name or its folder"),
    ],
)
def test_a_broken_file_of_settings(monkeypatch, capsys, tmp_path, content, found):
    if content is not None:
        (tmp_path / "mine.yaml").write_bytes(content)
    for option in ("--config-path", "--config-dir"):
        message = refused_key(monkeypatch, capsys, option, str(tmp_path), "--config-name", "mine")
        assert message.startswith("error: ") and found.replace("\\\\", "\\") in message and message.count("\n") == 1


def test_end_strings_of_a_file_are_what_they_say(monkeypatch):
    lines = []
    monkeypatch.setattr(log, "info", lines.append)
    with initialize_config_dir(str(CONFIGS), version_base=None):
        cfg = compose("gpt_rs_actor", overrides=[r"exp_manager.name=a\nb"], return_hydra_config=True)
    monkeypatch.setattr(HydraConfig.instance(), "cfg", cfg)
    texts = OmegaConf.create(r"""['\n', \boxed, "\n", "\\n"]""")
    cfg.model.rs.sampling_params.end_strings = texts
    read_escapes(cfg, "model.rs.sampling_params.end_strings")
    assert cfg.model.rs.sampling_params.end_strings == [r"\n", r"\boxed", "\n", r"\n"] and lines == []


def test_several_nodes_need_someone_who_starts_them(files, monkeypatch):
    monkeypatch.delenv("MASTER_ADDR", raising=False)
    nodes = ("trainer.num_nodes=2", "trainer.devices=1")
    assert "srun or torchrun" in refusal(*nodes)
    monkeypatch.setenv("MASTER_ADDR", "10.0.0.1")
    check_rs_config(config(*nodes))


def test_slurm_has_to_have_started_as_many_processes(files, monkeypatch):
    batch_script = {"SLURM_JOB_NAME": "train.sh", "SLURM_NTASKS": "1", "SLURM_PROCID": "0"}
    for name, value in batch_script.items():
        monkeypatch.setenv(name, value)
    check_rs_config(config("trainer.devices=1"))
    check_rs_config(config("trainer.devices=2"))  # Lightning starts the other one
    monkeypatch.setenv("MASTER_ADDR", "10.0.0.1")
    monkeypatch.delenv("NODE_RANK", raising=False)
    assert "srun or torchrun" in refusal("trainer.num_nodes=2", "trainer.devices=1")
    monkeypatch.setenv("SLURM_NTASKS", "2")
    monkeypatch.setenv("SLURM_STEP_ID", "0")
    check_rs_config(config("trainer.devices=2"))
    assert "2 tasks on each of 1 node; ask for --nodes=1 and --ntasks-per-node=1" in refusal("trainer.devices=1")
    monkeypatch.setenv("SLURM_JOB_NAME", "bash")
    check_machine(MachineSettings(devices=2, num_nodes=1, accelerator="cpu"))


def test_a_section_without_keys_is_refused(files):
    assert refusal("model.rs.length_params=null") == ("model.rs.length_params=None must be a section with keys")


@pytest.mark.parametrize(
    "section",
    ["exp_manager", "exp_manager.checkpoint_callback_params", "model.data", "model.optim", "model.optim.sched",
     "model.peft"],
)  # fmt: skip
def test_a_word_is_no_section(files, section):
    cfg = config()
    OmegaConf.set_struct(cfg, False)
    OmegaConf.update(cfg, section, "word")
    with pytest.raises(ConfigError, match=f"{section}='word' must be a section with keys"):
        check_rs_config(cfg)


@pytest.mark.parametrize(
    ("override", "words"),
    [
        ("+exp_manager.resum_if_exists=True", "exp_manager.resum_if_exists: Key 'resum_if_exists' not in"),
        ("exp_manager.resume_if_exists=word", "exp_manager.resume_if_exists: Value 'word' is not a valid bool"),
        (
            "exp_manager.resume_from_checkpoint=nowhere",
            "exp_manager.resume_from_checkpoint=nowhere is not a checkpoint",
        ),
        ("trainer.logger=null", "trainer.logger=None must be False"),
        ("trainer.enable_checkpointing=True", "trainer.enable_checkpointing=True must be False"),
        ("trainer.max_steps=null", "trainer.max_steps=None must be a whole number"),
        ("trainer.max_time=word", "trainer.max_time='word' must match .*days:hours:minutes:seconds"),
        ("model.mcore_gpt=False", "model.mcore_gpt=False must be True"),
        ("model.megatron_amp_O2=word", "model.megatron_amp_O2='word' must be true or false"),
        ("model.precision=word", "model.precision='word' must be 'bf16', "),
        ("+exp_manager.checkpoint_callback_params.save_weights_only=True", "save_weights_only=True must be False"),
        (
            "exp_manager.checkpoint_callback_params.filename='{step}/x'",
            "filename='{step}/x' must match",
        ),
        ("+exp_manager.ema.enable=True", "exp_manager.ema.enable=True must be False .an exponential"),
        ("exp_manager.resume_from_checkpoint=3", "resume_from_checkpoint=3 must be a string .path of a checkpoint"),
        ("+model.dist_ckpt_format=foo", "model.dist_ckpt_format='foo' must be 'zarr' or 'torch_dist'"),
        (
            "+model.position_embedding_type=foo",
            "position_embedding_type='foo' must be 'learned_absolute', ",
        ),
        ("model.data.data_prefix=3", "model.data.data_prefix=3 must be {train: "),
        ("+model.context_parallel_size=a", "model.context_parallel_size='a' must be 1"),
        ("+model.optim.eps=a", "model.optim.eps='a' must be a number"),
        ("+model.optim.sched.max_steps=a", "model.optim.sched.max_steps='a' must be a whole number"),
        ("trainer.max_epochs=abc", "trainer.max_epochs='abc' must be a whole number"),
        ("+trainer.fast_dev_run=True", "trainer.fast_dev_run=True must be False"),
        ("+trainer.strategy=ddp", "trainer.strategy='ddp' must be null .set by the library"),
        ("model.seed=4294967296", "model.seed=4294967296 must be less than 4294967296"),
        ("model.data.reset_attention_mask=word", "model.data.reset_attention_mask='word' must be true or false"),
        ("model.optim.sched=null", "model.optim.sched=None must be a section with keys"),
        ("model.optim.sched.name=null", "model.optim.sched.name=None must be one of CosineAnnealing"),
        ("model.optim.sched.warmup_steps=word", "model.optim.sched.warmup_steps='word' must be a whole number"),
        ("model.optim.sched.min_lr=1", "model.optim.sched.min_lr=1 must be less than model.optim.lr=9e-07"),
        ("model.optim.sched.constant_steps=5", "model.optim.sched.min_lr=9e-07 must be less than"),
        ("+model.optim.sched.warmup_step=3", "warmup_step is not a setting of CosineAnnealing, which has constant_"),
        ("+model.optim.weigth_decay=0.1", "model.optim.weigth_decay is not a setting of adamw, which has amsgrad"),
        ("model.optim.name=sgd", r"model.optim.betas is not a setting of sgd, .* remove it \(~model.optim.betas\)"),
    ],
)
def test_what_nemo_and_lightning_would_refuse_later_on_or_pass_over(files, override, words):
    with pytest.raises(ConfigError, match=words):
        check_rs_config(config(override))


TWO_REWARDS = (
    "model.rs.rewards={right: {weight: 1, target: reward.py:reward}, short: {weight: 1, target: reward.py:reward}}"
)


@pytest.mark.parametrize(
    ("overrides", "words"),
    [
        (["model.rs.accept.at_least=high"], "model.rs.accept.at_least='high' must be a number"),
        (["model.rs.accept.reward=right"], "accept.reward=right needs accept.at_least"),
        (["model.rs.accept={at_least: 1, reward: right}"], "accept.reward=right needs to be null"),
        ([TWO_REWARDS, "model.rs.accept.at_least=1"], "accept.at_least=1.0 needs accept.reward, one of right, short"),
        (["model.rs.environment.tools=[a.b]", "model.rs.sft_steps=1"], "environment needs sft_steps=0"),
        (
            ["model.rs.environment.target=a.B", "model.rs.generation.backend=nemo"],
            "environment needs generation.backend",
        ),
        ([TWO_REWARDS, "model.rs.accept={at_least: 1, reward: rihgt}"], "reward=rihgt needs to be one of right, short"),
        (
            ["model.rs.accept.at_least=1", "model.rs.loss_normalization=micro_batch"],
            "needs loss_normalization=global_batch",
        ),
        (
            ["model.rs.num_val_rollouts_per_prompt=4", "model.rs.val_sampling_params.use_greedy=True"],
            "needs val_sampling_params.use_greedy=False",
        ),
        (["model.rs.val_sampling_params=2"], "val_sampling_params=2 must be a section with keys"),
        (["model.rs.val_sampling_params.top_p=2"], "val_sampling_params.top_p=2 must be less than or equal to 1"),
    ],
)
def test_marks_and_validations_that_cannot_be(files, overrides, words):
    if TWO_REWARDS in overrides:
        overrides = ["model.rs.reward.target=null", *overrides]
    with pytest.raises(ConfigError, match=words):
        check_rs_config(config(*overrides))


def test_sections_with_defaults_may_be_null(files):
    sections_of_rs = ("accept", "generation", "training", "val_sampling_params")
    check_rs_config(config(*(f"model.rs.{section}=null" for section in sections_of_rs)))


def test_one_of_several_rewards_may_tell_right_from_wrong(files):
    check_rs_config(config("model.rs.reward.target=null", TWO_REWARDS, "model.rs.accept={at_least: 1, reward: right}"))


def test_optimizers_and_schedules_with_settings_of_their_own(files):
    check_rs_config(config("model.optim.name=sgd", "~model.optim.betas", "+model.optim.momentum=0.9"))
    check_rs_config(config("model.optim.name=mcore_distributed_optim", "+model.optim.grad_sync_dtype=fp32"))
    polynomial = ("model.optim.sched.name=PolynomialDecayAnnealing", "~model.optim.sched.constant_steps")
    check_rs_config(config(*polynomial, "+model.optim.sched.power=2.0", "model.optim.sched.min_lr=9e-7"))
    check_rs_config(config("~model.optim.sched", "model.optim.lr=0"))


def test_the_reward_model_s_server_looks_at_its_machine_first(files, monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    with initialize_config_dir(str(CONFIGS), version_base=None):
        cfg = compose("inference_rm", overrides=["rm_model_file=model.nemo", "trainer.devices=1"])
    with pytest.raises(ConfigError, match=r"trainer\.accelerator=gpu, but this machine has no GPU"):
        serve_model(cfg.copy())
    cfg.trainer.devices = "word"
    with pytest.raises(ConfigError, match=r"trainer\.devices='word' must be a whole number"):
        serve_model(cfg)


def test_torchrun_has_to_start_as_many_processes_as_there_are_devices(files, monkeypatch):
    for name, value in (("TORCHELASTIC_RUN_ID", "none"), ("LOCAL_WORLD_SIZE", "2")):
        monkeypatch.setenv(name, value)
    check_rs_config(config())
    assert refusal("trainer.devices=1") == (
        "trainer.devices=1 must be 2, as many processes as torchrun has started on this node (--nproc-per-node)"
    )


def test_the_time_limit_of_a_run(files):
    check_rs_config(config("exp_manager.max_time_per_run='00:03:45:00'"))
    assert "exp_manager.max_time_per_run='4h' must match" in refusal("exp_manager.max_time_per_run=4h")


# ---- the contents of every YAML file


@pytest.mark.parametrize(
    ("name", "run"),
    [("quickstart", RunSettings), ("sums", RunSettings), ("graders/json_schema", RunSettings),
     ("inference_rm", ModelServerRun), ("inference_python_reward", FunctionServerRun)],
)  # fmt: skip
def test_the_other_yaml_files_have_known_keys_alone(name, run):
    with initialize_config_dir(str(CONFIGS), version_base=None):
        cfg = compose(name)
    for path, kind in sections(run):
        if kind in (LoopSettings, RSSettings) or not issubclass(kind, OpenSection):
            assert set(OmegaConf.select(cfg, path)) <= set(kind.__pydantic_fields__), path


@pytest.mark.parametrize(
    "name", sorted(str(path.relative_to(CONFIGS).with_suffix("")) for path in CONFIGS.glob("**/*.yaml"))
)
def test_every_yaml_file_loads_and_resolves(name):
    with initialize_config_dir(str(CONFIGS), version_base=None):
        cfg = compose(name)
    OmegaConf.resolve(cfg)
    assert not OmegaConf.missing_keys(cfg)


# ---- mistakes


@pytest.mark.parametrize(
    "section, key, nearest",
    [
        ("trainer.rs", "max_step", "max_steps"),
        ("model.rs", "top_n_rollout", "top_n_rollouts"),
        ("model.rs.sampling_params", "temprature", "temperature"),
        ("model.rs.length_params", "max_len", "max_length"),
        ("model.rs.reward", "targets", "target"),
        ("model.rs.generation", "back_end", "backend"),
        ("model.rs.training", "pack", "packing"),
    ],
)
def test_unknown_keys_are_named_with_the_nearest_known_one(files, section, key, nearest):
    message = refusal(f"++{section}.{key}=1")
    assert message == f"{section}.{key} is not a known key; did you mean {section}.{nearest}?"


SCRIPTS = {
    "train_gpt_rs_actor": ("modle.optim.lr=1", "model.optim.lr"),
    "serve_python_reward": ("reward.targte=x", "reward.target"),
    "serve_reward_model": ("inference.prot=1", "inference.port"),
}


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.slow
def test_the_scripts_refuse_an_unknown_key_before_they_import_anything_large(script, tmp_path):
    (tmp_path / "torch.py").write_text("raise SystemExit('torch is imported')")
    override, meant = SCRIPTS[script]
    path = os.pathsep.join([str(tmp_path), str(CONFIGS.parent)])
    command = [sys.executable, CONFIGS.parent / f"examples/nlp/gpt/{script}.py", override]
    process = subprocess.run(command, env={**os.environ, "PYTHONPATH": path}, capture_output=True, text=True)
    expected = f"error: {override.partition('=')[0]} is not in the configuration; did you mean {meant}? A new key needs"
    assert process.returncode == 2 and process.stderr.startswith(expected) and process.stderr.count("\n") == 1


def refused_key(monkeypatch, capsys, *arguments: str) -> str:
    """What is said of a command line, or nothing."""
    monkeypatch.setattr(sys, "argv", [str(CONFIGS / "script.py"), *arguments])
    try:
        check_command_line(".", "gpt_rs_actor", check_settings)
    except SystemExit as stop:
        assert stop.code == 2
    return capsys.readouterr().err


@pytest.mark.parametrize(
    ("override", "advice"),
    [
        ("model.rs.num_rollout_per_prompt=4", "did you mean model.rs.num_rollouts_per_prompt?"),
        ("trainer.rs.max_step=3", "did you mean trainer.rs.max_steps?"),
        ("model.rs={top_n_rollout: 1}", "did you mean model.rs.top_n_rollouts?"),
        ("model.lr=1", "did you mean model.optim.lr?"),
        ("max_steps=1", "did you mean trainer.rs.max_steps or trainer.max_steps?"),
        (
            "model.hidden_dropout=0.1",
            "a new key, such as one of the checkpoint's own config, needs a + before it: +model.hidden_dropout=...",
        ),
        ("trainer.limit_val_batches=1", "a new key needs a + before it: +trainer.limit_val_batches=..."),
    ],
)
def test_an_unknown_key_on_the_command_line(monkeypatch, capsys, override, advice):
    key = override.partition("=")[0] if "{" not in override else "model.rs.top_n_rollout"
    message = refused_key(monkeypatch, capsys, "trainer.devices=1", override)
    assert message.startswith(f"error: {key} is not in the configuration; {advice}") and message.count("\n") == 1


@pytest.mark.parametrize(
    "arguments",
    [
        ("+model.hidden_dropout=0.1", "++trainer.rs.max_step=3", "~exp_manager.exp_dir", "model.seed=2"),
        ("+model.new={a: 1}", "model.new.a=2"),
        ("--config-name", "quickstart", "model.seed=2"),
        ("hydra.run.dir=.", "hydra.job.name=rank_1", "hydra.output_subdir=null"),  # as Lightning starts other ranks
        ("--config-dir", ".", "model.own=1"),
        ("model.seed=1,2", "--multirun"),
    ],
)
def test_a_command_line_that_is_left_to_hydra(monkeypatch, capsys, arguments):
    assert refused_key(monkeypatch, capsys, *arguments) == ""


def test_keys_of_a_subclass_are_warned_of(files, monkeypatch):
    lines = []
    monkeypatch.setattr(log, "warning", lambda line, **_: lines.append(line))
    check_rs_config(config("+model.rs.entropy_bonus=0.1", "+trainer.rs.wandb_tags=[a]"))
    said = [line.split(" is not a key of this library")[0] for line in lines if "not a key of this library" in line]
    assert said == ["trainer.rs.wandb_tags", "model.rs.entropy_bonus"]


@pytest.mark.parametrize(
    "overrides, parts",
    [
        (["trainer.precision=16"], ["trainer.precision=16 must be 'bf16', "]),
        (["trainer.precision=16-mixed"], ["trainer.precision='16-mixed' must be 'bf16', "]),
        (["trainer.precision=bf16-true"], ["trainer.precision='bf16-true' must be 'bf16', "]),
        (
            ["trainer.precision=bf16", "model.megatron_amp_O2=False"],
            ["trainer.precision=bf16 on a CPU needs model.megatron_amp_O2=True"],
        ),
        (["++model.context_parallel_size=2"], ["model.context_parallel_size", "must be 1"]),
        (
            ["model.optim.name=mcore_distributed_optim", "+model.optim.overlap_param_gather_with_optimizer_step=True"],
            ["model.optim.overlap_param_gather_with_optimizer_step=True", "False"],
        ),
        (["trainer.devices=auto"], ["trainer.devices='auto' must be a whole number"]),
        (["trainer.devices=-1"], ["trainer.devices=-1 must be greater than 0"]),
        (["trainer.devices=3", "model.tensor_model_parallel_size=2"], ["trainer.devices=3 * "]),
        (["model.rs.top_n_rollouts=5"], ["model.rs.top_n_rollouts=5", "model.rs.num_rollouts_per_prompt=4"]),
        (["model.rs.top_n_rollouts=0"], ["model.rs.top_n_rollouts=0 must be greater than 0"]),
        (["model.rs.num_rollout_samples=2.5"], ["model.rs.num_rollout_samples=2.5 must be a whole number"]),
        (["model.global_batch_size=0"], ["model.global_batch_size=0 must be greater than 0"]),
        # divisibility: G * K by gbs, gbs by mbs * DP, G and validation prompts by rollout micro-batch * DP; DP is 2
        (
            ["model.global_batch_size=12"],
            ["model.rs.num_rollout_samples=8 * model.rs.top_n_rollouts=1", "multiple of model.global_batch_size=12"],
        ),
        (["model.micro_batch_size=3"], ["model.global_batch_size=8", "model.micro_batch_size=3 * data"]),
        (["model.rs.rollout_micro_batch_size=3"], ["num_rollout_samples=8", "rollout_micro_batch_size=3 * data"]),
        (["model.rs.num_val_samples=6"], ["model.rs.num_val_samples=6", "val_rollout_micro_batch_size=2 * data"]),
        (
            ["trainer.rs.val_check_interval=3", "trainer.rs.save_interval=4"],
            ["trainer.rs.save_interval=4", "multiple of val_check_interval=3"],
        ),
        (["model.rs.loss_normalization=batch"], ["loss_normalization='batch'", "'global_batch' or 'micro_batch'"]),
        (["model.data.seq_length=5000"], ["model.data.seq_length=5000", "encoder_seq_length=4096"]),
        (
            ["model.data.seq_length=100", "model.rs.length_params.max_length=100"],
            ["model.rs.length_params.max_length=100", "room for a prompt in model.data.seq_length=100"],
        ),
        (["model.rs.length_params.max_length=0"], ["max_length=0 must be greater than 0"]),
        (["model.rs.length_params.min_length=3000"], ["min_length=3000 >= max_length=2048"]),
        (["model.rs.length_params.min_length=2048"], ["min_length=2048", "no response could end"]),
        (["model.rs.sampling_params.temperature=0"], ["model.rs.sampling_params.temperature=0", "use_greedy"]),
        (["model.rs.sampling_params.top_p=1.5"], ["model.rs.sampling_params.top_p=1.5", "less than or equal to 1"]),
        (["model.rs.sampling_params.top_k=-1"], ["model.rs.sampling_params.top_k=-1", "greater than or equal to 0"]),
        (["model.rs.sampling_params.repetition_penalty=0"], ["repetition_penalty=0", "greater than 0"]),
        (["model.rs.sampling_params.end_strings=[1]"], ["model.rs.sampling_params.end_strings.0=1 must be a string"]),
        (["model.rs.sampling_params.end_strings=['']"], ["end_strings.0='' must have at least 1 character"]),
        (["model.rs.generation.backend=vllm"], ["model.rs.generation.backend='vllm'", "engine"]),
        (["trainer.rs.profile=6"], ["trainer.rs.profile=6", "less than or equal to 5"]),
        (["trainer.rs.profile=yes please"], ["trainer.rs.profile='yes please'", "true"]),
        (["model.rs.generation.max_rows_in_flight=0"], ["model.rs.generation.max_rows_in_flight=0", "greater than 0"]),
        (["model.rs.training.packing=1"], ["model.rs.training.packing=1", "true or false"]),
        (["model.rs.training.max_tokens_per_pack=0"], ["max_tokens_per_pack=0 must be greater than 0", "token budget"]),
        (
            ["model.rs.training.max_tokens_per_pack=8192", "model.rs.training.packing=False"],
            ["model.rs.training.max_tokens_per_pack needs packing=True"],
        ),
        (
            ["model.rs.training.max_tokens_per_pack=8192", "model.rs.loss_normalization=micro_batch"],
            ["model.rs.training.max_tokens_per_pack needs loss_normalization=global_batch"],
        ),
        (["model.rs.training.stream_adam_states=1"], ["model.rs.training.stream_adam_states=1", "true or false"]),
        (
            [f"model.rs.{key}" for key in ("training.stream_adam_states=True", "offload_adam_states=False")],
            ["stream_adam_states=True needs a distributed optimizer as model.optim.name"],
        ),
        (["trainer.rs.max_steps=-5"], ["trainer.rs.max_steps=-5", "-1: limited by"]),
        (["trainer.rs.max_epochs=-1"], ["trainer.rs.max_epochs=-1", "greater than 0"]),
        (["trainer.accelerator=tpu"], ["trainer.accelerator='tpu' must be 'gpu' or 'cpu'"]),
        (["+trainer.device=5"], ["trainer.device is not a known key; did you mean trainer.devices?"]),
        (["trainer.rs.model_gbs=4"], ["trainer.rs.model_gbs=4 needs to be model.global_batch_size=8"]),
        (["model.optim.name=adamww"], ["model.optim.name=adamww must be one of", "adamw,"]),
        (["model.optim.sched.name=foo"], ["model.optim.sched.name=foo must be one of", "CosineAnnealing,"]),
        (["model.optim.betas=0.9"], ["model.optim.betas=0.9 must be a list (AdamW betas)"]),
        (["exp_manager.checkpoint_callback_params.monitor=null"], ["monitor=None must be a string (the name"]),
        (["exp_manager.checkpoint_callback_params.mode=most"], ["mode='most' must be 'min' or 'max'"]),
        (["model.rs.sampling_params.temperature=1e-45"], ["temperature=1e-45", "use_greedy"]),
        (["model.rs.training=false"], ["model.rs.training=False must be a section with keys"]),
        (["model.rs.generation=true"], ["model.rs.generation=True must be a section with keys"]),
    ],
)  # fmt: skip
def test_settings_that_cannot_work(files, overrides, parts):
    message = refusal(*overrides)
    assert all(part in message for part in parts), message


@pytest.mark.parametrize("optimizer", ["distributed_fused_adam", "fused_adam"])
def test_optimizers_of_apex_need_apex(files, optimizer, monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    message = refusal(f"model.optim.name={optimizer}")
    assert message == f"model.optim.name={optimizer} needs Apex; use mcore_distributed_optim or adamw"
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: SimpleNamespace(origin="a file"))
    check_rs_config(config(f"model.optim.name={optimizer}"))


def test_transformer_engine_s_attention_reads_no_mask(files, monkeypatch):
    overrides = ["model.data.reset_attention_mask=True", "+model.transformer_engine=True"]
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: SimpleNamespace(origin="a file"))
    message = refusal(*overrides, "trainer.accelerator=gpu")
    assert message == "model.data.reset_attention_mask needs transformer_engine=False"
    check_rs_config(config(*overrides))  # on a CPU, our own layers are used instead
    check_rs_config(config(overrides[0], "+model.transformer_engine=False", "trainer.accelerator=gpu"))
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    check_rs_config(config(*overrides, "trainer.accelerator=gpu"))


def test_a_window_is_a_pair_of_numbers(files):
    for window in ("[3,0]", "[-1,0]", "null"):
        check_rs_config(config(f"+model.window_size={window}"))
    assert refusal("+model.window_size=3").startswith("model.window_size=3 must be a list (sliding")


def test_keys_of_the_model_that_look_like_slips_of_the_pen(monkeypatch):
    warnings = []
    monkeypatch.setattr(log, "warning", warnings.append)
    stored = OmegaConf.create({"hidden_size": 8, "bias_gelu_fusion": True, "decoder_seq_length": 8, "data": {}})
    for name in ("gpt_rs_actor", "quickstart"):
        warn_of_misspelt_keys(OmegaConf.load(CONFIGS / f"{name}.yaml").get("model", {}), stored)
    warn_of_misspelt_keys(OmegaConf.load(Path(__file__).parents[1] / "support/drop_in/gpt_rs_actor.yaml").model, stored)
    assert warnings == []
    slips = {
        "micro_batchsize": 1, "tensor_model_paralel_size": 2, "hiden_size": 4, "decoder_seq_length": 4,
        "data": {"seqlength": 3}, "peft": {"peft_schem": "lora"}, "optim": {"weigth_decay": 0.1},
    }  # fmt: skip
    warn_of_misspelt_keys(OmegaConf.create(slips), stored)
    assert [line.partition("model.")[2] for line in warnings] == [
        "micro_batchsize is not a known key; did you mean model.micro_batch_size?",
        "tensor_model_paralel_size is not a known key; did you mean model.tensor_model_parallel_size?",
        "hiden_size is not a known key; did you mean model.hidden_size?",
        "data.seqlength is not a known key; did you mean model.data.seq_length?",
        "optim.weigth_decay is not a known key; did you mean model.optim.weight_decay?",
        "peft.peft_schem is not a known key; did you mean model.peft.peft_scheme?",
    ]


def test_a_section_that_looks_like_a_slip_of_the_pen(files):
    check_rs_config(config("+remote_rm_2={reward_model: {name: other}}"))  # a second server alongside remote_rm
    message = refusal("~remote_rm", "+remote_rmm={reward_model: {name: other}}")
    assert message == "remote_rmm is not a known section; did you mean remote_rm?"


def test_experts_are_split_like_all_layers(files):
    message = refusal("+model.expert_model_parallel_size=2")
    assert "expert_model_parallel_size=2 needs an MoE model, but this one is dense" in message


def test_a_gpu_configuration_without_a_gpu(files, monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    message = refusal("trainer.accelerator=gpu")
    assert message == "trainer.accelerator=gpu, but this machine has no GPU; set trainer.accelerator=cpu to use it"


# ---- warnings


def test_settings_without_effect_are_mentioned(files, warnings):
    check_rs_config(config())
    assert warnings == []
    check_rs_config(config("trainer.max_time=00:01:00:00", "model.rs.sampling_params.compute_logprob=True"))
    assert warnings == [
        "trainer.max_time=00:01:00:00 has no effect in rejection sampling",
        "model.rs.sampling_params.compute_logprob=True has no effect in rejection sampling",
    ]


@pytest.mark.parametrize(("key", "limit"), [("max_epochs", 1), ("max_steps", -1)])
def test_a_limit_of_the_learning_rates_alone_is_mentioned(files, warnings, key, limit):
    check_rs_config(config(f"trainer.{key}=7"))
    assert warnings == [
        f"trainer.{key}=7 sets the length of the learning-rate schedule alone; the run ends by trainer.rs.{key}={limit}"
    ]


@pytest.mark.parametrize(
    "settings, says_so",
    [
        (["exp_manager.create_checkpoint_callback=False"], True),
        (["save_last=False", "save_top_k=0", "save_nemo_on_train_end=False"], True),
        (["save_last=False", "save_nemo_on_train_end=False", "trainer.rs.val_check_interval=0"], True),
        (["save_last=False", "save_nemo_on_train_end=False"], False),
        (["save_last=False", "save_top_k=0"], False),
    ],
)
def test_a_run_that_cannot_leave_a_model_says_so_at_its_start(files, warnings, settings, says_so):
    settings = [f"++exp_manager.checkpoint_callback_params.{key}" if "." not in key else key for key in settings]
    check_rs_config(config(*settings))
    assert [line.endswith("this run will leave no trained model") for line in warnings] == [True] * says_so


def test_defaults_yield_to_overrides_and_leave_no_trace():
    defaults = {"trainer.devices": 3, "model.optim.name": "adamw", "model.megatron_amp_O2": False}
    overrides = ["model.optim={name: sgd}", "~model.megatron_amp_O2"]
    cfg = with_defaults("gpt_rs_actor", defaults, overrides)
    assert (cfg.trainer.devices, cfg.model.optim.name) == (3, "sgd") and "megatron_amp_O2" not in cfg.model
    assert with_defaults("gpt_rs_actor", {}, overrides) == configuration("gpt_rs_actor", overrides)
