"""The section `model`: what this library needs of NeMo's settings, and those of adapters and of training."""

from typing import Annotated, Any, Literal

from pydantic import Field, NonNegativeFloat, NonNegativeInt, PositiveInt
from pydantic.dataclasses import dataclass

from nemo_aligner.data.settings import DataSettings
from nemo_aligner.settings import OpenSection, Section, check_needs, left_out, without_effect

MODULES = ("attention_qkv", "attention_dense", "mlp_fc1", "mlp_fc2")
# What a name in `target_modules` stands for.
TARGETS = {name: (name,) for name in MODULES} | {"attention": MODULES[:2], "mlp": MODULES[2:], "all": MODULES}
# Settings in `model.optim` that a distributed optimizer has and a plain one does not accept.
DISTRIBUTED_OPTIMIZER_KEYS = (
    "bucket_cap_mb", "contiguous_grad_buffer", "contiguous_param_buffer", "overlap_grad_sync", "overlap_param_sync",
    "grad_sync_dtype", "overlap_param_gather", "align_param_gather", "align_grad_reduce", "ddp_bucket_size",
    "average_in_collective", "check_for_nan_in_grad", "overlap_param_gather_with_optimizer_step",
)  # fmt: skip
InitMethod = Literal["xavier", "normal", "kaiming", "zero"]


@dataclass(frozen=True)
class TrainingSettings(Section):
    """`model.rs.training`: how the actor trains on rollouts."""

    packing: bool = Field(
        True, description="no padding, log-probs of response tokens only; False: the slower reference"
    )
    max_tokens_per_pack: PositiveInt | None = Field(
        None,
        description="null: as many as a padded micro-batch, or twice as many where layers are fused and not "
        "recomputed, which takes about the same memory. Fewer tokens need less memory; more keep a GPU busier",
    )
    stream_adam_states: bool = Field(
        False, description="stream the optimizer's state through the GPU in its step; less memory, slower"
    )

    def __post_init__(self):
        check_needs(("max_tokens_per_pack", self.max_tokens_per_pack is not None, "packing=True", self.packing))


@dataclass(frozen=True, kw_only=True)
class LoraSettings(Section):
    """`model.peft.lora_tuning`."""

    target_modules: list[Literal[tuple(TARGETS)]] = Field(
        min_length=1, examples=[["attention_qkv"]], description=f"the layers that get adapters: {', '.join(TARGETS)}"
    )
    adapter_dim: PositiveInt = Field(examples=[32], description="rank of the adapters")
    alpha: float | None = Field(
        None, gt=0, description="adapter outputs are scaled by alpha / adapter_dim; null: alpha = adapter_dim"
    )
    adapter_dropout: float = Field(
        ge=0, lt=1, examples=[0.0], description="share of the adapters' outputs that training leaves out"
    )
    dropout_position: Literal["pre", "post"] = left_out("post", description="before or behind the adapter")
    column_init_method: InitMethod = Field("xavier", description="how the first matrix of an adapter begins")
    row_init_method: InitMethod = Field(
        "zero", description="how the second one does; zero leaves the model as it is at first"
    )
    layer_selection: list[PositiveInt] | None = Field(None, min_length=1, description="numbers from 1 on; null: all")
    weight_tying: Literal[False, None] = Field(False, description="NeMo 2.0 cannot build tied adapters")
    position_embedding_strategy: None = Field(None, description="it is for tied adapters")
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
        description="none: train all weights; lora: train adapters, with any optim.name but distributed_fused_adam",
    )
    restore_from_path: str | None = Field(
        None, description="start from these adapters: the .nemo that a lora run wrote"
    )
    restore_from_ckpt: RestoreFromCheckpoint | None = None
    lora_tuning: LoraSettings | Any = Field(None, description="the adapters")

    def __post_init__(self):
        path = self.restore_from_path
        check_needs((f"restore_from_path={path}", path is not None, "peft_scheme=lora", self.peft_scheme == "lora"))


@dataclass(frozen=True, kw_only=True)
class ScheduleSettings(OpenSection):
    """`model.optim.sched`."""

    name: Any = Field(None, examples=["CosineAnnealing"], description="the form of the schedule")
    warmup_steps: NonNegativeInt | None = Field(None, examples=[0], description="in which the rate rises from 0")
    constant_steps: NonNegativeInt | None = Field(None, examples=[0], description="how long min_lr is held at the end")
    max_steps: PositiveInt | None = left_out(None, description="its length; null: that of the run")
    min_lr: NonNegativeFloat = Field(0.0, examples=["${..lr}"], description="the rate at the end")


@dataclass(frozen=True, kw_only=True)
class OptimizerSettings(OpenSection):
    """`model.optim`."""

    name: str = Field(
        min_length=1,
        examples=["distributed_fused_adam"],
        description="distributed_fused_adam needs Apex; mcore_distributed_optim and adamw work everywhere",
    )
    lr: NonNegativeFloat = Field(
        examples=[9e-7], description="learning rate; megatron-rs train chooses one by the model's size"
    )
    weight_decay: NonNegativeFloat = Field(0.0, examples=[0.1], description="of AdamW")
    betas: Annotated[list[Annotated[float, Field(ge=0, lt=1)]], Field(min_length=2, max_length=2)] | None = Field(
        None, examples=[[0.9, 0.98]], description="two numbers, of AdamW"
    )
    eps: NonNegativeFloat = left_out(1e-8, description="keeps the optimizer from dividing by zero")
    bucket_cap_mb: Any = Field(
        None, examples=[200], description="MB of gradients that a distributed optimizer reduces together"
    )
    overlap_grad_sync: Any = Field(False, description="reduce gradients during the backward pass")
    contiguous_grad_buffer: Any = Field(
        None, examples=[True], description="of Apex's distributed optimizer: gradients in one piece of memory"
    )
    contiguous_param_buffer: Any = Field(
        None, examples=[True], description="of the same: gather parameters directly into place"
    )
    overlap_param_gather_with_optimizer_step: Literal[False] = left_out(False, description="not supported")
    sched: ScheduleSettings = Field(
        ScheduleSettings(), description="in optimizer steps; by default the rate is constant"
    )


@dataclass(frozen=True, kw_only=True)
class ModelSettings(OpenSection):
    """`model`, to which an archive's own config belongs."""

    micro_batch_size: PositiveInt = Field(
        examples=[1], description="rows that each replica trains on at a time; rs.training.packing may combine more"
    )
    global_batch_size: PositiveInt = Field(
        examples=[64], description="responses of an optimizer step, over all replicas"
    )
    rampup_batch_size: Any = without_effect(None, examples=[])
    encoder_seq_length: PositiveInt = Field(examples=[4096], description="the model's context, in tokens")
    max_position_embeddings: Any = Field(
        None, examples=["${model.encoder_seq_length}"], description="positions of a model that learns them"
    )
    seed: int = Field(1234, ge=0, lt=2**32, description="determines the order of prompts and the sampling")
    precision: Literal["bf16", "bf16-mixed", 32, "32", "32-true", 16, "16", "16-mixed", None] = Field(
        None, examples=["${trainer.precision}"], description="must stay so"
    )
    megatron_amp_O2: bool | None = Field(
        False,
        examples=[True],
        description="with precision=bf16: keep the model's weights in bf16, and the optimizer's in float32",
    )
    tensor_model_parallel_size: PositiveInt = Field(1, description="GPUs that share each layer")
    pipeline_model_parallel_size: PositiveInt = Field(1, description="GPUs that have some of the layers each")
    virtual_pipeline_model_parallel_size: PositiveInt | None = Field(
        None, description="split each pipeline rank's layers into this many chunks"
    )
    sequence_parallel: bool | None = Field(
        False, description="with tensor parallelism: split norms and dropout along the sequence"
    )
    context_parallel_size: Literal[1, None] = left_out(None, description="context parallelism is not supported")
    expert_model_parallel_size: PositiveInt | None = left_out(
        None, description="replicas that train some of a mixture's experts each; null: 1"
    )
    mcore_gpt: Literal[True] = Field(True, description="NeMo's own layers are not supported")
    dist_ckpt_format: Literal["zarr", "torch_dist"] = left_out("torch_dist", description="of checkpoints and archives")
    position_embedding_type: Literal["learned_absolute", "rope", "none"] = left_out(
        "learned_absolute", description="that of the archive"
    )
    window_size: list[int] | None = left_out(
        None, min_length=2, max_length=2, description="how many tokens to the left and to the right are seen"
    )
    activations_checkpoint_granularity: Literal["selective", "full", None] = left_out(
        None, description="compute activations twice instead of keeping them: those of attention, or all"
    )
    activations_checkpoint_method: str | None = left_out(None, description="with full: uniform or block")
    activations_checkpoint_num_layers: int | None = left_out(
        None, description="with full: layers that are done together"
    )
    reward_model_type: None = left_out(
        None, description="the checkpoint is a reward model, for examples/nlp/gpt/serve_reward_model.py"
    )
    overwrite_base_config: Any = Field(
        None,
        examples=[{"data": {"data_prefix": True}}],
        description="what to remove from the checkpoint's config before these settings are merged into it",
    )
    data: DataSettings = Field(description="the prompts")
    optim: OptimizerSettings = Field(description="the optimizer")
    peft: PeftSettings | None = None
