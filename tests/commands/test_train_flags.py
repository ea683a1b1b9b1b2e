"""Flags, config files and dry runs of `megatron-rs train`."""

import subprocess
from itertools import chain
from pathlib import Path

import pytest
from omegaconf import OmegaConf

from nemo_aligner.commands.resolver import automatic as train_settings
from nemo_aligner.configuration.config_checks import check_rs_config
from nemo_aligner.configuration.scoring import Scoring
from nemo_aligner.distributed.launch.launcher import is_first_process, started_layout
from nemo_aligner.package_info import __version__
from nemo_aligner.rewards.environments.state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.functions.instances import default_num_workers
from nemo_aligner.rewards.names import GRADERS
from nemo_aligner.run.first_checks import check_files_and_rewards
from nemo_aligner.run.user_code import UserCode
from tests.support.commands import DATA, dry_run, in_a_process, invoke
from tests.support.resolving import request_of, values_of
from tests.support.tiers import exhaustive
from tests.support.working_config import config

__all__ = ["dry_run", "invoke"]  # fixtures
BY_THE_SUM = ["--min-reward", "none"]


def test_flags_set_their_keys_and_a_dry_run_needs_no_weights(dry_run, tiny_hf):
    Path("model").mkdir()
    for file in Path(tiny_hf).glob("*.json"):
        Path("model", file.name).write_bytes(file.read_bytes())
    flags = "--lr 3e-4 --epochs 2 --batch-size 4 --keep 2 -n 6 --max-length 9 --temperature 0.5 --seed 7 --lora-rank 4"
    cfg, text = dry_run("model", *DATA, *flags.split(), "--kwargs", "{unit: 5}", "--min-reward", 0.5)
    rs, loop, peft = cfg.model.rs, cfg.trainer.rs, cfg.model.peft
    assert (cfg.model.optim.lr, loop.max_epochs, loop.max_steps, cfg.model.seed) == (3e-4, 2, -1, 7)
    assert (rs.num_rollout_samples, rs.top_n_rollouts, rs.max_rollouts_per_prompt, rs.accept.at_least) == (4, 2, 6, 0.5)
    assert (rs.length_params.max_length, rs.sampling_params.temperature, rs.reward.kwargs) == (9, 0.5, {"unit": 5})
    assert (peft.peft_scheme, peft.lora_tuning.adapter_dim) == ("lora", 4)
    assert "#   | fox 0" in text and "optimizer state" in text and not Path("runs").exists()


@pytest.mark.parametrize(("rewards", "is_off"), [(["judge"], True), (["math", "judge"], True), (["math"], False)])
def test_a_judge_gets_no_speculative_samples(rewards, is_off):
    request = request_of(
        "model", {"prompts": ["prompts.jsonl"], "reward": rewards, "min_reward": "none"}, [], Path("run")
    )
    chosen = values_of(train_settings.for_reward(request.draft))
    assert chosen.get("model.rs.generation.speculative_samples", True) != is_off


@pytest.mark.slow
def test_a_whole_config_file_is_reproduced_and_flags_win(dry_run, tiny_nemo):
    first, text = dry_run(tiny_nemo, *DATA, "--run", "runs/mine", "--lr", 1e-3)
    Path("run.yaml").write_text(text)
    assert dry_run("--config", "run.yaml")[0] == first
    changed, _ = dry_run("--config", "run.yaml", "model.seed=3", "--reward", "majority_vote", "-n", 4, "--run", "other",
                         "model.rs.num_val_rollouts_per_prompt=4")  # fmt: skip
    assert (changed.model.seed, changed.model.optim.lr, changed.exp_manager.explicit_log_dir) == (3, 1e-3, "other")
    assert changed.model.rs.reward.target == GRADERS["majority_vote"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        "--lora",
        "--prompts few.jsonl",
        *exhaustive(["--temperature 0", "--reward majority_vote", "--reward mine.py:length"]),
    ],
)
def test_a_flag_has_the_same_effect_with_a_saved_config(dry_run, tiny_nemo, flags):
    Path("few.jsonl").write_text("".join(Path("prompts.jsonl").read_text().splitlines(keepends=True)[:15]))
    first = {"--prompts": "prompts.jsonl", "--reward": "exact_match", "--batch-size": 4, "--epochs": 1}
    Path("run.yaml").write_text(dry_run(tiny_nemo, *chain(*first.items()))[1])
    first.pop(flags.split()[0], None)
    expected, _ = dry_run(tiny_nemo, *chain(*first.items()), *flags.split())
    assert dry_run("--config", "run.yaml", *flags.split())[0] == expected


def test_a_partial_config_keeps_its_split_and_threshold(dry_run, invoke, tiny_nemo):
    Path("part.yaml").write_text("model: {data: {held_out: 6}, rs: {accept: {at_least: 3}}}")
    cfg, text = dry_run(tiny_nemo, *DATA, "--config", "part.yaml")
    assert (cfg.model.data.held_out, cfg.model.rs.accept.at_least) == (6, 3)
    Path("run.yaml").write_text(text)
    assert "--rollouts does not fit" in invoke("train", "--config", "run.yaml", "--rollouts", "prompts.jsonl").output


@pytest.mark.slow
def test_derived_values_follow_flags_when_a_dry_run_is_reused(dry_run, tiny_nemo):
    Path("run.yaml").write_text(dry_run(tiny_nemo, *DATA, "--lr", 1e-3)[1])
    cfg, text = dry_run("--config", "run.yaml", "--lr", 1e-4, "--max-steps", 7, "--batch-size", 4)
    assert (cfg.model.optim.sched.min_lr, cfg.trainer.max_steps, cfg.trainer.rs.model_gbs) == (1e-4, 7, 4)
    assert "#   model.optim.sched.min_lr: 0.0001" in text


@pytest.mark.parametrize("others", [[], ["--reward", "math", *BY_THE_SUM]])
@pytest.mark.exhaustive
def test_reward_workers_apply_to_each_reward(dry_run, tiny_nemo, others):
    Path("run.yaml").write_text(dry_run(tiny_nemo, *DATA, *others, "--reward-workers", 2)[1])
    assert "num_workers: 2" in Path("run.yaml").read_text()
    rs = dry_run("--config", "run.yaml", "--reward-workers", 3)[0].model.rs
    assert {reward.num_workers for reward in (rs.rewards.values() if others else [rs.reward])} == {3}


@pytest.mark.exhaustive
def test_each_built_in_grader_gets_several_workers_by_default(dry_run, tiny_nemo, monkeypatch):
    monkeypatch.setattr(train_settings, "default_num_workers", lambda target, **_: default_num_workers(target, False))
    monkeypatch.setattr("joblib.cpu_count", lambda: 4)
    for flags, expected in (([], 3), (["--reward-workers", 1], 1), (["+model.rs.rewards.math.num_workers=2"], 2)):
        rewards = dry_run(tiny_nemo, *DATA, "--reward", "math", *BY_THE_SUM, *flags)[0].model.rs.rewards
        assert (rewards.math.num_workers, rewards.length.get("num_workers", 1)) == (expected, 1)


@pytest.mark.exhaustive
def test_a_run_with_several_rewards_resumes_with_other_limits_but_not_with_other_rewards(dry_run, invoke, tiny_nemo):
    command = [tiny_nemo, *DATA, *BY_THE_SUM, "--run", "run", "--max-length", 4, "--train-on-truncated"]
    in_a_process("train", *command, "--reward", "math", "--max-steps", 1)
    command += ["--max-steps", 2]
    limits = ["--timeout", 900, "--reward-workers", 2, "--reward-sees", "full"]
    assert dry_run(*command, "--reward", "math", *limits)[0].model.rs.rewards.math.num_workers == 2
    for flags, problem in (
        (["--reward", "exact_match"], "run holds a run with another model.rs.rewards"),
        (["--reward", "math", "--every-turn"], "run holds a run without --every-turn; leave out that flag"),
    ):
        result = invoke("train", *command, *flags, "--dry-run")
        assert result.exit_code == 2 and problem in result.output, result.output


@pytest.mark.slow
def test_an_optional_section_that_is_null_has_its_defaults(dry_run, tiny_nemo):
    Path("null.yaml").write_text(
        "model: {peft: null, rs: {reward: null, environment: null, rewards: {m: {target: math, weight: 1}}}}"
    )
    typed = ["model.rs.selection=null", "model.rs.training=null"]
    model = dry_run(tiny_nemo, "--prompts", "prompts.jsonl", "--config", "null.yaml", *typed)[0].model
    assert (model.peft.peft_scheme, model.rs.selection.method, model.rs.rewards.m.target) == ("none", "raft", "math")


@pytest.mark.parametrize("setting", ["trainer.rs=null", "model.optim=adam", "model.rs.reward=math"])
def test_a_value_in_place_of_a_section_is_an_error(invoke, tiny_nemo, setting):
    OmegaConf.save(OmegaConf.from_dotlist([setting]), "wrong.yaml")
    for arguments in ([setting], ["--config", "wrong.yaml"]):
        result = invoke("train", tiny_nemo, *DATA, *arguments)
        assert result.exit_code == 2 and "must be a section with keys" in result.output
        assert setting.partition("=")[0] in result.output


def test_a_part_of_a_config_file_leaves_the_rest_to_be_chosen(dry_run, tiny_nemo):
    Path("part.yaml").write_text("model: {rs: {num_rollout_samples: 4, reward: {target: exact_match}}}")
    cfg, _ = dry_run(tiny_nemo, "--prompts", "prompts.jsonl", "--config", "part.yaml")
    assert (cfg.model.global_batch_size, cfg.trainer.rs.max_epochs, cfg.model.rs.accept.at_least) == (4, 5, 1)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--num_generations", 4], "--num_generations is not known here; use --samples-per-prompt"),
        (["--max-completion-length=4"], "use --max-length"),
        (["learning_rate=1e-5"], "learning_rate is not known here; use --lr"),
        (["--config", "trl.yaml"], "trl.yaml: lora_r is not known here; use --lora-rank"),
        (["--lr", 1, "model.optim.lr=2"], "--lr and model.optim.lr set the same thing"),
        (["--reward", "texts.ExactMatch"], "did you mean exact_match? The built-in graders are math, exact_match"),
        (["--reward", "maths"], "did you mean math?"),
    ],
)
def test_first_guesses_get_a_pointer(invoke, arguments, message):
    Path("trl.yaml").write_text("lora_r: 8")
    result = invoke("train", __file__, *DATA, *arguments)
    assert result.exit_code == 2 and message in result.output


def test_an_environment_can_give_the_task_and_the_reward(invoke):
    Path("game.py").write_text(
        "class Game:\n    def reset(self, **row): return 'Go.'\n    def get_reward(self): return 1\n"
        "    def move(self) -> str:\n        'Move.'\n        return 'ok'\n"
    )
    for rewards, names in (([], [""]), (["mine.py:length"], ["length", "environment"])):
        request = request_of("model", {"environment": "game.py:Game", "reward": rewards}, [], Path("runs/game"))
        with UserCode() as user_code:
            check_files_and_rewards(request.draft, user_code, request.data.trained, [], learns_answers=False)
            sources = user_code.reward_sources(Scoring.of(request.draft.values))
        assert list(sources) == names and sources[names[-1]].target == ENVIRONMENT_REWARD


def test_version(invoke):
    assert invoke("--version").output == f"megatron-rs {__version__}\n"


def test_validation_starts_no_process(files, monkeypatch):
    monkeypatch.setattr(subprocess, "Popen", None)
    settings = check_rs_config(config("model.rs.environment.tools=[reward.py:reward]"))
    with pytest.raises(AttributeError):
        settings.model.seed = 1


def test_the_first_task_of_another_node_is_not_first(monkeypatch):
    for name in ("RANK", "LOCAL_RANK", "NODE_RANK", "LOCAL_WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    for name, value in {"SLURM_NTASKS": 8, "SLURM_NNODES": 2, "SLURM_PROCID": 4, "SLURM_STEP_ID": 0}.items():
        monkeypatch.setenv(name, str(value))
    assert not is_first_process() and started_layout() == (2, 4)
    monkeypatch.setenv("SLURM_PROCID", "0")
    assert is_first_process()


def test_a_kl_penalty_replaces_adaptive_sampling_and_is_in_the_memory_estimate(dry_run, tiny_hf):
    cfg, text = dry_run(tiny_hf, "--prompts", "prompts.jsonl", "--reward", "exact_match", "--kl-penalty", 0.1)
    assert cfg.model.rs.max_rollouts_per_prompt is None and "reference policy" in text
    assert cfg.model.rs.training.max_tokens_per_pack == 1024


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--kl-penalty 0.1 --keep 1", "-n without --keep"),
        ("--kl-penalty 0.1 -n 1", "more samples per prompt"),
        ("--kl-penalty 0.1 --sft-epochs 1", "run SFT first"),
        ("--weight -1 --keep 1", "needs --min-reward"),
        ("--weight 0.5", "unless it is -1"),
        ('--columns {"messages":"text"}', "no chat template"),
    ],
)
def test_what_a_run_could_not_honour_is_refused_before_it_loads(invoke, tiny_hf, flags, message):
    result = invoke("train", tiny_hf, *DATA, *flags.split(" "), "--dry-run")
    assert result.exit_code == 2 and message in result.output


@pytest.mark.parametrize(
    "setting",
    [
        "exp_manager.create_checkpoint_callback=False",
        "exp_manager.checkpoint_callback_params.save_nemo_on_train_end=False",
        "+exp_manager.checkpoint_callback_params.dirpath=elsewhere",
    ],
)
def test_an_output_needs_the_final_archive(invoke, dry_run, tiny_nemo, setting):
    result = invoke("train", tiny_nemo, *DATA, "--output", "trained", setting)
    assert result.exit_code == 2 and f"not written with {setting.lstrip('+')};" in result.output
    dry_run(tiny_nemo, *DATA, setting)


@pytest.mark.parametrize("text", ['model: {optim: {lr: "2e-5"}}', "trainer: {rs: {max_steps: '${oc.env:STEPS}'}}"])
def test_a_number_as_text_is_refused_with_a_fix(invoke, tiny_nemo, monkeypatch, text):
    monkeypatch.setenv("STEPS", "3")
    command = "train", tiny_nemo, *DATA, "--config", "mine.yaml", "--dry-run"
    Path("mine.yaml").write_text(text)
    assert "must be a number, but is a text" in invoke(*command).output
    Path("mine.yaml").write_text(text.replace('"', "").replace("${oc.env:STEPS}", "${oc.decode:${oc.env:STEPS}}"))
    assert invoke(*command).exit_code == 0
