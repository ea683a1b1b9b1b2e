"""A run's trainer, model and checkpoint callback, to save and restore checkpoints without training."""

from pathlib import Path

import nemo_aligner.compat.quiet_imports  # noqa: F401

# isort: split
import hydra
import torch
from megatron.core.dist_checkpointing.dict_utils import nested_values
from nemo.utils.exp_manager import exp_manager
from omegaconf import OmegaConf

from nemo_aligner.checkpoint.ranking import CALLBACK_STATE
from nemo_aligner.checkpoint.saving import RunCheckpoints, SaveOptions
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from nemo_aligner.models.restore import load_and_override_model_config, load_from_nemo
from nemo_aligner.run.setup import (
    add_custom_checkpoint_callback,
    init_distributed,
    init_peft,
    init_using_ptl,
    resolve_and_create_trainer,
)

ROOT = Path(__file__).resolve().parents[2]


def build(model_path: Path, folder: Path, overrides: list[str]):
    """Everything the training script sets up before its loop: the trainer, the policy and the checkpoint callback."""
    (folder / "prompts.jsonl").write_text('{"text": "one"}\n' * 16)
    OmegaConf.register_new_resolver("multiply", lambda x, y: x * y, replace=True)
    with hydra.initialize_config_dir(str(ROOT / "configs"), version_base=None):
        cfg = hydra.compose("quickstart", [
            f"pretrained_checkpoint.restore_from_path={model_path}", f"exp_manager.explicit_log_dir={folder / 'run'}",
            "model.data.data_prefix={train: [PROMPTS], validation: [PROMPTS], test: [PROMPTS]}".replace(
                "PROMPTS", str(folder / "prompts.jsonl")
            ),
            f"model.rs.reward.target={ROOT / 'examples/sentiment/reward.py'}:sentiment", "model.rs.num_val_samples=32",
            "exp_manager.checkpoint_callback_params.save_last=True", "+model.optim.sched.max_steps=100", *overrides,
        ])  # fmt: skip
    cfg.model = load_and_override_model_config(str(model_path), cfg.model)
    trainer = resolve_and_create_trainer(cfg, "rs")
    exp_manager(trainer, cfg.exp_manager)
    model = load_from_nemo(MegatronGPTRSModel, cfg.model, trainer, restore_path=str(model_path))
    init_peft(model, cfg.model)
    init_distributed(trainer, model)
    rows = [torch.zeros(1)] * 16
    init_using_ptl(trainer, model, torch.utils.data.DataLoader(rows), rows)
    optimizer = model.optimizers(use_pl_optimizer=False)
    for parameter in model.parameters():
        parameter.grad = torch.full_like(parameter, 1e-3)
    optimizer.step()
    optimizer.zero_grad()
    return trainer, model, add_custom_checkpoint_callback(trainer, model)


class Checkpoints:
    """Saves and restores a run."""

    def __init__(self, trainer, model, callback):
        self.trainer, self.model, self.callback, self.step = trainer, model, callback, 0
        self._empty_state = {name: getattr(callback, name, None) for name in CALLBACK_STATE}

    def save(self, is_train_end: bool = False, **metrics: float) -> None:
        self.step += 1
        counters = {name: torch.tensor(self.step) for name in ("step", "consumed_samples", "rs_optimization_step")}
        metrics = {name: torch.tensor(value) for name, value in metrics.items()}
        self.callback.custom_save({**counters, "epoch": torch.tensor(0), **metrics}, is_train_end=is_train_end)

    @property
    def saves(self):
        return self.callback.run_checkpoints

    def start_over(self, folder: Path) -> None:
        """Become a run that has saved nothing yet, and saves to `folder`."""
        vars(self.callback).update(self._empty_state, best_k_models={}, dirpath=str(folder))
        self.step = 0
        self.forget_saves()

    def forget_saves(self, best_can_resume: bool = True, **options) -> None:
        """Give the callback a new owner of its saves, as a new start of the run does."""
        self.callback.run_checkpoints = RunCheckpoints(self.callback, self.trainer, self.model, best_can_resume)
        self.saves.options = SaveOptions(**options)

    @property
    def path(self) -> Path:
        return Path(self.callback.last_model_path.removesuffix(self.callback.FILE_EXTENSION))

    def restore(self) -> None:
        """Restore as at the start of a resumed run."""
        connector = self.trainer._checkpoint_connector
        connector._restore_modules_and_callbacks(str(self.path))
        connector.restore_training_state()
        connector.resume_end()

    def state(self) -> list[torch.Tensor]:
        """The weights and the optimizer's moments (not copies)."""
        optimizer = self.model.optimizers(use_pl_optimizer=False)
        moments = [tensor for tensor in nested_values(optimizer.state_dict()["state"]) if tensor.ndim > 0]
        return [parameter.detach() for parameter in self.model.parameters()] + moments
