"""Patches torch."""

from __future__ import annotations

import atexit
import functools
import inspect
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence, ValuesView
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.utils.data import DataLoader, IterableDataset

from thinwire.base.command import ON_CONNECT, command_options, starting_loader_worker
from thinwire.base.ending import watch_exit
from thinwire.base.log import show_log
from thinwire.base.platforms import native
from thinwire.base.private_apis.deferred import Deferred, plain
from thinwire.base.private_apis.torch import (
    around_ddp_forward,
    around_new_workers,
    before_destroy,
    count_batches,
    cut_streams,
    in_backward,
    is_capturing,
    is_compiled_whole,
    never_compiled,
    own_parameters,
    restorer_of_loaders,
    transform_depth,
    watch_loaders,
)
from thinwire.script.closing.epochs import FETCHES, BatchCount
from thinwire.script.ddp_mode import takeover
from thinwire.script.loads import LOADED_STATES, MADE_AT, ROUNDS_STATE_KEY, WAS_LOADED
from thinwire.script.loops import current_place

if TYPE_CHECKING:
    from thinwire.coordination.plans.ratio import Workload
    from thinwire.coordination.plans.shape import MachineShape
    from thinwire.script.ddp_mode.world import SharedWorld
    from thinwire.script.follower import ScriptFollower
    from thinwire.script.join_mode.data.division import InitialPlans
    from thinwire.script.join_mode.data.loaders import MachineData
    from thinwire.script.join_mode.optimizers.state import StateInStore
    from thinwire.script.join_mode.optimizers.step_counter import StepCounter
    from thinwire.script.join_mode.world import JoinedWorld
    from thinwire.script.rounds import ScriptRounds

Call = Callable[..., Any]
GRAD_ARGUMENTS = ("outputs", "inputs", "grad_outputs", "retain_graph", "create_graph")
_FOLLOWERS: list[ScriptFollower] = []
"""This process's follower, and in join mode possibly a second one, created by `shared_world`."""


class _Patches:
    """A switch that makes all patches call only their originals, after the script's `connect`."""

    are_off = False

    @classmethod
    def turn_off(cls) -> None:
        cls.are_off = True


def patch(owner: Any, name: str) -> Callable[[Call], None]:
    """Returns a decorator that replaces the function `name` of a class or a module.

    The decorated function receives the original one as its first argument.
    """

    def replace(new: Call) -> None:
        old = getattr(owner, name)

        @functools.wraps(old)
        def patched(*args: Any, **kwargs: Any) -> Any:
            return old(*args, **kwargs) if _Patches.are_off else new(old, *args, **kwargs)

        setattr(owner, name, patched)

    return replace


def after_init(cls: type, callback: Callable[[Any], None]) -> None:
    """Calls `callback` with each new instance of a class, after its `__init__`."""

    @patch(cls, "__init__")
    def patched_init(init: Call, self: Any, /, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        callback(self)


@functools.cache
def follower() -> ScriptFollower:
    """Returns this process's follower.

    The first call creates it. So `follower.cache_info().currsize` tells whether it exists, without
    creating it.
    """
    if command_options().get("join"):
        from thinwire.script.join_mode.world import JoinedWorld

        ON_CONNECT.append(machine_data().choice.trains_alone)
        return _hooked(JoinedWorld(machine_data()).follower)
    from thinwire.script.ddp_mode.world import SharedWorld

    count_batches(BatchCount, FETCHES.fetch)
    return _hooked(SharedWorld().follower)


@functools.cache
def shared_world() -> SharedWorld:
    """Returns the world of thinwire's DDP wrappers, which takes over the steps from join mode."""
    from thinwire.script.ddp_mode.world import SharedWorld

    if isinstance(world := follower().world, SharedWorld):
        return world
    follower().ignores_steps = True
    return cast(SharedWorld, _hooked(SharedWorld().follower).world)


def _hooked(instance: ScriptFollower) -> ScriptFollower:
    """Installs the hooks that both DDP mode and join mode need."""
    from thinwire.script.ending import DESTROY_TIMEOUT, EXIT_TIMEOUT
    from thinwire.script.lost import install_excepthook

    _FOLLOWERS.append(instance)
    step_begins = never_compiled(instance.step_begins)
    scaler_steps = never_compiled(instance.world.scaler_steps)
    step_is_called = never_compiled(instance.step_is_called)
    hook = register_optimizer_step_pre_hook(lambda optimizer, *_: step_is_called(optimizer))
    ON_CONNECT.extend([hook.remove, instance.evaluation.stop_watching_early])

    # A scaler skips a first step that overflows, perhaps on one rank only. The hook misses that.
    @patch(torch.amp.GradScaler, "step")  # type: ignore[attr-defined, unused-ignore]
    def scaler_step(step: Call, scaler: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        step_begins(optimizer)
        scaler_steps(scaler)
        return step(scaler, optimizer, *args, **kwargs)

    keep_loaded_states()
    watch_torch_save()
    _watch_backward()
    before_destroy(functools.partial(instance.end, DESTROY_TIMEOUT))
    atexit.register(instance.end, EXIT_TIMEOUT)
    watch_exit()  # `atexit` handlers cannot see the exit code.
    install_excepthook()
    return instance


def newest_rounds() -> ScriptRounds | None:
    """Returns the most recently started rounds that are still running; None if there are none."""
    running = follower().rounds
    return running[-1] if running else None


@functools.cache
def _uncompiled() -> Call:
    """Returns a function `(f, *args)` that calls `f(*args)` with `torch.compile` disabled.

    After a graph break the compiler traces what a patch calls, although `is_compiling` is false.
    """
    return never_compiled(lambda call, *args: call(*args))


@functools.cache
def keep_loaded_states() -> None:
    """Makes all optimizers keep thinwire's part of a state dict that they load.

    Until an optimizer's rounds take that state over, its `state_dict` returns it unchanged.
    """
    after_init(Optimizer, lambda optimizer: MADE_AT.update({optimizer: current_place()}))

    @patch(Optimizer, "load_state_dict")
    def load_state_dict(load: Call, self: Any, state_dict: Any) -> Any:
        result = load(self, state_dict)
        WAS_LOADED.add(self)
        rounds_state = state_dict.get(ROUNDS_STATE_KEY)
        if isinstance(rounds_state, dict):
            LOADED_STATES[self] = rounds_state
        return result

    @patch(Optimizer, "state_dict")
    def state_dict(save: Call, self: Any) -> Any:
        if self in LOADED_STATES:
            return {**save(self), ROUNDS_STATE_KEY: LOADED_STATES[self]}
        return save(self)


def watch_saves(
    module: Any, name: str, value: str, file: str, is_distributed: bool = False
) -> None:
    """Patches a function so that the follower sees what it saves.

    `value` and `file` are the names of the function's first two arguments.
    """

    @patch(module, name)
    def save(write: Call, /, *args: Any, **kwargs: Any) -> Any:
        if not follower.cache_info().currsize:
            return write(*args, **kwargs)
        arguments = dict(zip((value, file), args, strict=False)) | kwargs
        with follower().saves.writing(arguments.get(value), arguments.get(file), is_distributed):
            return write(*args, **kwargs)


@functools.cache
def watch_torch_save() -> None:
    """Lets the follower see the models that `torch.save` saves."""
    watch_saves(torch, "save", "obj", "f")
    torch.serialization.save = torch.save  # A process pool pickles the function by this name.


@functools.cache
def _watch_backward() -> None:
    is_join_mode = bool(command_options().get("join"))

    # torch has no global hook for backward passes, and in a script without an optimizer they are
    # the only sign of training.
    @patch(torch.autograd, "backward")
    def backward(run: Call, tensors: Any, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling() or in_backward():
            return run(tensors, *args, **kwargs)
        takeover.backward_begins(torch.distributed)
        if not (is_join_mode or follower.cache_info().currsize):
            return run(tensors, *args, **kwargs)
        if kwargs.get("inputs") is not None:
            _require_gradients(_as_list(kwargs["inputs"]))
        newest = _FOLLOWERS[-1] if _FOLLOWERS else follower()
        _uncompiled()(newest.backward_begins, tensors)
        try:
            result = run(tensors, *args, **kwargs)
        except BaseException:
            _uncompiled()(newest.backward_failed)
            raise
        _uncompiled()(newest.backward_ended)
        return result


def take_over_ddp(init: Call) -> None:
    """Replaces the constructor of torch's DDP class by `init`.

    The class is patched in place, so it does not matter under which name a library has imported it.
    """
    from thinwire.transport.ranks.lines import LINES

    LINES.start()  # Start now, since a script may prepare its data for long before it calls DDP.
    patch(nn.parallel.DistributedDataParallel, "__init__")(
        lambda _, *a, **kwargs: init(*a, **kwargs)
    )
    takeover.watch()
    _watch_backward()


# The rest is for join mode, where DDP and model sharding inside a machine stay as they are.


class _Rendezvous:
    """Implements `Rendezvous`. Its imports are slow, and a loader's workers never need them."""

    def shapes(self, batch: int, accumulates: int, cut: str) -> Sequence[MachineShape]:
        from thinwire.script.join_mode.process.machine import shapes_of_machines
        from thinwire.script.lost import install_excepthook

        install_excepthook()  # A script may call `len(loader)` before it has an optimizer.
        return shapes_of_machines(batch, accumulates, cut)

    def fixed_H(self) -> int:
        from thinwire.script.join_mode.process.first_plan import fixed_H

        return fixed_H()

    def plans(
        self, shapes: Sequence[MachineShape], work: Workload, has_loader: bool
    ) -> InitialPlans:
        from thinwire.script.join_mode.process.machine import initial_plans

        return initial_plans(shapes, work, has_loader)


@functools.cache
def machine_data() -> MachineData:
    """Returns the objects that give this process its part of the training data."""
    from thinwire.coordination.machine.identity import KEEPS_SCRIPT_RNG
    from thinwire.script.join_mode.data.loaders import MachineData
    from thinwire.script.join_mode.requested import JoinRequest

    def agree(*args: Any) -> Any:
        from thinwire.script.join_mode.process.rng_states import agreed_states

        return agreed_states(*args)

    keeps_rng = command_options()["join"]["seed"] & KEEPS_SCRIPT_RNG
    return MachineData(JoinRequest.of_command(), _Rendezvous(), agree if keeps_rng else None)


def install_join_mode() -> None:
    """Sets up join mode in this process: the log, the seed and the patches."""
    from thinwire.coordination.machine import trial
    from thinwire.coordination.state.trainings import last_finished
    from thinwire.script.join_mode.launcher import launcher_channel
    from thinwire.script.join_mode.watch.generators import set_default_seed

    show_log()
    if trial.VARIABLE in os.environ:
        from thinwire.script.join_mode.trial.steps import refuse_connect

        refuse_connect()
    native.accept_stop()
    ON_CONNECT.append(_Patches.turn_off)
    # The trainings of a hyperparameter search that sets no seed must not all be the same.
    earlier = last_finished(launcher_channel())
    trainings = earlier.number + 1 if earlier else 0
    seed = set_default_seed(command_options()["join"]["seed"] + trainings)
    around_new_workers(functools.partial(starting_loader_worker, seed))
    if machine_data().machines > 1:
        _shard_loaders(machine_data())
    if machine_data().division.wants_split:
        _watch_gradients()
    _watch_backward()
    after_init(Optimizer, lambda optimizer: joined_world().optimizer_made(optimizer))
    after_init(nn.parallel.DistributedDataParallel, _on_new_ddp)

    # In join mode thinwire does not wrap the model, so `eval()` is the first sign of an evaluation.
    @patch(nn.Module, "eval")
    def patched_eval(original: Call, module: nn.Module) -> Any:
        result = original(module)
        if not torch.compiler.is_compiling() and follower.cache_info().currsize:
            # Frame 1 is the wrapper in `patch`, and frame 2 is the caller of `eval()`.
            _uncompiled()(joined_world().mode_is_eval, module, sys._getframe(2))
        return result


def _watch_gradients() -> None:
    """Lets synchronous steps average all gradients before the script clips or unscales them."""

    @patch(torch.autograd, "grad")
    def grad(run: Call, /, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling() or in_backward():
            return run(*args, **kwargs)
        if is_capturing():  # `make_graphed_callables` does this, perhaps before any optimizer.
            machine_data().splitter.pass_is_captured()
        if not follower.cache_info().currsize:
            return run(*args, **kwargs)
        return _uncompiled()(_call_grad, run, args, kwargs)

    @patch(torch, "compile")
    def compile_model(original: Call, /, *args: Any, **kwargs: Any) -> Any:
        compiled = original(*args, **kwargs)
        if isinstance(compiled, nn.Module) and args and follower.cache_info().currsize:
            machine_data().splitter.model_is_compiled(args[0], compiled)
        if isinstance(compiled, nn.Module):
            compiled.forward = _with_plain_tensors(compiled.forward)
            return compiled
        is_decorator = not args and kwargs.get("model") is None
        return compiled if is_decorator else _with_plain_tensors(compiled)

    def clip(original: Call, parameters: Any, *args: Any, **kwargs: Any) -> Any:
        if follower.cache_info().currsize and not torch.compiler.is_compiling():
            # `parameters` may be a generator.
            parameters = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
            _uncompiled()(joined_world().gradients_are_needed, parameters)
        return original(parameters, *args, **kwargs)

    for name in ("clip_grad_norm_", "clip_grad_value_"):
        patch(nn.utils.clip_grad, name)(clip)
        setattr(nn.utils, name, getattr(nn.utils.clip_grad, name))

    @patch(torch.amp.GradScaler, "scale")  # type: ignore[attr-defined, unused-ignore]
    def scale(original: Call, scaler: Any, outputs: Any) -> Any:
        scaled = original(scaler, outputs)
        if follower.cache_info().currsize and scaler.is_enabled():
            _uncompiled()(joined_world().scaler_scales, scaler, scaled)
        return scaled

    @patch(torch.amp.GradScaler, "unscale_")  # type: ignore[attr-defined, unused-ignore]
    def unscale(original: Call, scaler: Any, optimizer: Any) -> Any:
        if follower.cache_info().currsize:
            _uncompiled()(joined_world().gradients_are_needed, _params_in(optimizer))
            _uncompiled()(joined_world().gradients.scaler_unscales, optimizer)
        return original(scaler, optimizer)

    # For a fused optimizer, `GradScaler.step` reads the gradients without calling `unscale_`.
    @patch(torch.amp.GradScaler, "step")  # type: ignore[attr-defined, unused-ignore]
    def step(original: Call, scaler: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        if not (follower.cache_info().currsize and scaler.is_enabled()):
            return original(scaler, optimizer, *args, **kwargs)
        _uncompiled()(joined_world().gradients_are_needed, _params_in(optimizer))
        result = original(scaler, optimizer, *args, **kwargs)
        _uncompiled()(joined_world().scaler_has_stepped, optimizer)
        return result


def _with_plain_tensors(compiled: Call) -> Call:
    """Gathers the outputs of split calls before they reach compiled code, which needs memory."""
    gather = never_compiled(plain)

    @functools.wraps(compiled)
    def call(*args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            args, kwargs = gather((args, kwargs))
        return compiled(*args, **kwargs)

    return call


def _call_grad(run: Call, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Runs a call of `torch.autograd.grad`, and reports it if it may give a step its gradients."""
    # A generator, such as `model.parameters()`, can be read only once.
    args = tuple(map(_reusable, args))
    kwargs = {name: _reusable(value) for name, value in kwargs.items()}
    call = functools.partial(run, *args, **kwargs)
    arguments = dict(zip(GRAD_ARGUMENTS, args, strict=False)) | kwargs
    outputs = _as_list(arguments.get("outputs"))
    inputs = _as_list(arguments.get("inputs"))
    _require_gradients(inputs)
    if len(outputs) == 1 and all(isinstance(t, torch.Tensor) for t in (*outputs, *inputs)):
        (loss,) = outputs
        # A graph that is kept serves a later pass, as for a gradient penalty. `torch.func.grad`
        # always keeps its graph, and is the only transform around a loss whose depth is 1.
        keeps_graph = arguments.get("retain_graph") or arguments.get("create_graph")
        is_for_step = loss.numel() == 1 and transform_depth(loss) == int(bool(keeps_graph))
        if is_for_step and not isinstance(arguments["inputs"], Mapping):
            return joined_world().grad_is_called(call, loss, inputs)
    if any(isinstance(each, torch.nn.Parameter) for each in inputs):
        joined_world().gradient_is_read()
    return call()


def _require_gradients(inputs: list[Any]) -> None:
    for tensor in inputs:
        if isinstance(tensor, Deferred):
            tensor.require_gradient()


def _reusable(value: Any) -> Any:
    return [*value] if isinstance(value, Iterator | ValuesView) else value


def _as_list(value: Any) -> list[Any]:
    if isinstance(value, Mapping):
        return [*value.values()]
    return list(value) if isinstance(value, list | tuple) else [value]


def _params_in(optimizer: Any) -> list[Any]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def _shard_loaders(data: MachineData) -> None:
    """Patches `DataLoader`, so that training loaders are sharded between the machines."""
    from thinwire.script.join_mode.data.subclasses import counted, visible_length
    from thinwire.script.join_mode.data.sweeps import begin_sweep

    ON_CONNECT.append(restorer_of_loaders())
    watch_loaders(data.lengths.length, functools.partial(begin_sweep, data))
    if data.division.wants_split:
        cut_streams()
    seen_classes: set[type] = set()

    # Only an `IterableDataset` needs this. Any other loader takes its length from its sampler.
    @patch(DataLoader, "__len__")
    def patched_len(length: Call, loader: Any) -> Any:
        if isinstance(loader.dataset, IterableDataset):
            return data.lengths.length(loader, lambda: length(loader))
        return length(loader)

    def on_new_loader(loader: Any) -> None:
        data.register_loader(loader)
        cls = type(loader)
        if cls not in seen_classes and cls.__len__ is not DataLoader.__len__:
            seen_classes.add(cls)
            patch(cls, "__len__")(functools.partial(visible_length, data))
            if inspect.isgeneratorfunction(cls.__iter__):
                patch(cls, "__iter__")(functools.partial(counted, data))

    after_init(DataLoader, on_new_loader)
    # A new model's initial weights must be equal on all machines, even if another model has trained
    # before. So a new parameter switches back to the RNG state that the machines share.
    hook = register_module_parameter_registration_hook(
        lambda module, name, _: (
            data.activity.use_shared_rng() if name not in own_parameters(module) else None
        )
    )
    ON_CONNECT.append(hook.remove)


def joined_world() -> JoinedWorld:
    """Returns the follower's world, in join mode."""
    return cast("JoinedWorld", follower().world)


def get_step_counter(rounds: Any) -> StepCounter:
    """Returns the object that converts an optimizer's steps into steps of the fastest machine."""
    return cast("StateInStore", rounds.state_keeper).step_counter


def _on_new_ddp(wrapper: Any) -> None:
    joined_world().wrappers.add(wrapper)
    if not is_compiled_whole(wrapper):  # Inside a compiled DDP, a patch would break the graph.
        _patch_ddp()


@functools.cache
def _patch_ddp() -> None:
    from thinwire.script.join_mode.optimizers.ddp import MachineJoinHook

    # A rank without inputs must take part in the rounds, and not only shadow DDP's collectives.
    @patch(nn.parallel.DistributedDataParallel, "join_hook")
    def join_hook(original: Call, wrapper: Any, **options: Any) -> Any:
        return MachineJoinHook(
            joined_world().wrappers, wrapper, original(wrapper, **options), options
        )

    around_ddp_forward(joined_world().wrappers.in_forward)
