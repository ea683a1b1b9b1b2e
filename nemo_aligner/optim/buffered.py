"""The gradients of optimizers that collect them in buffers of their own, which are visible as `main_grad`."""

import functools
from collections.abc import Callable, Iterator

import torch
from torch.nn import Parameter
from torch.utils.hooks import RemovableHandle

from nemo_aligner.optim import reduction
from nemo_aligner.optim.masters import Master, follow_edits_
from nemo_aligner.optim.plain import PlainOptimizer, SyncFuncs, TrainedModel


class BufferedOptimizer(PlainOptimizer):
    """Shows the buffers as each parameter's `grad` between backward passes, and takes over what a script does to it.

    During a backward pass `grad` must be None, because the optimizer's hooks add it to the buffer.
    """

    has_masters = True
    can_fuse = True

    def __init__(self, model: TrainedModel, optimizer: torch.optim.Optimizer):
        super().__init__(model, optimizer)
        self._with_gradient: list[Parameter] = []
        self._hooks: list[RemovableHandle] = []
        self._watch_stray_gradients()

    def _zero_buffers(self) -> None:
        raise NotImplementedError

    def _gradient_of(self, parameter: Parameter) -> torch.Tensor | None:
        return getattr(parameter, "main_grad", parameter.grad)

    def begin_backward(self) -> None:
        self._stop_watching()
        self._with_gradient = [each for each in self.held if each.requires_grad or each.grad is not None]
        has_gradients = any(parameter.grad is not None for parameter in self.held)
        if not has_gradients:
            self._zero_buffers()
        for parameter in self.held:
            if has_gradients:
                _collect(parameter)
            _hide(parameter)
        if has_gradients:
            self._undo_sums()

    def abandon_backward(self) -> None:
        self._show_gradients()

    def zero_grad(self, is_in_backward: bool) -> None:
        if is_in_backward:
            self._zero_buffers()

    def _show_gradients(self) -> None:
        for parameter in self._with_gradient:
            _show(parameter)
        self._watch_stray_gradients()

    def _collect_gradients(self) -> None:
        """Copy any `grad` that a script has assigned into the buffers, and zero them where it is None."""
        for parameter in self.held:
            _collect(parameter)

    def _watch_stray_gradients(self) -> None:
        """Let a backward pass outside the model, such as that of a penalty on its weights, add to `grad`."""
        self._stop_watching()
        trained = (parameter for parameter in self.held if parameter.requires_grad)
        self._hooks = [each.register_hook(functools.partial(_receive_stray_gradient, each)) for each in trained]

    def _stop_watching(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self._hooks = []

    def release(self) -> None:
        self._stop_watching()
        for parameter in self.held:
            del parameter.main_grad


@torch.no_grad()
def _collect(parameter: Parameter) -> None:
    if parameter.grad is None:
        parameter.main_grad.zero_()
    elif parameter.grad is not parameter.main_grad:
        parameter.main_grad.copy_(parameter.grad)
        _show(parameter)


def _hide(parameter: Parameter) -> None:
    parameter.grad = None
    parameter.grad_dtype = parameter.dtype
    if hasattr(parameter, "grad_added_to_main_grad"):
        parameter.grad_added_to_main_grad = False


def _show(parameter: Parameter) -> None:
    parameter.grad = None
    parameter.grad_dtype = parameter.main_grad.dtype
    parameter.grad = parameter.main_grad


def _receive_stray_gradient(parameter: Parameter, gradient: torch.Tensor) -> None:
    _collect(parameter)
    _hide(parameter)
    after_backward(functools.partial(_show, parameter))


def after_backward(callback: Callable[[], None]) -> None:
    """Queue `callback` for the end of the running backward pass, as torch's DDP does."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


class MainParamsOptimizer(BufferedOptimizer):
    """The gradients of NeMo's `MainParamsOptimizerWrapper`, which gives a run's unsharded optimizer master weights."""

    def __init__(self, model: TrainedModel, optimizer: torch.optim.Optimizer):
        super().__init__(model, optimizer)
        self._reduce_in_backward(False)

    def _held_parameters(self) -> list[Parameter]:
        return [master.parameter for master in self.masters()]

    def masters(self) -> Iterator[Master]:
        groups = zip(self.optimizer.float16_groups, self.optimizer.fp32_from_float16_groups, strict=True)
        for parameters, masters in groups:
            for parameter, values in zip(parameters, masters, strict=True):
                yield Master(parameter, 0, values)

    def _zero_buffers(self) -> None:
        for buffer in self.optimizer._main_grad_buffers.values():
            buffer.zero()

    def _reduce_in_backward(self, is_on: bool) -> None:
        self.optimizer._require_backward_grad_sync = is_on

    def sync_funcs(self) -> SyncFuncs:
        # The wrapper all-reduces a part of its buffer once all gradients in it have arrived, and waits for frozen ones.
        is_overlapped = self.optimizer.async_master_grads_allreudce and all(each.requires_grad for each in self.held)
        self._reduce_in_backward(is_overlapped)
        return SyncFuncs(no_sync=self.optimizer.no_sync if is_overlapped else None)

    def abandon_backward(self) -> None:
        self._reduce_in_backward(False)
        super().abandon_backward()

    def reduce_gradients(self, is_exclusive: bool) -> None:
        is_averaged = self.optimizer._require_backward_grad_sync
        self._reduce_in_backward(False)
        self._show_gradients()
        if is_averaged:
            torch.cuda.synchronize()  # the wrapper keeps no handles of its all-reduces
        self._sum_partial_gradients()
        if reduction.has_parallel_experts():
            reduction.average_over_replicas_([parameter for parameter, _ in self._trained_gradients()])
        elif reduction.has_replicas() and not is_averaged:
            self.optimizer.allreduce_main_grads()
        self._sum_tied_gradients()

    def update(self, step: Callable[[], object], follows_edits: bool, dither_seed: int | None) -> None:
        masters = list(self.masters())
        self._collect_gradients()
        if follows_edits:
            follow_edits_(masters, dither_seed)
        for master in masters:
            master.values.grad = None if master.parameter.grad is None else master.parameter.main_grad
        try:
            step()
        finally:
            for master in masters:
                master.values.grad = master.parameter.main_grad

    def release(self) -> None:
        super().release()
        self.optimizer.grad_accs.clear()  # which removes the wrapper's hooks
