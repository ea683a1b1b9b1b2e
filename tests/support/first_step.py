"""The first step of a run with a tiny model, repeated from the same weights."""

from types import SimpleNamespace

import torch
from omegaconf import OmegaConf

from nemo_aligner.algorithms.rs import RSTrainer
from nemo_aligner.data.nlp.builders import build_dataloader, identity_collate
from nemo_aligner.distributed.timers import Timer
from nemo_aligner.generation.rollouts import RolloutGenerator
from nemo_aligner.generation.settings import GenerationSettings
from nemo_aligner.models.nlp.gpt.passes import PackedPasses
from nemo_aligner.rewards.functions.scorer import PythonRewardModel
from nemo_aligner.testing.tiny_models import convert_on_cpu
from tests.support.allocations import Allocations
from tests.support.fake_trainer import Checkpoints, Logger, Prompts
from tests.support.families import MODELS
from tests.support.loaded_rewards import load_reward_function
from tests.support.tiny import load_actor, save_tiny_llama

PROMPTS = [list(range(1, 1 + length)) for length in (3, 9, 6, 2)]
RS = {
    "sampling_params.use_greedy": False, "sampling_params.top_p": 0.9, "length_params.max_length": 6,
    "sampling_params.end_strings": list("abcdefghijklmnopqrstuvwxyz"), "length_params.min_length": 2,
    "training.max_tokens_per_pack": 40, "selection.train_on_truncated": True,
}  # fmt: skip


def reward(response_tokens):
    return [sum(tokens) % 7 for tokens in response_tokens]


class Step:
    """Runs the first step of a run, any number of times."""

    def __init__(self, folder, family="llama", backend="engine", **rs):
        model = {} if family == "llama" else MODELS[family]
        save_tiny_llama(folder / "hf", num_hidden_layers=len(model.get("hybrid_override_pattern", ".")), **model)
        archive, self.backend = convert_on_cpu(folder / "hf", folder / "model.nemo"), backend
        self.actor = load_actor(archive, rs={**RS, **rs}, micro_batch_size=2, global_batch_size=8)
        self.start = [each.detach().clone() for each in self.actor.parameters()]

    def trainer(self, rollout_dir=None) -> RSTrainer:
        actor = self.actor
        for parameter, start in zip(actor.parameters(), self.start, strict=True):
            parameter.data.copy_(start)
        actor.sampler.generator = RolloutGenerator(actor, GenerationSettings(self.backend, 8))
        actor.packed_passes = PackedPasses(actor, actor.packed_passes.settings)
        optimizer = torch.optim.SGD(actor.parameters(), lr=1.0)
        loop = {
            "max_epochs": 1, "max_steps": 1, "val_check_interval": 0, "save_interval": 0, "model_gbs": 8,
            "gradient_clip_val": 1e9, "model_mbs": 2, "rollout_batch_seq_length": None,
        }  # fmt: skip
        cfg = OmegaConf.create({"model": {"seed": 5, "data": {"num_workers": 0}}})
        loader = build_dataloader(cfg, Prompts(PROMPTS, ()), 0, 4, 4, collate_fn=identity_collate, load_gbs=False)
        trainer = RSTrainer(
            OmegaConf.create(loop), actor, optimizer, SimpleNamespace(step=lambda: None), loader, loader,
            Logger(), Checkpoints([]), Timer(None), 3, 2,
            PythonRewardModel(load_reward_function(f"{__name__}.reward"), actor.tokenizer), rollout_dir,
        )  # fmt: skip
        trainer.generate = lambda batches: self._noted(type(trainer).generate(trainer, batches))
        return trainer

    def _noted(self, rollouts):
        self.responses = [each.response.tolist() for each in rollouts]
        return rollouts

    def result(self) -> tuple[list, torch.Tensor]:
        """The responses, and the gradient, which is the change of the weights."""
        changes = [start - each.detach() for each, start in zip(self.actor.parameters(), self.start, strict=True)]
        return self.responses, torch.cat([x.flatten() for x in changes])

    def run(self, allocations: Allocations, rollout_dir=None) -> tuple[list, torch.Tensor]:
        trainer = self.trainer(rollout_dir)
        with allocations:
            trainer.fit()
        return self.result()


def assert_same(found, expected, site=None):
    assert found[0] == expected[0], site
    assert expected[1].any() and (found[1] - expected[1]).norm() <= 1e-5 * expected[1].norm(), site
