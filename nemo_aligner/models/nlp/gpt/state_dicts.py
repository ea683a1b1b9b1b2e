"""The policy's state dict: flat, with the names of `named_parameters`, and bound to the rank whose part it holds."""

from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

import torch
from torch.nn.modules.module import _IncompatibleKeys

from nemo_aligner.common.log import log
from nemo_aligner.common.settings import leaves
from nemo_aligner.distributed.layout import has_whole_model, model_parallel_place, place_in_words
from nemo_aligner.models.nlp.gpt.lora import adapter_state
from nemo_aligner.models.nlp.gpt.protocol import Policy
from nemo_aligner.optim.added import added_modules

# With model parallelism, the key of `model_parallel_place` as floats, which survive casts and averages.
_PLACE = "model_parallel_place"
_EXTRA_STATE = "._extra_state"  # Transformer Engine's FP8 scales, and None in other layers


def state_dict(
    policy: Policy, destination: dict | None = None, prefix: str | None = "", keep_vars: bool = False
) -> dict[str, Any]:
    """Return this rank's weights by name; with LoRA, only the adapters and the weights that a subclass has added."""
    if policy.is_saving_archive and policy.use_peft:
        return adapter_state(policy)
    prefix = prefix or ""
    whole = torch.nn.Module.state_dict(policy, destination=destination, prefix=prefix, keep_vars=keep_vars)
    if destination is not None:  # a parent module collects its state, and will load that without asking the policy
        return whole
    added = _added_names(policy)
    state = OrderedDict()
    for key, value in whole.items():
        name = key.removeprefix(prefix)
        if value is not None and (name in added or _is_saved_weight(policy, name)):
            state[key] = value
    if not has_whole_model(model_parallel_place()):
        state[prefix + _PLACE] = torch.tensor(model_parallel_place(), dtype=torch.float32)
    return state


def _is_saved_weight(policy: Policy, name: str) -> bool:
    child = name.partition(".")[0]
    if child.rstrip("_0123456789") != "model":
        return False
    return not policy.use_peft or (".adapter_layer." in name and not name.endswith(_EXTRA_STATE))


def _added_names(policy: Policy) -> set[str]:
    names = {name for name, _ in (*policy.named_parameters(recurse=False), *policy.named_buffers(recurse=False))}
    for child, module in added_modules(policy).items():
        names |= module.state_dict(prefix=f"{child}.").keys()
    return names


def load_state_dict(
    policy: Policy, state_dict: Mapping[str, Any], strict: bool = True, assign: bool = False
) -> _IncompatibleKeys:
    """Copy a result of `state_dict` into this rank's weights. `assign` has no effect.

    Raises:
        RuntimeError: before anything is copied, if the state is that of another rank, has another shape, or is `strict`
            and has other names.
    """
    flat: dict[str, Any] = dict(leaves(dict(state_dict)))  # NeMo nests virtual stages
    given = {name.replace("model.module.", "model.", 1): value for name, value in flat.items()}
    if _PLACE in given:
        _check_place(given.pop(_PLACE).round().long().tolist())
    own = policy.state_dict()
    own.pop(_PLACE, None)
    missing = [name for name in own if name not in given and not name.endswith(_EXTRA_STATE)]
    unexpected = [name for name in given if name not in own and not name.endswith(_EXTRA_STATE)]
    added = _added_names(policy)
    differing = [*(name for name in missing if name not in added), *unexpected]
    if strict and differing:
        expected = "LoRA adapters" if policy.use_peft else "weights"
        raise RuntimeError(f"the state dict must hold exactly the model's {expected}, but differs in {differing[0]}")
    if strict and missing:
        log.warning(f"the state dict lacks {', '.join(missing)}, which keeps its value")
    shared = {name: value for name, value in given.items() if name in own and value is not None}
    _check_shapes(shared, own)
    policy.learner.prepare_for_loading()
    with torch.inference_mode(False):
        torch.nn.Module.load_state_dict(policy, shared, strict=False)
    return _IncompatibleKeys(missing, unexpected)


def _check_place(place: list[int]) -> None:
    if place != model_parallel_place():
        raise RuntimeError(
            f"this state dict has the weights of {place_in_words(place)}, not of "
            f"{place_in_words(model_parallel_place())}; save and load one on each rank, or use save_to, whose archive "
            "loads in any layout"
        )


def _check_shapes(given: Mapping[str, Any], own: Mapping[str, Any]) -> None:
    for name, value in given.items():
        if isinstance(value, torch.Tensor) and not name.endswith(_EXTRA_STATE) and value.shape != own[name].shape:
            raise RuntimeError(
                f"the state dict's {name} is {list(value.shape)}, but this rank's is {list(own[name].shape)}; for "
                "another parallel layout, use save_to"
            )


def added_weights(policy: Policy) -> dict[str, torch.Tensor]:
    """Return host copies of the parameters and buffers that a subclass has added, by name."""
    names = _added_names(policy)
    whole = torch.nn.Module.state_dict(policy) if names else {}
    return {name: value.to("cpu", copy=True) for name, value in whole.items() if name in names}


def share_added_weights_(policy: Policy) -> None:
    """Give all ranks the first rank's values of what a subclass has added, which may be random. Collective."""
    if not torch.distributed.is_initialized() or torch.distributed.get_world_size() == 1:
        return
    policy.learner.added.check_is_on_all_ranks()
    of_first_rank = [added_weights(policy)]
    torch.distributed.broadcast_object_list(of_first_rank, src=0)
    names = _added_names(policy)  # a buffer may be on one stage only
    load_added_weights_(policy, {name: value for name, value in of_first_rank[0].items() if name in names})


def load_added_weights_(policy: Policy, weights: Mapping[str, torch.Tensor]) -> None:
    """Load a result of `added_weights`. Those that the policy's class does not have are left out, with a warning."""
    names = _added_names(policy)
    if unknown := sorted(weights.keys() - names):
        log.warning(f"{type(policy).__name__} has no {', '.join(unknown)}; load the class that saved it to use that")
    if known := {name: value for name, value in weights.items() if name in names}:
        torch.nn.Module.load_state_dict(policy, known, strict=False)
