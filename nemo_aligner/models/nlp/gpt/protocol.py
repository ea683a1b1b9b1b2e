"""`Policy`: what the modules beside `MegatronGPTRSModel` may use of it, as they cannot import the class itself."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import torch
from megatron.core import ModelParallelConfig
from megatron.core.transformer import TransformerConfig
from nemo.collections.common.tokenizers.tokenizer_spec import TokenizerSpec

from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.generation.environments import Environments
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.request import SamplingRequest
from nemo_aligner.generation.stream import RolloutStream
from nemo_aligner.models.nlp.gpt.direct_settings import DirectSettings
from nemo_aligner.models.nlp.gpt.length_strategy import GeneratingModel
from nemo_aligner.models.nlp.gpt.randomness import Randomness
from nemo_aligner.models.nlp.gpt.reference import ReferenceWeights
from nemo_aligner.optim.learner import Sampling
from nemo_aligner.optim.step import SteppedModel


class PolicySampler(Sampling, Protocol):
    """The part of `Sampler` that other modules use."""

    changes: Mapping[str, Any]
    num_responses: Counter[tuple[int, ...]]

    def request(self) -> SamplingRequest: ...

    def forget_modes(self) -> None: ...


class Policy(SteppedModel, GeneratingModel, Protocol):
    """`MegatronGPTRSModel`."""

    # The library's state
    randomness: Randomness
    direct_settings: DirectSettings
    fixed_settings: dict[str, Any]
    environments: Environments | None
    reference_weights: ReferenceWeights | None
    weight_rms: float | None
    restored_from: str | None
    base_checksums: list[int] | None
    whole_archives: set[str]
    loop_id: str | None
    is_saving_archive: bool
    is_building_optimizer: bool
    rs_trainer_state: dict[str, int] | None
    rs_extra_state: dict[str, str]
    rs_settings: dict | None

    @property
    def sampler(self) -> PolicySampler: ...

    @property
    def trains_on_packs(self) -> bool: ...

    def roll_out(self, batches: Sequence[Sequence[Prompt]], num_rollouts: int) -> Iterator[list[Rollout]]: ...

    def begin_rounds(
        self, batches: Sequence[Sequence[Prompt]], needs: Mapping[Prompt, Need], check: Callable[[], object] | None
    ) -> RolloutStream: ...

    def get_optimizer(self) -> torch.optim.Optimizer: ...

    def prepare_for_training(self) -> None: ...

    def finish_training(self) -> None: ...

    # NeMo's
    tokenizer: TokenizerSpec
    model_parallel_config: ModelParallelConfig
    transformer_config: TransformerConfig
    use_mcore_dist_optim: bool
    use_peft: bool
    setup_complete: bool
    _optimizer: torch.optim.Optimizer | None
    _optimizer_param_groups: tuple[dict[str, Any], ...]

    def setup_optimization(self) -> tuple[torch.optim.Optimizer, object]: ...

    def setup_mcore_distributed_parallel(self) -> None: ...

    # torch's
    training: bool
    _modules: dict[str, torch.nn.Module]

    def modules(self) -> Iterator[torch.nn.Module]: ...

    def named_buffers(self, prefix: str = "", recurse: bool = True) -> Iterator[tuple[str, torch.Tensor]]: ...

    def state_dict(self) -> dict[str, Any]: ...

    def sharded_state_dict(self, prefix: str = "") -> Any: ...
