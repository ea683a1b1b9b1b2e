"""Finds tensors on the wrong device without a GPU, within `checking` or with `pytest --second-device`.

The process's device becomes `cpu:1`, and plain `cpu` plays the host. Each storage is marked with where a GPU run would
keep it; one of unknown origin matches both sides. An operation that CUDA would refuse raises `WrongDevice`. Branches
that only CUDA takes are not checked. `install` cannot be undone, so it needs a process of its own.
"""

import contextlib
import functools
import sys
import warnings

import pytest
import torch
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

DEVICE = torch.device("cpu", 1)
HOST = torch.device("cpu")
UNKNOWN = torch.device("cpu", 2)
aten = torch.ops.aten
COPIES = {aten.copy_, aten._foreach_copy_, aten.set_, aten.is_set_to}
INDEXING = {aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_}  # a host index may address the device
FACTORIES = {
    torch.tensor, torch.as_tensor, torch.zeros, torch.ones, torch.empty, torch.full, torch.arange, torch.rand,
    torch.randn, torch.randint, torch.randperm,
}  # fmt: skip


class WrongDevice(AssertionError):
    pass


def tree_leaves(value):
    """Return the values within nested lists, tuples and dicts."""
    if isinstance(value, dict):
        value = [*value.values()]
    if not isinstance(value, list | tuple):
        return [value]
    return [leaf for item in value for leaf in tree_leaves(item)]


def is_plain(value):
    return type(value) in (torch.Tensor, torch.nn.Parameter) and value.layout == torch.strided


def place_of(tensor):
    return getattr(tensor.untyped_storage(), "place", UNKNOWN) if is_plain(tensor) else UNKNOWN


def mark(values, place):
    for value in tree_leaves(values):
        if is_plain(value):
            value.untyped_storage().place = place
    return values


def refuse(what):
    frame = sys._getframe(1)
    while "site-packages/torch/" in frame.f_code.co_filename or frame.f_code.co_filename == __file__:
        frame = frame.f_back
    if not frame.f_code.co_filename.endswith("generation/device_batch.py"):  # its CPU branch reads tensors in place
        raise WrongDevice(f"{what}, in {frame.f_code.co_filename}:{frame.f_lineno}")


class Moved(torch.autograd.Function):
    @staticmethod
    def forward(context, tensor, place):
        context.origin = place_of(tensor)
        return mark(tensor.clone(), place)

    @staticmethod
    def backward(context, gradient):
        return mark(gradient.clone(), context.origin), None


def moved(tensor, place):
    return tensor if place in (UNKNOWN, place_of(tensor)) else Moved.apply(tensor, place)


class Placement(TorchFunctionMode):
    """Follows the calls that name a device."""

    def __torch_function__(self, function, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if function == torch.Tensor.device.__get__ and is_plain(args[0]) and args[0].is_cpu:
            return place_of(args[0])
        if function is torch.Tensor.cpu:
            return moved(args[0], HOST)
        if function == torch.Tensor.is_cpu.__get__ and sys._getframe(1).f_code.co_filename.endswith("token_columns.py"):
            return place_of(args[0]) != DEVICE  # elsewhere, `is_cpu` chooses a kernel and not a copy
        reads_values = function in (torch.Tensor.numpy, torch.Tensor.__array__) and not kwargs.get("force")
        if reads_values and place_of(args[0]) == DEVICE:
            refuse("numpy() of a device tensor")
        result = function(*args, **kwargs)
        if not isinstance(result, torch.Tensor) or not result.is_cpu:
            return result
        place = _named_place(
            [*args[1:], kwargs.get("device")] if function is torch.Tensor.to else [kwargs.get("device")]
        )
        if place is not None:
            return moved(result, place) if any(result is argument for argument in args) else mark(result, place)
        if function in FACTORIES and not (args and isinstance(args[0], torch.Tensor)):
            mark(result, HOST)
        return result


def _named_place(arguments):
    for argument in arguments:
        if isinstance(argument, torch.Tensor):
            return None if place_of(argument) == UNKNOWN else place_of(argument)
        if isinstance(argument, str | torch.device):
            return {1: DEVICE, 2: UNKNOWN}.get(torch.device(argument).index, HOST)
    return None


class Checks(TorchDispatchMode):
    """Refuses operations on tensors of both sides, and gives a result the place of its inputs."""

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        with torch._C.DisableTorchFunction():  # a factory that autograd calls has lost the device's index
            result = function(*args, **(kwargs or {}))
        operation = function.overloadpacket
        if operation in COPIES or function.namespace != "aten":
            return result
        inputs = [value for value in tree_leaves((args, kwargs)) if isinstance(value, torch.Tensor)]
        if operation in INDEXING and place_of(args[0]) == DEVICE:
            inputs = [args[0], *args[2:3]]
        places = {place_of(tensor) for tensor in inputs if tensor.dim() or place_of(tensor) == DEVICE}
        if {DEVICE, HOST} <= places:
            refuse(f"{operation.__name__} of host and device tensors")
        elif places:
            new = [value for value in tree_leaves(result) if is_plain(value) and place_of(value) == UNKNOWN]
            mark(new, next(place for place in (DEVICE, UNKNOWN, HOST) if place in places))
        return result


def _on_device(function):
    """Return a factory of torch's that takes "cuda" for `DEVICE`."""
    return staticmethod(lambda *args, device=None, **kwargs: function(*args, device=_named(device), **kwargs))


def _named(device):
    return DEVICE if device == "cuda" else device


def _marking_weights(function):
    """Return the function, followed by marking its first argument's weights, which a CPU builds on the host."""

    @functools.wraps(function)
    def marking(policy, *args, **kwargs):
        result = function(policy, *args, **kwargs)
        mark([*policy.parameters(), *policy.buffers()], DEVICE)
        for module in policy.modules():  # Megatron moves such tensors when it finds them on the CPU
            mark([value for value in vars(module).values() if isinstance(value, torch.Tensor)], UNKNOWN)
        return result

    return marking


@functools.cache
def install():
    from nemo_aligner.common import device, tensors
    from nemo_aligner.compat import cpu

    cpu.enable()
    from pytorch_lightning.strategies import DDPStrategy

    from nemo_aligner.models.nlp.gpt import lora_setup
    from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel

    # Modules have imported these functions by name.
    device.current_device.__code__ = (lambda: torch.device("cpu", 1)).__code__
    tensors.to_device_async.__code__ = (lambda tensor, device: tensor.to(device)).__code__
    tensors.lazy_zeros.__code__ = (lambda shape, dtype: torch.zeros(*shape, dtype=dtype, device="cpu:1")).__code__
    torch.cuda.current_device = lambda: DEVICE
    torch.Tensor.cuda = lambda tensor, *args, **kwargs: moved(tensor, DEVICE)
    cpu._TorchWithoutCudaDevice.zeros = _on_device(torch.zeros)
    cpu._TorchWithoutCudaDevice.tensor = _on_device(torch.tensor)
    DDPStrategy.root_device = DEVICE
    MegatronGPTRSModel.on_restore = _marking_weights(MegatronGPTRSModel.on_restore)
    lora_setup.add_lora_ = _marking_weights(lora_setup.add_lora_)


@contextlib.contextmanager
def checking():
    install()
    with Checks(), Placement(), warnings.catch_warnings():
        warnings.filterwarnings("ignore", module=__name__)  # torch's warnings for other callers would point here
        yield


def pytest_collection_finish():
    install()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    with checking():
        return (yield)
