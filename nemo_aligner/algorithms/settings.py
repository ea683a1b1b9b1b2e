"""The sections `trainer.rs`, the loop, and `model.rs`, the rollouts that it trains on."""

from typing import Annotated

from pydantic import BeforeValidator, Field, NonNegativeFloat, NonNegativeInt, PositiveInt, ValidationInfo
from pydantic.dataclasses import dataclass

from nemo_aligner.common.precision import Rounding
from nemo_aligner.common.settings import NULL_IS_EMPTY, OpenSection, Section, check_multiple, check_needs
from nemo_aligner.environments.settings import EnvironmentSettings
from nemo_aligner.generation.settings import GenerationSettings, LengthSettings, SamplingParams, SamplingSettings
from nemo_aligner.models.settings import LossNormalization, TrainingSettings
from nemo_aligner.rewards.settings import RewardFunction, WeightedReward
from nemo_aligner.sampling.settings import AcceptSettings, RetrySettings, SelectionSettings


def _as_in_training(section, others: ValidationInfo):
    """The section `val_sampling_params` with the values of `sampling_params` in place of its nulls."""
    if not isinstance(section, dict | None):
        return section
    own = {key: value for key, value in (section or {}).items() if value is not None}
    of_training = others.data.get("sampling_params", SamplingParams())  # missing if it is wrong itself
    return {**{name: getattr(of_training, name) for name in SamplingParams.__annotations__}, **own}


@dataclass(frozen=True, kw_only=True)
class LoopSettings(OpenSection):
    """`trainer.rs`."""

    max_epochs: PositiveInt = Field(examples=[1], description="number of passes over the training set")
    max_steps: int = Field(
        -1,
        ge=-1,
        description="maximum number of RS steps, not counting model.rs.sft_steps; -1: limited by max_epochs",
    )
    max_minutes: float | None = Field(
        None,
        gt=0,
        description="time budget of each start: the run finishes with the last step that fits, and takes at least one",
    )
    val_check_interval: int = Field(examples=[10], description="RS steps between validations; 0: never validate")
    # runs of the original had no first validation
    val_at_start: bool = Field(
        False, examples=[True], description="also validate before the first step, unless val_check_interval is 0"
    )
    val_greedy: bool = Field(
        False,
        description="also score one greedy response per validation prompt, before the first step and after the last",
    )
    save_interval: int = Field(
        examples=["${.val_check_interval}"],
        description="RS steps between checkpoints, a multiple of val_check_interval; 0: one at the end",
    )
    stop_at_reward: float | None = Field(None, description="early stopping: end the run at this mean validation reward")
    patience: PositiveInt | None = Field(
        None, description="early stopping: end the run after this many validations without improvement"
    )
    best_can_resume: bool = Field(
        True, description="the best checkpoint includes the optimizer state; False: only weights, a third of the size"
    )
    check_disk: bool = Field(
        True,
        description="refuse a run whose final model does not fit on the disk, and skip checkpoints that need its space",
    )
    disk_wait_minutes: NonNegativeFloat = Field(
        30.0, description="how long a run waits for disk space at its end, if its weights are only in memory"
    )
    max_idle_steps: PositiveInt | None = Field(
        None,
        description="fail if this many steps from the start, or all steps, have trained on nothing; null: never",
    )
    collective_timeout_minutes: float = Field(
        30.0,
        gt=0,
        description="how long a rank waits for the others in a collective before it fails; it must exceed the longest "
        "wait for a reward, a checkpoint or a slower replica",
    )
    report: bool = Field(True, description="write <log dir>/report.html at each validation and at the end")
    profile: Annotated[int, BeforeValidator(lambda steps: int(steps) if steps is True else steps or 0)] = Field(
        0,
        ge=0,
        le=5,
        examples=[False],
        description="true: trace one RS step, after one warm-up step, into <log dir>/profile; 2 to 5: trace that "
        "many steps",
    )
    gradient_clip_val: float | None = Field(1.0, description="maximum 2-norm of the gradient; null or 0: no clipping")
    model_gbs: int | None = Field(
        None,
        examples=["${model.global_batch_size}"],
        description="derived from model.global_batch_size; do not override",
    )
    model_mbs: int | None = Field(
        None, examples=["${model.micro_batch_size}"], description="derived from model.micro_batch_size; do not override"
    )
    rollout_batch_seq_length: PositiveInt | None = Field(
        None, description="minimum padded width of training rows, to keep shapes constant"
    )

    def __post_init__(self):
        if self.val_check_interval > 0:  # every checkpoint is to have its validation metrics
            check_multiple({"save_interval": self.save_interval}, {"val_check_interval": self.val_check_interval})
        needed = ("val_check_interval, the steps between validations", self.val_check_interval > 0)
        check_needs(
            (f"stop_at_reward={self.stop_at_reward}", self.stop_at_reward is not None, *needed),
            (f"patience={self.patience}", self.patience, *needed),
        )


@dataclass(frozen=True, kw_only=True)
class MemorySettings(Section):
    """`memory`: what the memory plan assumes."""

    reserved_gib: NonNegativeFloat | None = Field(
        None,
        description="GiB of each GPU that the plan and the KV cache leave to other processes, such as a reward model",
    )
    longest_prompt: PositiveInt | None = Field(
        None,
        description="tokens of the longest prompt, with its response if the data has responses; null: max_length",
    )


@dataclass(frozen=True, kw_only=True)
class RSSettings(OpenSection):
    """`model.rs`. What is marked `exclude` does not affect results; checkpoints store the rest."""

    num_rollout_samples: PositiveInt = Field(examples=[512], description="prompts per RS step")
    num_rollouts_per_prompt: PositiveInt = Field(examples=[4], description="responses to sample per prompt")
    top_n_rollouts: PositiveInt = Field(examples=[1], description="responses per prompt to train on")
    max_rollouts_per_prompt: PositiveInt | None = Field(
        None,
        description="sampling budget per prompt for adaptive sampling, in place of num_rollouts_per_prompt. Sampling "
        "stops once top_n_rollouts responses reach accept.at_least. The reward must score each response independently",
    )
    sft_steps: NonNegativeInt = Field(0, description="SFT steps on the reference answers, before rejection sampling")
    sft_batch_size: PositiveInt | None = Field(
        None, description="most prompts per optimizer update in the SFT warm-up; null: as in the other steps"
    )
    sft_lr: NonNegativeFloat | None = Field(
        None, description="learning rate of the SFT warm-up, on the same schedule; null: model.optim.lr"
    )
    relative_lr: NonNegativeFloat | None = Field(
        None,
        description="megatron-rs train sets model.optim.lr to this multiple of the RMS of the model's weights; a "
        "script reads only model.optim.lr",
    )
    rollout_micro_batch_size: PositiveInt = Field(
        exclude=True,
        examples=[8],
        description="prompts whose responses are scored together; it does not size the engine's batch",
    )
    forward_micro_batch_size: int | None = Field(
        exclude=True, examples=["${.rollout_micro_batch_size}"], description="has no effect"
    )
    val_rollout_micro_batch_size: PositiveInt | None = Field(
        None,
        exclude=True,
        examples=["${.rollout_micro_batch_size}"],
        description="validation prompts whose responses are scored together",
    )
    num_val_samples: PositiveInt = Field(
        exclude=True, examples=["${.num_rollout_samples}"], description="prompts per validation"
    )
    num_val_rollouts_per_prompt: PositiveInt = Field(
        1,
        exclude=True,
        description="more than 1: also report pass@1 and pass@k (a reward of 1 passes, or of accept.at_least)",
    )
    offload_adam_states: bool = Field(
        exclude=True,
        examples=[True],
        description="keep a distributed optimizer's state in host memory while generating",
    )
    loss_normalization: LossNormalization = Field(
        "global_batch",
        description="global_batch: mean over all response tokens; micro_batch: mean of the micro-batch means",
    )
    rounding: Rounding = Field(
        "nearest",
        description="how weights are rounded to bf16 when they are loaded, updated and exported. stochastic keeps "
        "small updates, and is chosen wherever the optimizer allows it; nearest loses them",
    )
    reward: Annotated[RewardFunction, NULL_IS_EMPTY] = Field(
        RewardFunction(),
        description="a built-in grader, or a Python function whose parameters name its inputs: prompts, responses "
        "(or completions), dataset columns and more. For example: def reward(completions, answer, **kwargs)",
    )
    rewards: dict[str, WeightedReward] | None = Field(
        None,
        min_length=1,
        description="instead of reward, a weighted sum of several, each logged under its name: {<name>: {weight: 1.0, "
        "target: ..., kwargs: ...}, <name>: {weight: 0.5, remote_rm: {...}}}. A remote_rm here has the keys of the "
        'top-level section remote_rm, or is "${remote_rm}" itself',
    )
    environment: Annotated[EnvironmentSettings, NULL_IS_EMPTY] = Field(
        EnvironmentSettings(),
        description="tools and environments for multi-turn episodes; only the model's own tokens are trained on",
    )
    accept: Annotated[AcceptSettings, NULL_IS_EMPTY] = Field(
        AcceptSettings(), description="train only on accepted responses; prompts without one are skipped"
    )
    retry: Annotated[RetrySettings, NULL_IS_EMPTY] = Field(
        RetrySettings(), description="further samples for unsolved prompts with short responses, such as labels"
    )
    selection: Annotated[SelectionSettings, NULL_IS_EMPTY] = Field(
        SelectionSettings(), description="how responses are selected for training"
    )
    sampling_params: SamplingSettings = Field(description="sampling parameters")
    val_sampling_params: Annotated[SamplingParams, BeforeValidator(_as_in_training)] = Field(
        None,
        validate_default=True,
        exclude=True,
        examples=[None],
        description="sampling parameters for validation; null: as in sampling_params",
    )
    length_params: LengthSettings
    generation: Annotated[GenerationSettings, NULL_IS_EMPTY] = Field(GenerationSettings(), exclude=True)
    training: Annotated[TrainingSettings, NULL_IS_EMPTY] = Field(TrainingSettings(), exclude=True)
    memory: Annotated[MemorySettings, NULL_IS_EMPTY] = Field(
        MemorySettings(), exclude=True, description="inputs of the memory plan"
    )

    def __post_init__(self):
        at_least, reward, names = self.accept.at_least, self.accept.reward, list(self.rewards or ())
        asked = [reward] if isinstance(reward, str) else reward or []
        accepts, packs = at_least is not None, self.training.max_tokens_per_pack is not None
        by_global_batch = self.loss_normalization == "global_batch"
        most, selection = self.max_rollouts_per_prompt, self.selection
        is_greedy = self.sampling_params.use_greedy
        by_need = f"max_rollouts_per_prompt={most}"
        one_of = f"one of {', '.join(names)}" if names else "null, as there is a single reward"
        signed = f"selection.method={selection.method}", selection.method != "raft"
        penalty = f"selection.kl_penalty={selection.kl_penalty:g}", selection.kl_penalty > 0
        truncated = "selection.train_on_truncated (--train-on-truncated)", selection.train_on_truncated
        retries = f"retry.rounds={self.retry.rounds}", self.retry.rounds > 0
        splits_warm_up = self.sft_steps > 0 and self.sft_batch_size is not None
        has_choice = self.num_rollouts_per_prompt > self.top_n_rollouts and not is_greedy
        check_needs(
            (*penalty, "a fixed number of samples to rank: -n without --keep (max_rollouts_per_prompt=null)", not most),
            (*penalty, "selection.method=raft and at_random=False", not (signed[1] or selection.at_random)),
            (*penalty, "more samples per prompt (-n) than are trained on, and a temperature above 0", has_choice),
            (*penalty, "a run without SFT steps: run SFT first, and start from its output", self.sft_steps == 0),
            (*truncated, "a run without tools or an environment", not self.environment.is_in_use),
            (*retries, "a run without tools or an environment", not self.environment.is_in_use),
            (*retries, "selection.method=raft, as retries bias the pass rate", not signed[1]),
            ("selection.skip_unsolved", selection.skip_unsolved, "loss_normalization=global_batch", by_global_batch),
            (*signed, "accept.at_least: the reward of a correct response", accepts),
            (*signed, "top_n_rollouts of 2 or more, for a correct and a wrong response", self.top_n_rollouts > 1),
            (*signed, "max_rollouts_per_prompt=null, as adaptive sampling biases the pass rate", most is None),
            (*signed, "selection.distinct=False and at_random=False", not (selection.distinct or selection.at_random)),
            (
                "reward.target",
                self.reward.target,
                "rewards=null: unset it, or make it one of the rewards",
                not names,
            ),
            (f"accept.reward={reward}", reward, "accept.at_least: what it must reach", accepts),
            (f"accept.reward={reward}", reward, f"to be {one_of}", {*asked} <= {*names}),
            (
                f"accept.at_least={at_least}",
                accepts and len(names) > 1,
                f"accept.reward, {one_of}: name the reward that it applies to, as in --min-reward NAME={at_least}",
                reward,
            ),
            (by_need, most, "accept.at_least: the reward of a correct response", accepts),
            (by_need, most, "sampling_params.use_greedy=False: greedy responses are all alike", not is_greedy),
            (by_need, most, f"to be at least top_n_rollouts={self.top_n_rollouts}", (most or 0) >= self.top_n_rollouts),
            (
                "selection.skip_always_solved",
                selection.skip_always_solved,
                "accept.at_least: the reward of a correct response",
                accepts,
            ),
            (
                "environment",
                self.environment.is_in_use,
                "generation.backend=engine, which supports tool calls",
                self.generation.backend == "engine",
            ),
            (
                "environment",
                self.environment.is_in_use,
                "sft_steps=0, as these would teach answers without tools (--rollouts learns conversations with calls)",
                self.sft_steps == 0,
            ),
            # which responses there are besides the right ones depends on how fast they come
            (
                "selection.skip_always_solved",
                selection.skip_always_solved,
                "max_rollouts_per_prompt=null",
                most is None,
            ),
            ("selection.at_random", selection.at_random, "max_rollouts_per_prompt=null", most is None),
            # some micro-batches may then be empty, or of different sizes
            ("accept.at_least", accepts, "loss_normalization=global_batch", by_global_batch),
            ("sft_batch_size", splits_warm_up, "loss_normalization=global_batch", by_global_batch),
            ("training.max_tokens_per_pack", packs, "loss_normalization=global_batch", by_global_batch),
        )
