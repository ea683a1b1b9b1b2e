"""A training run, from its configuration to its end."""

from contextlib import AbstractContextManager, closing, nullcontext
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import torch
from megatron.core import parallel_state
from megatron.core.utils import divide
from nemo.utils.exp_manager import exp_manager
from nemo.utils.get_rank import is_global_rank_zero
from omegaconf import DictConfig, OmegaConf

from nemo_aligner.algorithms.progress import NUM_PROMPTS
from nemo_aligner.algorithms.rs import RSTrainer
from nemo_aligner.checkpoint.archive import KEY
from nemo_aligner.checkpoint.in_flight import checkpoints_of
from nemo_aligner.checkpoint.resuming import check_can_resume, read_run_state
from nemo_aligner.checkpoint.saving import RunCheckpoints, SaveOptions
from nemo_aligner.common.log import note
from nemo_aligner.common.precision import PRECISION
from nemo_aligner.common.terminal import waiting
from nemo_aligner.compat.megatron.no_initialization import uninitialized_weights
from nemo_aligner.compat.offline_wandb import repeat_curves
from nemo_aligner.configuration.command_line import exit_on_config_error
from nemo_aligner.configuration.config import RunConfig, resolve_config
from nemo_aligner.configuration.continuing import checkpoint_to_resume
from nemo_aligner.configuration.flags import COLLECTIVE_TIMEOUT, Flags
from nemo_aligner.configuration.run_settings import check_immutable, has_other_reward, has_same_data, tracked_settings
from nemo_aligner.convert.export.options import PromptParts
from nemo_aligner.convert.export.training_facts import SCORES
from nemo_aligner.data.chat.shared_prompt import TRAINED_PROMPT
from nemo_aligner.data.nlp.builders import (
    build_dataloader,
    build_train_valid_test_rlhf_datasets,
    collate_with_pad_to_max_batch,
    identity_collate,
)
from nemo_aligner.data.nlp.data_files import first_scored_records, paths_of, prompts_to_render, scored_paths
from nemo_aligner.data.nlp.held_out import KeptPrompts, kept_folder
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.prompt_tokens import with_text
from nemo_aligner.data.settings import saved_labels
from nemo_aligner.distributed.agreement import from_first_process, is_replica_source
from nemo_aligner.distributed.launch.hosts import HostReport
from nemo_aligner.distributed.launch.launcher import check_unused_nodes, is_first_process, prepare_launch
from nemo_aligner.distributed.launch.meeting import meet_hosts
from nemo_aligner.distributed.launch.quiet_terminal import show_only_notes
from nemo_aligner.distributed.rank_failure import end_all_ranks_on_error
from nemo_aligner.distributed.timers import Timer
from nemo_aligner.errors import naming
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from nemo_aligner.models.restore import load_from_nemo
from nemo_aligner.models.settings import has_adapters
from nemo_aligner.monitoring.report.earlier_scores import set_scores_aside
from nemo_aligner.monitoring.report.result import prefers_best
from nemo_aligner.monitoring.report.run_files import read_metrics
from nemo_aligner.rewards.build import build_reward
from nemo_aligner.rewards.functions.trial import check_references
from nemo_aligner.run.call_warnings import compares_calls, warn_of_few_calls, without_needless_advice
from nemo_aligner.run.header import show_header
from nemo_aligner.run.hosts import check_hosts
from nemo_aligner.run.left_out import warn_of_left_out, warn_of_long_answers
from nemo_aligner.run.loading.model_scale import BASE_FINGERPRINT, fingerprint_of
from nemo_aligner.run.loading.options import ModelOptions
from nemo_aligner.run.loading.pretrained import archive_for_run
from nemo_aligner.run.memory.disk_plan import DiskPlan
from nemo_aligner.run.memory.plan import check_room, has_room_for_checkpoint_copy
from nemo_aligner.run.model_record import save_usage, scores_in_words
from nemo_aligner.run.prompt_search import checked_prompt
from nemo_aligner.run.results import show_results
from nemo_aligner.run.reward_errors import exit_on_reward_error
from nemo_aligner.run.setup import (
    CustomLoggerWrapper,
    add_custom_checkpoint_callback,
    create_trainer,
    extract_optimizer_scheduler_from_ptl_model,
    init_distributed,
    init_peft,
    init_using_ptl,
    join_started_processes,
    retrieve_custom_trainer_state_dict,
)
from nemo_aligner.run.storage.run_lock import hold_log_dir
from nemo_aligner.run.template_check import check_chat_template, warn_of_call_format, warn_of_misreading
from nemo_aligner.run.untrained_parts import warn_of_untrained_parts
from nemo_aligner.run.used_prompts import used_prompts
from nemo_aligner.run.user_code import NUM_CHECKED_RECORDS, UserCode, warn_of_hidden_keys


class Supervisor:
    """What the caller of `run` does when a run starts, saves and ends. This one locks the folder, and nothing else.

    Attributes:
        trainer_class, model_class: subclasses of `RSTrainer` and `MegatronGPTRSModel` to use in their place.
        prefers_best: the archive gets the best model if the last one is measurably worse.
        has_same_files: the caller has checked that a resumed run has its own data files, wherever they are now.
        may_skip_long_prompts: see `Position`.
    """

    trainer_class: type[RSTrainer] | None = None
    model_class: type[MegatronGPTRSModel] | None = None
    prefers_best = False
    has_same_files = False
    may_skip_long_prompts = True
    has_other_scores = False  # the reward's code or the validation set has changed since the checkpoint

    @property
    def output(self) -> Path | None:
        """Where the caller exports the trained model."""
        return None

    @property
    def prompt_parts(self) -> PromptParts:
        """Return the parts of the training prompt that the export at `output` carries."""
        return "flags"

    @property
    def rate_reason(self) -> str:
        """Return how the caller has chosen the learning rate, for the header; empty if it has not."""
        return ""

    def lock(self, log_dir: Path) -> None:
        hold_log_dir(log_dir)

    def started(self, rules: dict[str, object]) -> AbstractContextManager:
        """Context manager for all that changes the run's folder. `rules` are from `UserCode.reward_rules`."""
        return nullcontext()

    def saved(self, step: int) -> None:
        """Called on rank 0 once the checkpoint of `step` is complete."""

    def finished(self) -> None:
        """Called once all steps are done and the model is saved."""


def run(cfg: DictConfig, user_code: UserCode | None = None, supervisor: Supervisor | None = None) -> bool:
    """`train`, in which an error ends all ranks, and one that the user can fix is a single line."""
    with exit_on_config_error(), exit_on_reward_error(), end_all_ranks_on_error():
        prepare_launch()
        show_only_notes()
        return train(cfg, user_code, supervisor)


def train(cfg: DictConfig, user_code: UserCode | None = None, supervisor: Supervisor | None = None) -> bool:
    """Train as configs/gpt_rs_actor.yaml describes. Returns whether all steps are done.

    Args:
        cfg: is not changed.
        user_code: processes that the caller has already started; they are ended here.
    """
    check_unused_nodes(is_training=True)
    meet_hosts(OmegaConf.select(cfg, COLLECTIVE_TIMEOUT) or Flags.collective_timeout)
    config, supervisor = resolve_config(_with_archive(cfg)), supervisor or Supervisor()
    check_checkpoint(config.values)
    with user_code or UserCode() as user_code:
        rules, model = {}, config.settings.model
        is_own_replica = model.tensor_model_parallel_size == model.pipeline_model_parallel_size == 1
        if is_first_process() or is_own_replica:  # the others learn only in `_join_user_code` whether they score
            check_user_code(config, user_code)
            rules = user_code.reward_rules(config.scoring)
        for_nemo = config.for_nemo()
        if is_first_process():  # it alone writes the config into checkpoints and archives
            start = config.settings.pretrained_checkpoint.restore_from_path
            prompt = checked_prompt(config, start, supervisor.prompt_parts, supervisor.output)[0]
            OmegaConf.update(for_nemo.model, TRAINED_PROMPT, prompt.saved(), force_add=True)
        with waiting("starting"):
            trainer = create_trainer(for_nemo, "rs")
            check_room(config.values)
            hosts = check_hosts(config)
            join_started_processes(trainer)
            disk = DiskPlan.of(config.values.model, config.values, supervisor.output)
            if is_first_process():
                disk.check(config.values)
        if (known_dir := config.settings.exp_manager.explicit_log_dir) is not None:
            supervisor.lock(known_dir)  # must come before an earlier start's logs are moved
        with supervisor.started(rules), without_needless_advice(model.rs.sft_steps > 0):
            if is_first_process():
                _separate_scores(config, rules, supervisor.has_other_scores)
            return _train(config, for_nemo, trainer, user_code, supervisor, hosts, disk)


def _separate_scores(config: RunConfig, rules: dict[str, object], has_other_inputs: bool) -> None:
    """Set a resumed run's scores and best checkpoints aside if later scores cannot be compared with them."""
    if (checkpoint := checkpoint_to_resume(config.values)) is None:
        return
    state, run = read_run_state(checkpoint), checkpoint.parents[1]
    own = tracked_settings(config.values.model, None, 0) | rules
    is_in_place = checkpoint.parent.name == "checkpoints" and config.settings.exp_manager.resume_from_checkpoint is None
    if is_in_place and (has_other_inputs or has_other_reward(state.get("settings") or own, own)):
        folder = set_scores_aside(run, state["step"], checkpoint)
        note(
            "scores     the reward or the validation set has changed, so scores and the best model count from this "
            f"step; the earlier ones are in {folder}"
        )


def check_checkpoint(cfg: DictConfig) -> None:
    """Refuse a checkpoint that this run cannot continue, while nothing in its folder has changed."""
    if (checkpoint := checkpoint_to_resume(cfg)) is not None:
        check_can_resume(checkpoint)
        stored = read_run_state(checkpoint).get("settings") or {}
        check_immutable(stored, tracked_settings(cfg.model, None, 0) | {PRECISION: cfg.trainer.precision}, checkpoint)


@waiting("trying the prompts and the reward")
def check_user_code(config: RunConfig, user_code: UserCode, model: str | None = None) -> None:
    """Try the reward functions and tools with the model's tokenizer, and check the reference answers that it will use.

    Args:
        model: where the tokenizer is; by default in the pretrained checkpoint.

    Raises:
        ConfigError: one line with the function, the place and the fix.
    """
    records, scoring = list(first_scored_records(config.values.model.data, NUM_CHECKED_RECORDS)), config.scoring
    model = model or config.settings.pretrained_checkpoint.restore_from_path
    check_chat_template(model, prompts_to_render(config.values.model.data), RecordForm.of(config.values.model.data))
    functions = user_code.try_out(scoring, records, lambda *given: _tokenized(load_tokenizer(model), *given))
    check_references(functions, chain(records, used_prompts(config)), len(user_code.reward_sources(scoring)))
    warn_of_hidden_keys(functions, records)
    data, max_length = config.values.model.data, config.settings.model.rs.length_params.max_length
    if data.data_impl != "mmap":
        paths = [*paths_of(data, "train"), *paths_of(data, "validation")]
        warn_of_misreading(model, paths, RecordForm.of(data), saved_labels(data), max_length)
    if compares_calls(source.target for source in scoring.sources.values()):
        warn_of_few_calls(scored_paths(data), RecordForm.of(data))
        warn_of_call_format(model, scored_paths(data), RecordForm.of(data))


def _tokenized(tokenizer: Any, record: dict, response: str) -> tuple[str, list[int]]:
    return with_text(record, tokenizer)["text"], [*tokenizer.text_to_ids(response), tokenizer.eos_id]


def _join_user_code(config: RunConfig, user_code: UserCode, tokenizer: Any) -> None:
    """Load the rewards on the ranks that score, before a KV cache takes their memory. Collective over the job."""
    signatures = from_first_process(lambda: user_code.signatures)
    if torch.distributed.get_rank() > 0:
        user_code.adopt(signatures)
        records = list(first_scored_records(config.values.model.data, NUM_CHECKED_RECORDS))
        user_code.try_out(config.scoring, records, partial(_tokenized, tokenizer), scores=is_replica_source())


def _train(
    config: RunConfig,
    for_nemo: DictConfig,
    trainer: Any,
    user_code: UserCode,
    supervisor: Supervisor,
    hosts: HostReport,
    disk: DiskPlan,
) -> bool:
    rs_trainer, log_dir = _set_up(config, for_nemo, trainer, user_code, supervisor)
    rs_trainer.may_skip_long_prompts = supervisor.may_skip_long_prompts
    rs_trainer.monitor.rollout_log.sends_validation = bool(hosts.without_folder)
    if isinstance(checkpoints := checkpoints_of(rs_trainer.ckpt_callback), RunCheckpoints):
        checkpoints.options = SaveOptions(
            keeps_room=config.settings.trainer.rs.check_disk,
            export_bytes=disk.export_beside_run,
            wait_minutes=config.settings.trainer.rs.disk_wait_minutes,
            may_copy=from_first_process(lambda: has_room_for_checkpoint_copy(config.values)),
            before_save=partial(_before_save, rs_trainer, supervisor.prefers_best),
            on_saved=supervisor.saved,
        )
    rs_trainer.fit()
    is_complete = rs_trainer.step >= rs_trainer.max_steps
    if is_complete and is_global_rank_zero():
        supervisor.finished()
        show_results(config.settings, log_dir, rs_trainer, supervisor.output, supervisor.prompt_parts)
    hosts.warn()
    return is_complete


def _before_save(rs_trainer: RSTrainer, may_choose_best: bool) -> None:
    """Choose the model of the final archive, and put the validation scores into the config that rank 0 writes."""
    is_last = rs_trainer.step >= rs_trainer.max_steps
    if may_choose_best and is_last and prefers_best(rs_trainer.monitor.held_out.validations):
        rs_trainer.ckpt_callback.save_best_model = True
    if is_global_rank_zero():
        OmegaConf.update(rs_trainer.model.cfg, SCORES, scores_in_words(rs_trainer), force_add=True)


@waiting("loading the model")
def _set_up(
    config: RunConfig, for_nemo: DictConfig, trainer: Any, user_code: UserCode, supervisor: Supervisor
) -> tuple[RSTrainer, Path]:
    """The trainer, ready for its first or next step, and the run's folder. Shows the header."""
    settings, cfg, scoring = config.settings, config.values, config.scoring
    rs, restore_path = settings.model.rs, settings.pretrained_checkpoint.restore_from_path
    log_dir = exp_manager(trainer, for_nemo.exp_manager)
    if settings.exp_manager.explicit_log_dir is None:
        supervisor.lock(log_dir)
    logger = CustomLoggerWrapper(trainer.loggers)

    model_class = supervisor.model_class or MegatronGPTRSModel
    if has_adapters(settings.model):
        OmegaConf.update(for_nemo.model, BASE_FINGERPRINT, fingerprint_of(Path(restore_path)), force_add=True)
    torch.manual_seed(settings.model.seed)  # for the initial values of parameters that a subclass adds
    with uninitialized_weights():
        model = load_from_nemo(model_class, for_nemo.model, trainer, strict=True, restore_path=restore_path)
    init_peft(model, for_nemo.model)
    resumed_state = retrieve_custom_trainer_state_dict(trainer)
    init_distributed(trainer, model, cfg.model.get("transformer_engine", False))
    _join_user_code(config, user_code, model.tokenizer)
    trainer.tracked_settings |= user_code.reward_rules(scoring)

    train_ds, train_dataloader, val_dataloader = build_data(
        cfg,
        model,
        resumed_state,
        log_dir,
        collates=supervisor.trainer_class is not None,
        has_same_files=supervisor.has_same_files,
    )
    init_using_ptl(trainer, model, dummy_dataloader(cfg, train_ds), train_ds)
    model.learner.is_exclusive = supervisor.model_class is None and supervisor.trainer_class is None
    optimizer, scheduler = extract_optimizer_scheduler_from_ptl_model(model)
    ckpt_callback = add_custom_checkpoint_callback(trainer, model, settings.trainer.rs.best_can_resume)
    if resumed_state is not None and is_global_rank_zero():
        repeat_curves(trainer.loggers, partial(read_metrics, log_dir))
    logger.log_hyperparams(OmegaConf.to_container(cfg))

    sources = user_code.reward_sources(scoring)
    reward_lines = user_code.reward_in_words(sources, user_code.tools(scoring), scoring.schema)
    rm = user_code.enter_context(closing(build_reward(cfg, model.tokenizer, sources, user_code.function)))
    model.environments = user_code.tools(scoring)
    if not is_replica_source():
        user_code.close_tools()  # this rank calls none
    rs_trainer = (supervisor.trainer_class or RSTrainer)(
        cfg=cfg.trainer.rs,
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        train_dataloader=train_dataloader,
        val_dataloader=val_dataloader,
        logger=logger,
        ckpt_callback=ckpt_callback,
        run_timer=Timer(settings.exp_manager.max_time_per_run),
        num_rollouts_per_prompt=rs.num_rollouts_per_prompt,
        top_n_rollouts=rs.top_n_rollouts,
        rm=rm,
        rollout_dir=log_dir / "rollouts",
    )
    if resumed_state is not None:
        rs_trainer.load_state_dict(resumed_state)
    if is_global_rank_zero():
        save_usage(model.cfg, log_dir, supervisor.output)
    if rs_trainer.given_responses is not None:
        rs_trainer.given_responses.is_counted = True
        if is_global_rank_zero() and rs_trainer.is_supervised:
            warn_of_left_out(cfg.model.data, model.tokenizer)
            warn_of_long_answers(cfg.model.data, model.tokenizer, config.settings.model.rs.length_params.max_length)
            warn_of_untrained_parts(cfg.model, model.tokenizer)
    show_header(config, reward_lines, rs_trainer, log_dir, supervisor.rate_reason)
    return rs_trainer, log_dir


def _with_archive(cfg: DictConfig) -> DictConfig:
    """The config with a `.nemo` archive as its model, which is converted from another format if necessary."""
    given = OmegaConf.select(cfg, KEY)
    if given is None:
        return cfg
    manager = cfg.exp_manager
    folder = manager.get("explicit_log_dir") or Path(manager.get("exp_dir") or "nemo_experiments", str(manager.name))
    with naming(KEY):
        archive = archive_for_run(str(given), Path(folder), ModelOptions.of(cfg))
    return OmegaConf.merge(cfg, {"pretrained_checkpoint": {"restore_from_path": str(archive)}})


@waiting("reading the prompts")
def build_data(cfg, model, resumed_state, log_dir, collates=False, has_same_files=False):
    """The training prompts, their dataloader, and the dataloader of the validation prompts.

    With `collates`, their batches are the padded tensors that NeMo-Aligner's methods got. For `has_same_files`, see
    `Supervisor`.
    """
    rs = cfg.model.rs
    collate = identity_collate
    if collates:
        collate = collate_with_pad_to_max_batch(rs.length_params.max_length, model.tokenizer.eos_id, cfg)
    stored = (resumed_state or {}).get("settings")
    kept = KeptPrompts(
        kept_folder(Path(log_dir)),
        is_resumed=stored is not None and has_same_data(stored, cfg.model, has_same_files),
        writes=is_global_rank_zero(),
        num_trained=(stored or {}).get(NUM_PROMPTS),
    )
    torch.distributed.barrier()  # all ranks have looked for the files before one of them writes some
    train_ds, validation_ds, _ = build_train_valid_test_rlhf_datasets(
        cfg=cfg.model,
        data_prefix=cfg.model.data.data_prefix,
        data_impl=cfg.model.data.data_impl,
        splits_string=cfg.model.data.splits_string,
        train_valid_test_num_samples=[-1, -1, -1],
        seq_length=cfg.model.data.seq_length,
        seed=cfg.model.seed,
        tokenizer=model.tokenizer,
        kept=kept,
    )
    train_ds.count_over_long()
    if cfg.trainer.rs.val_check_interval:
        validation_ds.count_over_long()
    train_dataloader = build_dataloader(
        cfg=cfg,
        dataset=train_ds,
        consumed_samples=0 if resumed_state is None else resumed_state["consumed_samples"],
        mbs=rs.rollout_micro_batch_size,
        gbs=rs.num_rollout_samples,
        collate_fn=collate,
        load_gbs=False,
    )
    val_dataloader = build_dataloader(
        cfg=cfg,
        dataset=validation_ds,
        consumed_samples=0,
        mbs=rs.val_rollout_micro_batch_size,
        gbs=rs.num_val_samples,
        collate_fn=collate,
        load_gbs=False,
        use_random_sampler=False,
    )
    return train_ds, train_dataloader, val_dataloader


def dummy_dataloader(cfg, train_ds):
    """A placeholder: Lightning's setup needs a loader of training rows, but only rollouts will create these."""
    batch_size = divide(cfg.model.global_batch_size, parallel_state.get_data_parallel_world_size())
    return torch.utils.data.DataLoader(train_ds, batch_size=batch_size)
