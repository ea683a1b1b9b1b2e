"""A local model as the source of rollouts, on all ranks of a job."""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import torch
from megatron.core import parallel_state
from nemo.collections.nlp.parts.nlp_overrides import NLPDDPStrategy
from pytorch_lightning import Trainer

from nemo_aligner.common.device import current_device
from nemo_aligner.common.log import warn_once
from nemo_aligner.common.precision import PRECISION, ROUNDING, Rounding, chosen_rounding, trainer_precision
from nemo_aligner.compat import cpu
from nemo_aligner.configuration.flags import COLLECTIVE_TIMEOUT
from nemo_aligner.data.chat.template import template_of
from nemo_aligner.data.nlp.prompt_tokens import prompt_ids, with_text
from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.distributed.launch.lightning import connect, trainer_for_launch
from nemo_aligner.distributed.launch.quiet_terminal import show_only_notes
from nemo_aligner.generation.completions import Detokenizer
from nemo_aligner.generation.environments import Environments
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.stream import RolloutStream
from nemo_aligner.models.nlp.gpt.direct_use import call_settings
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from nemo_aligner.offline.layout import layout_of
from nemo_aligner.offline.settings import Resources, Sampling
from nemo_aligner.run.policy import restore_policy


def join_job(resources: Resources) -> None:
    """Start the job's other processes, unless a launcher has done so, and connect all in a process group.

    A job with a single process needs neither.
    """
    show_only_notes()
    num_nodes, per_node = layout_of(resources)
    if num_nodes * per_node == 1:
        return
    if current_device().type == "cpu":
        cpu.enable()
    accelerator = current_device().type

    def build(plugins: list, devices: int) -> Trainer:
        return Trainer(
            strategy=NLPDDPStrategy(), plugins=plugins, logger=False, enable_checkpointing=False,
            accelerator=accelerator, num_nodes=num_nodes, devices=devices,
        )  # fmt: skip

    trainer = trainer_for_launch(build, per_node, accelerator != "cpu", resources.collective_timeout)
    trainer.strategy.launcher.launch(lambda: None, trainer=trainer)
    connect(trainer)


@contextlib.contextmanager
def local_model(
    archive: Path,
    sampling: Sampling,
    resources: Resources,
    tools: Environments | None,
    may_speculate: bool,
    sizes: tuple[int, int],
    precision: str | None = None,
    rounding: Rounding | None = None,
) -> Iterator["LocalModel"]:
    """Load a model from its archive, and yield it ready to sample within this context. All ranks must call this.

    Args:
        sizes: the tensor- and pipeline-parallel sizes, from `parallel_sizes`.
        precision, rounding: as the flags of these names; None is the default.
    """
    num_nodes, per_node = layout_of(resources)
    if parallel_state.is_initialized() and sizes != (
        parallel_state.get_tensor_model_parallel_world_size(),
        parallel_state.get_pipeline_model_parallel_world_size(),
    ):
        parallel_state.destroy_model_parallel()  # of the previous model
    overrides = (
        f"trainer.num_nodes={num_nodes}",
        f"trainer.devices={per_node}",
        f"++{COLLECTIVE_TIMEOUT}={resources.collective_timeout}",
        f"model.tensor_model_parallel_size={sizes[0]}",
        f"model.pipeline_model_parallel_size={sizes[1]}",
        f"model.global_batch_size={num_nodes * per_node}",
        "model.rs.length_params.min_length=0",
        f"model.rs.generation.speculative_samples={may_speculate}",
        f"{ROUNDING}={chosen_rounding(rounding)}",
        *([] if precision is None else [f"{PRECISION}={trainer_precision(precision)}"]),
    )
    policy = restore_policy(archive, overrides)
    with policy.sampler.sampling(call_settings(policy, sampling.params, sampling.max_length, sampling.seed), tools):
        yield LocalModel(policy, sampling)


class LocalModel:
    """A `RolloutSource` on a policy that is in inference mode."""

    def __init__(self, policy: MegatronGPTRSModel, sampling: Sampling):
        self._policy, self._detokenizer = policy, Detokenizer(policy.tokenizer, sampling.end_strings)
        self.tokenizer, self._longest = policy.tokenizer, policy.longest_prompt(sampling.max_length)
        self._needs: Mapping[Prompt, Need] = {}

    def prompt(self, index: int, record: dict) -> Prompt | str:
        record = with_text(record, self.tokenizer)
        tokens = prompt_ids(record["text"], self.tokenizer)
        if not 1 <= len(tokens) <= self._longest:
            return f"are left out: they are empty, or longer than the {self._longest} tokens that the model can read"
        return Prompt(torch.tensor(tokens), index, record)

    def begin_rollouts(
        self, batches: Sequence[Sequence[Prompt]], needs: Mapping[Prompt, Need], check: Callable[[], object]
    ) -> RolloutStream:
        self._needs = needs
        return self._policy.begin_rollouts(batches, needs, check)

    def parse(self, rollout: Rollout) -> bool:
        if not self._needs[rollout.prompt].includes(rollout.number):
            return False
        rollout.set_text(self._detokenizer.parse(rollout))
        record = rollout.prompt.record
        has_reasoning = "messages" in record and rollout.parsed.answer.reasoning
        if has_reasoning and template_of(self.tokenizer).reasoning_field(record.get("chat_template_kwargs")) is None:
            warn_once(
                "this model's chat template drops the reasoning of finished turns. It is kept in the examples, and "
                "`megatron-rs train --rollouts` trains on it, but other trainers need a template that shows it"
            )
        return True
