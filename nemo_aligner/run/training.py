"""A training run, from its configuration to its end."""

from pathlib import Path

import torch
from megatron.core import parallel_state
from megatron.core.utils import divide
from nemo.utils.exp_manager import exp_manager
from nemo.utils.get_rank import is_global_rank_zero
from omegaconf import DictConfig, OmegaConf

from nemo_aligner.algorithms.rs import RSTrainer
from nemo_aligner.algorithms.run_settings import NUM_PROMPTS, has_same_data
from nemo_aligner.algorithms.settings import LoopSettings
from nemo_aligner.checkpoint.archive import KEY, naming
from nemo_aligner.compat.offline_wandb import repeat_curves
from nemo_aligner.data.nlp.builders import (
    build_dataloader,
    build_train_valid_test_rlhf_datasets,
    identity_collate,
)
from nemo_aligner.data.nlp.held_out import KeptPrompts
from nemo_aligner.distributed.agreement import is_replica_source
from nemo_aligner.distributed.rank_failure import end_all_ranks_on_error
from nemo_aligner.distributed.timers import Timer
from nemo_aligner.environments.pool import pool_of
from nemo_aligner.environments.settings import KEY as ENVIRONMENT
from nemo_aligner.environments.settings import EnvironmentSettings
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from nemo_aligner.models.restore import load_and_override_model_config, load_from_nemo
from nemo_aligner.rewards.build import build_reward
from nemo_aligner.run.command_line import exit_on_config_error
from nemo_aligner.run.memory import check_room
from nemo_aligner.run.overview import tell_beginning, tell_end
from nemo_aligner.run.pretrained import archive_for_run
from nemo_aligner.run.quiet_terminal import show_only_notes
from nemo_aligner.run.run_lock import hold_log_dir
from nemo_aligner.run.setup import (
    CustomLoggerWrapper,
    add_custom_checkpoint_callback,
    exit_on_reward_error,
    extract_optimizer_scheduler_from_ptl_model,
    init_distributed,
    init_peft,
    init_using_ptl,
    join_started_processes,
    resolve_and_create_trainer,
    retrieve_custom_trainer_state_dict,
)


def run(cfg: DictConfig) -> bool:
    """`train`, in which an error ends all ranks, and one that the user can mend is a single line."""
    with exit_on_config_error(), exit_on_reward_error(), end_all_ranks_on_error():
        show_only_notes()
        return train(cfg)


def train(cfg: DictConfig) -> bool:
    """Train as configs/gpt_rs_actor.yaml describes. Returns whether all steps are done."""
    restore_path = _pretrained(cfg)
    cfg.model = load_and_override_model_config(restore_path, cfg.model)
    trainer = resolve_and_create_trainer(cfg, "rs")
    check_room(cfg)
    join_started_processes(trainer)
    known_dir = cfg.exp_manager.get("explicit_log_dir")
    if known_dir is not None:
        hold_log_dir(known_dir)  # must come before NeMo moves an earlier run's files within it
    log_dir = exp_manager(trainer, cfg.exp_manager)
    if known_dir is None:
        hold_log_dir(log_dir)
    logger = CustomLoggerWrapper(trainer.loggers)

    model = load_from_nemo(MegatronGPTRSModel, cfg.model, trainer, strict=True, restore_path=restore_path)
    init_peft(model, cfg.model)
    resumed_state = retrieve_custom_trainer_state_dict(trainer)
    init_distributed(trainer, model, cfg.model.get("transformer_engine", False))

    train_ds, train_dataloader, val_dataloader = build_data(cfg, model, resumed_state, log_dir)
    init_using_ptl(trainer, model, dummy_dataloader(cfg, train_ds), train_ds)
    del model._train_dl  # the dummy is no longer needed
    optimizer, scheduler = extract_optimizer_scheduler_from_ptl_model(model)
    ckpt_callback = add_custom_checkpoint_callback(trainer, model, LoopSettings.view(cfg.trainer.rs).best_can_resume)
    if resumed_state is not None and is_global_rank_zero():
        repeat_curves(trainer.loggers, log_dir)
    logger.log_hyperparams(OmegaConf.to_container(cfg))

    rm = build_reward(cfg, model.tokenizer)
    tools = model.environments = pool_of(EnvironmentSettings.of(cfg.model.rs.get("environment"), ENVIRONMENT))
    if tools is not None and not is_replica_source():
        tools.close()  # this rank calls none
    rs_trainer = RSTrainer(
        cfg=cfg.trainer.rs,
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        train_dataloader=train_dataloader,
        val_dataloader=val_dataloader,
        logger=logger,
        ckpt_callback=ckpt_callback,
        run_timer=Timer(cfg.exp_manager.get("max_time_per_run")),
        num_rollouts_per_prompt=cfg.model.rs.num_rollouts_per_prompt,
        top_n_rollouts=cfg.model.rs.top_n_rollouts,
        rm=rm,
        rollout_dir=log_dir / "rollouts",
    )
    if resumed_state is not None:
        rs_trainer.load_state_dict(resumed_state)
    tell_beginning(cfg, model, rs_trainer, log_dir)
    try:
        rs_trainer.fit()
    finally:
        rm.close()
        if tools is not None and not tools.is_closed:
            tools.close()
    is_complete = rs_trainer.step >= rs_trainer.max_steps
    if is_complete and is_global_rank_zero():
        tell_end(cfg, log_dir)
    return is_complete


def _pretrained(cfg: DictConfig) -> str | None:
    """The archive to start from, which takes the place of another model in `cfg`."""
    given = OmegaConf.select(cfg, "pretrained_checkpoint.restore_from_path")
    if given is None:
        return None
    manager = cfg.exp_manager
    folder = manager.get("explicit_log_dir") or Path(manager.get("exp_dir") or "nemo_experiments", str(manager.name))
    with naming(KEY):
        cfg.pretrained_checkpoint.restore_from_path = str(archive_for_run(str(given), Path(folder)))
    return cfg.pretrained_checkpoint.restore_from_path


def build_data(cfg, model, resumed_state, log_dir):
    """The training prompts, their dataloader, and the dataloader of the validation prompts."""
    rs = cfg.model.rs
    stored = (resumed_state or {}).get("settings")
    kept = KeptPrompts(
        Path(log_dir, "rollouts", "held_out"),
        is_resumed=stored is not None and has_same_data(stored, cfg.model),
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
    validation_ds.count_over_long()
    train_dataloader = build_dataloader(
        cfg=cfg,
        dataset=train_ds,
        consumed_samples=0 if resumed_state is None else resumed_state["consumed_samples"],
        mbs=rs.rollout_micro_batch_size,
        gbs=rs.num_rollout_samples,
        collate_fn=identity_collate,
        load_gbs=False,
    )
    val_dataloader = build_dataloader(
        cfg=cfg,
        dataset=validation_ds,
        consumed_samples=0,
        mbs=rs.val_rollout_micro_batch_size,
        gbs=rs.num_val_samples,
        collate_fn=identity_collate,
        load_gbs=False,
        use_random_sampler=False,
    )
    return train_ds, train_dataloader, val_dataloader


def dummy_dataloader(cfg, train_ds):
    """A placeholder: Lightning's setup needs a loader of training rows, but only rollouts will create these."""
    batch_size = divide(cfg.model.global_batch_size, parallel_state.get_data_parallel_world_size())
    return torch.utils.data.DataLoader(train_ds, batch_size=batch_size)
