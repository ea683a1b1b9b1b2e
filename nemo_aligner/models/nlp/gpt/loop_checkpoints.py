"""The policy's `save_checkpoint` and `load_checkpoint`, with which a script resumes its own loop."""

import operator
import uuid
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from megatron.core import parallel_state
from omegaconf import OmegaConf
from torch.optim import Optimizer

from nemo_aligner.checkpoint import loop_optimizers
from nemo_aligner.checkpoint.finite import check_finite
from nemo_aligner.checkpoint.loop_folder import TENSORS, find_checkpoint, read_loop_record, storable, writing_checkpoint
from nemo_aligner.checkpoint.parameter_states import ParameterStates
from nemo_aligner.distributed.agreement import fail_on_all_ranks, from_first_process, wait_for_all_ranks
from nemo_aligner.errors import ConfigError, naming
from nemo_aligner.models.nlp.gpt.lora_base import check_base_is_saved, check_same_base, sample_of_policy
from nemo_aligner.models.nlp.gpt.lora_settings import check_same_adapters
from nemo_aligner.models.nlp.gpt.operations import operation
from nemo_aligner.models.nlp.gpt.protocol import Policy
from nemo_aligner.models.nlp.gpt.state_dicts import added_weights, load_added_weights_
from nemo_aligner.optim.plain import PlainOptimizer
from nemo_aligner.optim.script_optimizer import ShardedAdam

_MODEL = "model.state"  # the owner of the weights and their master weights; no keyword has such a name
_OWN_OPTIMIZER = "get_optimizer()"


def save_checkpoint(policy: Policy, folder: str | Path, step: int, **objects: Any) -> None:
    """Save the weights, the state of `get_optimizer()` and the random streams, in place of the last checkpoint.

    Collective, as are its errors. After a failure or a kill, the folder has one whole checkpoint, the old or the new.

    Args:
        step: the number that `load_checkpoint` will return, usually that of the finished steps.
        objects: whatever else the loop needs, each with `state_dict` and `load_state_dict`: its scheduler, an optimizer
            of its own, a stateful data loader.

    Raises:
        ConfigError: if the folder has another loop's checkpoint, if an optimizer or a scheduler that trains the model
            is not given, or if a state cannot be stored.
        NotFinite: if a weight is NaN or infinite.
        OSError: if a rank could not write.
    """
    wait_for_all_ranks("save_checkpoint")
    step = operator.index(step)
    if step < 0:
        raise ValueError(f"step must be 0 or more, not {step}")
    folder = Path(folder).expanduser()
    learner = policy.learner
    policy.sampler.leave()
    with operation(policy, changes_or_saves=True):
        optimizers, others = _sorted_objects(policy, objects)
        check_base_is_saved(policy)
        check_finite(policy.named_parameters())
        policy.loop_id = from_first_process(lambda: _claim(folder, policy))
        states = ParameterStates(policy.sharded_state_dict())

        def collect() -> tuple[dict[str, Any], dict[str, Any]]:
            loop_optimizers.check_nothing_is_left_out(learner, optimizers.values(), others.values())
            return _shared_state(policy, optimizers, states), _state_of_rank(policy, others)

        record, own = fail_on_all_ranks(collect, ConfigError)
        record["step"] = step
        record["ranks"] = [own] * torch.distributed.get_world_size()
        torch.distributed.all_gather_object(record["ranks"], own)
        with writing_checkpoint(folder, step, record) as tensors:
            index = states.save(tensors)
            record["index"] = storable(index, "an optimizer's state")
    learner.is_base_saved = True


def load_checkpoint(policy: Policy, folder: str | Path, **objects: Any) -> int:
    """Restore what `save_checkpoint` has saved in any parallel layout, and return its step; 0 without a checkpoint.

    Collective. In the same layout, the loop goes on exactly as if it had not stopped. The gradients are reset.

    Args:
        objects: as they were given to `save_checkpoint`; None leaves one out.

    Raises:
        ConfigError: if the checkpoint is damaged, or has another model, other adapters, or other objects.
    """
    folder = Path(folder).expanduser()
    _sorted_objects(policy, objects)  # a mistake shows before the first step
    checkpoint = from_first_process(lambda: find_checkpoint(folder))
    if checkpoint is None:
        return 0
    record = read_loop_record(checkpoint)
    learner = policy.learner
    policy.sampler.leave()
    with operation(policy, changes_or_saves=True), naming(str(checkpoint)):
        _check_same_model(policy, record)
        if _OWN_OPTIMIZER in record["optimizers"]:
            policy.get_optimizer()
        optimizers, others = _sorted_objects(policy, objects)
        own = _state_for_this_rank(record["ranks"])
        _check_same_objects(policy, record, optimizers, others, left_out=[x for x in objects if objects[x] is None])
        learner.prepare_for_loading()
        learner.zero_grad()
        _load_shared_state(policy, record, optimizers, checkpoint / TENSORS)
        for name, other in others.items():
            other.load_state_dict(own["objects"][name])
    policy.sampler.num_responses = Counter(own["num_responses"])
    policy.randomness.load_state_dict(own["randomness"])
    policy.loop_id = record["loop_id"]
    if not policy.use_peft:
        learner.is_base_trained = True
        learner.is_base_saved = True
    return record["step"]


def _sorted_objects(policy: Policy, objects: Mapping[str, Any]) -> tuple[dict[str, Optimizer], dict[str, Any]]:
    """Return the optimizers, including the policy's own, and the other objects."""
    learner = policy.learner
    if type(learner.kind) is not PlainOptimizer and not isinstance(learner.optimizer, ShardedAdam):
        raise ConfigError(
            "a loop's checkpoint cannot hold Apex's optimizer, or that of init_using_ptl; call get_optimizer() with "
            "model.optim.name=mcore_distributed_optim or adamw"
        )
    optimizers = {} if learner.optimizer is None else {_OWN_OPTIMIZER: learner.optimizer}
    others = {}
    for name, value in objects.items():
        if value is None or value is learner.optimizer or value is policy:
            continue
        if isinstance(value, Optimizer):
            optimizers[name] = value
        elif hasattr(value, "learner"):
            raise TypeError(f"{name} is another policy; call its own save_checkpoint, with another folder")
        elif hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
            others[name] = value
        else:
            raise TypeError(
                f"{name} is a {type(value).__name__}; give an object with state_dict and load_state_dict that holds "
                "it. An optimizer's parameters are saved with that optimizer"
            )
    return optimizers, others


def _claim(folder: Path, policy: Policy) -> str:
    """Return the id of this loop. Raises ConfigError if the folder has a checkpoint that must stay."""
    earlier = find_checkpoint(folder)
    record = None if earlier is None else read_loop_record(earlier)
    if record is not None and record["loop_id"] != policy.loop_id:
        raise ConfigError(
            f"{earlier} is the checkpoint of another loop; continue that with load_checkpoint, give another folder, "
            "or remove it"
        )
    if record is not None and policy.use_peft and not record["has_adapters"]:
        raise ConfigError(f"{earlier} has the base model, which the adapters alone would replace; give another folder")
    return policy.loop_id or uuid.uuid4().hex


def _shared_state(policy: Policy, optimizers: Mapping[str, Optimizer], states: ParameterStates) -> dict[str, Any]:
    """Add the tensors that are split over the ranks to `states`, and return what is equal on all ranks."""
    learner = policy.learner
    masters = learner.masters.values
    for parameter in states.names:
        master = {"master": masters[parameter]} if parameter in masters else {}
        states.add(_MODEL, parameter, {"weight": parameter, **master})
    added = learner.added.by_name()
    return {
        "loop_id": policy.loop_id,
        "cfg": OmegaConf.to_yaml(policy.cfg),
        "has_adapters": policy.use_peft,
        "dtype": _dtype_of(policy),
        "weight_rms": policy.weight_rms,
        "optimizers": {
            name: loop_optimizers.save_optimizer(learner, name, x, states) for name, x in optimizers.items()
        },
        "schedule": None if learner.schedule is None else storable(learner.schedule.state_dict(), "optim.sched"),
        "added_weights": added_weights(policy),
        "added_masters": {name: masters[parameter].cpu() for name, parameter in added.items() if parameter in masters},
        "added_optimizer": learner.added.state_dict(),
    }


def _load_shared_state(
    policy: Policy, record: Mapping[str, Any], optimizers: Mapping[str, Optimizer], tensors: Path
) -> None:
    learner = policy.learner
    index = record["index"]
    states = ParameterStates(policy.sharded_state_dict())
    finishers = [
        loop_optimizers.prepare_to_load(
            learner, name, optimizer, saved=record["optimizers"].get(name), index=index.get(name, {}), states=states
        )
        for name, optimizer in optimizers.items()
    ]
    masters = learner.masters.values
    masters.clear()
    for parameter, name in states.names.items():
        states.add_tensor(_MODEL, parameter, "weight", parameter)
        if "master" in index[_MODEL][name]:
            masters[parameter] = torch.zeros_like(parameter, dtype=torch.float32)
            states.add_tensor(_MODEL, parameter, "master", masters[parameter])
    states.load(tensors)
    for finish in finishers:
        finish()
    learner.loaded.after_masters()
    if learner.schedule is not None and record["schedule"] is not None:
        learner.schedule.load_state_dict(record["schedule"])
    load_added_weights_(policy, record["added_weights"])
    for name, parameter in learner.added.by_name().items():
        if name in record["added_masters"]:
            masters[parameter] = record["added_masters"][name].to(parameter.device)
    learner.added.load_state_dict(record["added_optimizer"])
    policy.weight_rms = record["weight_rms"]


def _state_of_rank(policy: Policy, others: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "replica": parallel_state.get_data_parallel_rank(),
        "randomness": storable(policy.randomness.state_dict(), "the random state"),
        "num_responses": storable(dict(policy.sampler.num_responses), "the random state"),
        "objects": {name: storable(other.state_dict(), f"{name}.state_dict()") for name, other in others.items()},
    }


def _state_for_this_rank(ranks: Sequence[Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return this rank's own state; in another layout, that of its replica, and for new replicas those of the first."""
    num_replicas = 1 + max(state["replica"] for state in ranks)
    if (len(ranks), num_replicas) == (
        torch.distributed.get_world_size(),
        parallel_state.get_data_parallel_world_size(),
    ):
        return ranks[torch.distributed.get_rank()]
    replica = parallel_state.get_data_parallel_rank() % num_replicas
    return next(state for state in ranks if state["replica"] == replica)


def _dtype_of(policy: Policy) -> torch.dtype:
    return torch.bfloat16 if policy.megatron_amp_O2 else torch.float32


def _check_same_model(policy: Policy, record: Mapping[str, Any]) -> None:
    stored = OmegaConf.create(record["cfg"])
    if record["has_adapters"] != policy.use_peft:
        scheme = "lora" if record["has_adapters"] else "none"
        raise ConfigError(f"it was saved with model.peft.peft_scheme={scheme}; load the model in that way")
    if record["dtype"] != _dtype_of(policy):
        raise ConfigError(f"its weights are {record['dtype']}, not {_dtype_of(policy)}; set the same precision")
    if policy.use_peft:
        check_same_adapters(stored, policy.cfg, "LoRA")
        check_same_base(stored, policy.cfg, sample_of_policy(policy), "LoRA")
    for key in ("num_layers", "hidden_size", "ffn_hidden_size", "num_attention_heads", "unpadded_vocab_size"):
        if stored.get(key) != policy.cfg.get(key):
            raise ConfigError(f"its model has {key}={stored.get(key)}, not {policy.cfg.get(key)}; load the same model")
    names = set(ParameterStates(policy.sharded_state_dict()).names.values())
    fail_on_all_ranks(lambda: _check_has_weights(names, record), ConfigError)


def _check_has_weights(names: set[str], record: Mapping[str, Any]) -> None:
    if missing := sorted(names - record["index"][_MODEL].keys()):
        raise ConfigError(f"it has no weight {missing[0]}; load the same model")


def _check_same_objects(
    policy: Policy,
    record: Mapping[str, Any],
    optimizers: Mapping[str, Optimizer],
    others: Mapping[str, Any],
    left_out: Sequence[str],
) -> None:
    saved = {*record["optimizers"], *record["ranks"][0]["objects"]} - {_OWN_OPTIMIZER}
    given = {*optimizers, *others} - {_OWN_OPTIMIZER}
    for name in sorted(saved - given - {*left_out}):
        raise ConfigError(f"it has the state of {name}; give load_checkpoint {name}=..., or {name}=None to skip that")
    for name in sorted(given - saved):
        raise ConfigError(f"it has no state of {name}; give save_checkpoint and load_checkpoint the same keywords")
    for name in optimizers.keys() & record["optimizers"].keys():
        loop_optimizers.check_same_optimizer(policy.learner, name, optimizers[name], record["optimizers"][name])
