"""The section `model`: what this library needs of NeMo's settings, and those of adapters and of training."""

from typing import Annotated, Any, Literal

from pydantic import Field, NonNegativeFloat, NonNegativeInt, PositiveInt
from pydantic.dataclasses import dataclass

from nemo_aligner.common.settings import OpenSection, Section, check_needs, left_out, without_effect
from nemo_aligner.data.settings import DataSettings

MODULES = ("attention_qkv", "attention_dense", "mlp_fc1", "mlp_fc2")
# What a name in `target_modules` stands for.
TARGETS = {name: (name,) for name in MODULES} | {"attention": MODULES[:2], "mlp": MODULES[2:], "all": MODULES}
# Settings in `model.optim` that a distributed optimizer has and a plain one does not accept.
DISTRIBUTED_OPTIMIZER_KEYS = (
    "bucket_cap_mb", "contiguous_grad_buffer", "contiguous_param_buffer", "overlap_grad_sync", "overlap_param_sync",
    "grad_sync_dtype", "overlap_param_gather", "align_param_gather", "align_grad_reduce", "ddp_bucket_size",
    "average_in_collective", "check_for_nan_in_grad", "overlap_param_gather_with_optimizer_step",
)  # fmt: skip
LossNormalization = Literal["global_batch", "micro_batch"]
InitMethod = Literal["xavier", "normal", "kaiming", "zero"]


@dataclass(frozen=True)
class TrainingSettings(Section):
    """`model.rs.training`: how the actor trains on rollouts."""

    packing: bool = Field(True, description="sequence packing; False: padded batches, the slower reference")
    max_tokens_per_pack: PositiveInt | None = Field(
        None,
        description="token budget of a packed micro-batch. null: the size of a padded micro-batch, or twice that with "
        "fused layers and no activation checkpointing, which takes about the same memory. Lower values need less "
        "memory; higher values improve GPU utilization",
    )
    stream_adam_states: bool = Field(
        False, description="keep the optimizer state on the host and stream it through the GPU; less memory, slower"
    )

    def __post_init__(self):
        check_needs(("max_tokens_per_pack", self.max_tokens_per_pack is not None, "packing=True", self.packing))


@dataclass(frozen=True, kw_only=True)
class LoraSettings(Section):
    """`model.peft.lora_tuning`."""

    target_modules: list[Literal[tuple(TARGETS)]] = Field(
        min_length=1, examples=[["attention_qkv"]], description=f"layers to apply LoRA to: {', '.join(TARGETS)}"
    )
    adapter_dim: PositiveInt = Field(examples=[32], description="LoRA rank")
    alpha: float | None = Field(
        None, gt=0, description="adapter outputs are scaled by alpha / adapter_dim; null: alpha = adapter_dim"
    )
    adapter_dropout: float = Field(ge=0, lt=1, examples=[0.0], description="LoRA dropout probability")
    dropout_position: Literal["pre", "post"] = left_out("post", description="apply dropout before or after the adapter")
    column_init_method: InitMethod = Field("xavier", description="initialization of the LoRA A matrix")
    row_init_method: InitMethod = Field(
        "zero", description="initialization of the LoRA B matrix; with zero, training starts from the base model"
    )
    layer_selection: list[PositiveInt] | None = Field(
        None, min_length=1, description="layers to adapt, numbered from 1; null: all"
    )
    weight_tying: Literal[False, None] = Field(False, description="NeMo 2.0 cannot build tied adapters")
    position_embedding_strategy: None = Field(None, description="unsupported; applies to tied adapters")
    variant: Literal["nemo"] = left_out("nemo", description="separate adapters of fused layers are not supported")

    def __post_init__(self):
        if self.column_init_method == self.row_init_method == "zero":
            raise ValueError("column_init_method and row_init_method are both zero, so no gradient reaches them")

    @property
    def shapes(self) -> dict:
        """The settings that determine which adapter weights exist and how they are scaled."""
        return {
            "target_modules": sorted({module for name in self.target_modules for module in TARGETS[name]}),
            "adapter_dim": self.adapter_dim,
            "alpha": self.alpha or self.adapter_dim,
            "layer_selection": self.layer_selection and sorted(set(self.layer_selection)),
        }


@dataclass(frozen=True)
class RestoreFromCheckpoint(OpenSection):
    """`model.peft.restore_from_ckpt`."""

    checkpoint_dir: Any = without_effect(None)
    checkpoint_name: Any = without_effect(None)


@dataclass(frozen=True, kw_only=True)
class PeftSettings(OpenSection):
    """`model.peft`. Its `lora_tuning` is checked if the scheme is lora."""

    peft_scheme: Literal["none", "lora", None] = Field(
        "none",
        description="none: full fine-tuning; lora: LoRA, with any optim.name except distributed_fused_adam",
    )
    restore_from_path: str | None = Field(
        None, description="initial LoRA weights: the .nemo archive of an earlier LoRA run"
    )
    restore_from_ckpt: RestoreFromCheckpoint | None = None
    lora_tuning: LoraSettings | Any = Field(None, description="LoRA settings")

    def __post_init__(self):
        path = self.restore_from_path
        check_needs((f"restore_from_path={path}", path is not None, "peft_scheme=lora", self.peft_scheme == "lora"))


@dataclass(frozen=True, kw_only=True)
class ScheduleSettings(OpenSection):
    """`model.optim.sched`."""

    name: Any = Field(None, examples=["CosineAnnealing"], description="learning rate scheduler")
    warmup_steps: NonNegativeInt | None = Field(None, examples=[0], description="number of warmup steps")
    constant_steps: NonNegativeInt | None = Field(None, examples=[0], description="number of final steps at min_lr")
    max_steps: PositiveInt | None = left_out(None, description="length of the schedule; null: the whole run")
    min_lr: NonNegativeFloat = Field(0.0, examples=["${..lr}"], description="final learning rate")


@dataclass(frozen=True, kw_only=True)
class OptimizerSettings(OpenSection):
    """`model.optim`."""

    name: str = Field(
        min_length=1,
        examples=["distributed_fused_adam"],
        description="distributed_fused_adam needs Apex; mcore_distributed_optim and adamw work everywhere",
    )
    lr: NonNegativeFloat = Field(
        examples=[9e-7], description="learning rate; megatron-rs train chooses one by the size of the weights"
    )
    weight_decay: NonNegativeFloat = Field(0.0, examples=[0.1], description="AdamW weight decay")
    betas: Annotated[list[Annotated[float, Field(ge=0, lt=1)]], Field(min_length=2, max_length=2)] | None = Field(
        None, examples=[[0.9, 0.98]], description="AdamW betas"
    )
    eps: NonNegativeFloat = left_out(1e-8, description="AdamW epsilon")
    bucket_cap_mb: Any = Field(
        None, examples=[200], description="gradient bucket size of a distributed optimizer, in MB"
    )
    overlap_grad_sync: Any = Field(False, description="reduce gradients during the backward pass")
    contiguous_grad_buffer: Any = Field(
        None, examples=[True], description="distributed_fused_adam: keep gradients in one contiguous buffer"
    )
    contiguous_param_buffer: Any = Field(
        None, examples=[True], description="distributed_fused_adam: all-gather parameters in place"
    )
    overlap_param_gather_with_optimizer_step: Literal[False] = left_out(False, description="not supported")
    sched: ScheduleSettings = Field(
        ScheduleSettings(), description="learning rate schedule, in optimizer steps; constant by default"
    )


@dataclass(frozen=True, kw_only=True)
class ModelSettings(OpenSection):
    """`model`, to which an archive's own config belongs."""

    micro_batch_size: PositiveInt = Field(
        examples=[1], description="sequences per micro-batch on each replica; rs.training.packing may combine more"
    )
    global_batch_size: PositiveInt = Field(examples=[64], description="sequences per optimizer step, over all replicas")
    rampup_batch_size: Any = without_effect(None, examples=[])
    encoder_seq_length: PositiveInt = Field(examples=[4096], description="context length, in tokens")
    max_position_embeddings: Any = Field(
        None, examples=["${model.encoder_seq_length}"], description="size of the learned position table"
    )
    seed: int = Field(1234, ge=0, lt=2**32, description="random seed for shuffling and sampling")
    precision: Literal["bf16", "bf16-mixed", 32, "32", "32-true", 16, "16", "16-mixed", None] = Field(
        None, examples=["${trainer.precision}"], description="derived from trainer.precision; do not override"
    )
    megatron_amp_O2: bool | None = Field(
        False,
        examples=[True],
        description="with precision=bf16: model weights in bf16, master weights in float32",
    )
    tensor_model_parallel_size: PositiveInt = Field(1, description="tensor parallelism: GPUs per layer")
    pipeline_model_parallel_size: PositiveInt = Field(1, description="pipeline parallelism: number of stages")
    virtual_pipeline_model_parallel_size: PositiveInt | None = Field(
        None, description="split each pipeline rank's layers into this many chunks"
    )
    sequence_parallel: bool | None = Field(
        False, description="with tensor parallelism: split norms and dropout along the sequence"
    )
    context_parallel_size: Literal[1, None] = left_out(None, description="context parallelism is not supported")
    expert_model_parallel_size: PositiveInt | None = left_out(
        None, description="expert parallelism: replicas that share the experts of an MoE model; null: 1"
    )
    mcore_gpt: Literal[True] = Field(
        True, description="use Megatron-Core layers; NeMo's legacy layers are not supported"
    )
    dist_ckpt_format: Literal["zarr", "torch_dist"] = left_out(
        "torch_dist", description="has no effect: both formats are read, and torch_dist is written"
    )
    position_embedding_type: Literal["learned_absolute", "rope", "none"] = left_out(
        "learned_absolute", description="taken from the checkpoint"
    )
    window_size: list[int] | None = left_out(
        None, min_length=2, max_length=2, description="sliding attention window: tokens to the left and to the right"
    )
    activations_checkpoint_granularity: Literal["selective", "full", None] = left_out(
        None, description="activation checkpointing; selective: attention only; full: whole layers"
    )
    activations_checkpoint_method: str | None = left_out(None, description="with full checkpointing: uniform or block")
    activations_checkpoint_num_layers: int | None = left_out(
        None, description="with full checkpointing: layers per checkpoint"
    )
    reward_model_type: None = left_out(
        None, description="the checkpoint is a reward model, for examples/nlp/gpt/serve_reward_model.py"
    )
    overwrite_base_config: Any = Field(
        None,
        examples=[{"data": {"data_prefix": True}}],
        description="keys to remove from the checkpoint's config before these settings are merged into it",
    )
    data: DataSettings = Field(description="dataset settings")
    optim: OptimizerSettings = Field(description="optimizer settings")
    peft: PeftSettings | None = None


def has_adapters(model: ModelSettings) -> bool:
    """Whether LoRA adapters are trained instead of all weights."""
    return model.peft is not None and getattr(model.peft, "peft_scheme", None) == "lora"
