"""The library in one script: `load_from_nemo`, `RSTrainer` and `fit`.

For a whole run from Python in one call, use `nemo_aligner.train`, as quickstart.ipynb does.

    make model
    python examples/train_from_python.py pretrained_checkpoint.restore_from_path=models/SmolLM2-135M-Instruct.nemo

It teaches the model to add two numbers (configs/sums.yaml), on a CPU. Any setting can follow as `key=value`.
"""

from contextlib import closing

from nemo.core.config import hydra_runner
from nemo.utils.exp_manager import exp_manager
from omegaconf import DictConfig
from torch.utils.data import DataLoader

from nemo_aligner.algorithms.rs import RSTrainer
from nemo_aligner.data.nlp.builders import build_dataloader, build_train_valid_test_rlhf_datasets, identity_collate
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from nemo_aligner.rewards.build import build_reward
from nemo_aligner.utils import train_script_utils as setup
from nemo_aligner.utils.distributed import Timer
from nemo_aligner.utils.utils import load_and_override_model_config, load_from_nemo


@hydra_runner(config_path="../configs", config_name="sums")
def main(cfg: DictConfig) -> None:
    # The policy. Lightning's trainer only sets up the processes, the optimizer and the checkpoints.
    archive = cfg.pretrained_checkpoint.restore_from_path
    cfg.model = load_and_override_model_config(archive, cfg.model)
    lightning = setup.resolve_and_create_trainer(cfg, "rs")
    exp_manager(lightning, cfg.exp_manager)
    model = load_from_nemo(MegatronGPTRSModel, cfg.model, lightning, restore_path=archive)
    setup.init_peft(model, cfg.model)
    resumed = setup.retrieve_custom_trainer_state_dict(lightning)
    setup.init_distributed(lightning, model, cfg.model.get("transformer_engine", False))

    # The prompts: all of each split (-1), in micro-batches. On resuming, `load_state_dict` skips the consumed ones.
    rs, data = cfg.model.rs, cfg.model.data
    train, validation, _ = build_train_valid_test_rlhf_datasets(
        cfg.model, data.data_prefix, data.data_impl, data.splits_string, [-1, -1, -1], data.seq_length, cfg.model.seed,
        model.tokenizer,
    )  # fmt: skip
    options = {"consumed_samples": 0, "collate_fn": identity_collate, "load_gbs": False}
    train_loader = build_dataloader(cfg, train, mbs=rs.rollout_micro_batch_size, gbs=rs.num_rollout_samples, **options)
    val_loader = build_dataloader(
        cfg,
        validation,
        mbs=rs.val_rollout_micro_batch_size,
        gbs=rs.num_val_samples,
        use_random_sampler=False,
        **options,
    )

    # The optimizer. Lightning's setup asks for a data loader, but never reads it.
    setup.init_using_ptl(lightning, model, DataLoader(train), train)
    optimizer, scheduler = setup.extract_optimizer_scheduler_from_ptl_model(model)

    # The loop: sample, score, train on the best, repeat.
    with closing(build_reward(cfg, model.tokenizer)) as reward:
        trainer = RSTrainer(
            cfg=cfg.trainer.rs,
            model=model,
            optimizer=optimizer,
            scheduler=scheduler,
            train_dataloader=train_loader,
            val_dataloader=val_loader,
            logger=setup.CustomLoggerWrapper(lightning.loggers),
            ckpt_callback=setup.add_custom_checkpoint_callback(lightning, model),
            run_timer=Timer(cfg.exp_manager.max_time_per_run),
            num_rollouts_per_prompt=rs.num_rollouts_per_prompt,
            top_n_rollouts=rs.top_n_rollouts,
            rm=reward,
        )
        if resumed is not None:  # with exp_manager.resume_if_exists=True and a checkpoint
            trainer.load_state_dict(resumed)
        trainer.fit()


if __name__ == "__main__":
    main()
