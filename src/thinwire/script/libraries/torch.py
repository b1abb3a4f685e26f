"""The patches of torch."""

from __future__ import annotations

import atexit
import functools
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.utils.data import DataLoader, IterableDataset

from thinwire.base.command import command_options
from thinwire.base.ending import watch_exit
from thinwire.base.log import show_log
from thinwire.internals.torch import (
    around_ddp_forward,
    before_destroy,
    in_backward,
    is_compiled_whole,
    never_compiled,
    own_parameters,
    watch_loaders,
)
from thinwire.script.loads import KEY, LOADED
from thinwire.script.shared import takeover

if TYPE_CHECKING:
    from thinwire.script.follower import ScriptFollower
    from thinwire.script.joined.data.loaders import MachineData
    from thinwire.script.joined.speeds.pace import Pace
    from thinwire.script.joined.state import StateInStore
    from thinwire.script.joined.world import JoinedWorld

Call = Callable[..., Any]


def patch(holder: Any, name: str) -> Callable[[Call], None]:
    """Returns a decorator that replaces a function by one that gets the old as first argument."""

    def replace(new: Call) -> None:
        old = getattr(holder, name)
        setattr(holder, name, functools.wraps(old)(lambda *a, **named: new(old, *a, **named)))

    return replace


def after_init(kind: type, call: Callable[[Any], None]) -> None:
    """Shows each new object of a class to a function."""

    @patch(kind, "__init__")
    def made(init: Call, self: Any, /, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        call(self)


@functools.cache
def follower() -> ScriptFollower:
    """Returns this process's follower; the first call installs the hooks that both worlds need."""
    from thinwire.script.ending import AT_DESTROY, AT_EXIT
    from thinwire.script.lost import shorten_losses

    if command_options().get("join"):
        from thinwire.script.joined.world import JoinedWorld

        made = JoinedWorld(machine_data()).follower
    else:
        from thinwire.script.shared.world import SharedWorld

        made = SharedWorld().follower
    step_begins, scaler_steps = map(never_compiled, (made.step_begins, made.world.scaler_steps))
    register_optimizer_step_pre_hook(lambda optimizer, *_: step_begins(optimizer))

    # A scaler leaves out a first step that overflows, on one rank alone.
    @patch(torch.amp.GradScaler, "step")  # type: ignore[attr-defined, unused-ignore]
    def scaler_step(step: Call, scaler: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        step_begins(optimizer)
        scaler_steps(scaler)
        return step(scaler, optimizer, *args, **kwargs)

    keep_loaded_states()
    _watch_backward()
    before_destroy(functools.partial(made.end, AT_DESTROY))
    atexit.register(made.end, AT_EXIT)
    watch_exit()  # Functions of `atexit` cannot see an exit code.
    shorten_losses()
    return made


@functools.cache
def _uncompiled() -> Call:
    """Returns a function that makes a call which `torch.compile` leaves alone.

    After a graph break the compiler traces what a patch calls, although `is_compiling` is false.
    """
    return never_compiled(lambda call, *args: call(*args))


@functools.cache
def keep_loaded_states() -> None:
    """Makes all optimizers keep the rounds' state that they load, and save it again meanwhile."""

    @patch(Optimizer, "load_state_dict")
    def load_state_dict(load: Call, self: Any, state_dict: Any) -> Any:
        loaded = load(self, state_dict)
        if isinstance(rounds := state_dict.get(KEY), dict):
            LOADED[self] = rounds
        return loaded

    @patch(Optimizer, "state_dict")
    def state_dict(save: Call, self: Any) -> Any:
        return {**save(self), KEY: LOADED[self]} if self in LOADED else save(self)


@functools.cache
def _watch_backward() -> None:
    joins = bool(command_options().get("join"))

    # torch has no hook for all backward passes, and a script without an optimizer has no other.
    @patch(torch.autograd, "backward")
    def backward(run: Call, tensors: Any, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling() or in_backward():
            return run(tensors, *args, **kwargs)
        takeover.backward_begins(torch.distributed)
        if not (joins or follower.cache_info().currsize):
            return run(tensors, *args, **kwargs)
        _uncompiled()(follower().backward_begins, tensors)
        result = run(tensors, *args, **kwargs)
        _uncompiled()(follower().backward_ended)
        return result


def take_over_ddp(init: Call) -> None:
    """Makes torch's own class call `init`, under whatever name a library has imported it."""
    from thinwire.transport.lines import LINES

    LINES.start()  # From now on: a script may prepare its data for long before the DDP line.
    patch(nn.parallel.DistributedDataParallel, "__init__")(lambda _, *a, **named: init(*a, **named))
    takeover.watch()
    _watch_backward()


# Under `--join`, where DDP and sharding stay as they are.


@functools.cache
def machine_data() -> MachineData:
    """Returns what divides this process's data."""
    from thinwire.script.joined.data.loaders import MachineData

    def plans(*given: Any) -> Any:
        from thinwire.script.joined.machine import plans_of_run

        return plans_of_run(*given)

    def shapes(batch: int, accumulates: int) -> Any:
        from thinwire.script.joined.machine import shapes_of_machines
        from thinwire.script.lost import shorten_losses

        shorten_losses()  # A script may ask for a length before it has an optimizer.
        return shapes_of_machines(batch, accumulates)

    given = command_options()["join"]
    return MachineData(given["machine"], given["machines"], not given["own_data"], shapes, plans)


def join_machines() -> None:
    """Makes this process a part of its machine."""
    from thinwire.script.joined.data.generators import seed_unseeded

    show_log()
    seed_unseeded(command_options()["join"]["seed"])
    if machine_data().machines > 1:
        _divide_loaders(machine_data())
    _watch_backward()
    after_init(Optimizer, lambda optimizer: _world().optimizer_made(optimizer))
    after_init(nn.parallel.DistributedDataParallel, _wrapper_made)

    # Without a wrapper of ours, this is the first sign of an evaluation.
    @patch(nn.Module, "eval")
    def evaluates(to_eval: Call, module: nn.Module) -> Any:
        result = to_eval(module)
        if not torch.compiler.is_compiling() and follower.cache_info().currsize:
            _uncompiled()(_world().mode_is_eval, module, sys._getframe(2))
        return result

    # And this is the first sign of its end, in a script that draws its batches itself.
    @patch(nn.Module, "train")
    def trains(to_mode: Call, module: nn.Module, mode: bool = True) -> Any:
        if not torch.compiler.is_compiling() and mode and follower.cache_info().currsize:
            _uncompiled()(_world().mode_is_train, module)
        return to_mode(module, mode)


def _divide_loaders(data: MachineData) -> None:
    from thinwire.script.joined.data.passes import begin_pass

    watch_loaders(data.length, functools.partial(begin_pass, data))
    patched: set[type] = {DataLoader}

    # The length of other loaders is their sampler's.
    @patch(DataLoader, "__len__")
    def of_stream(length: Call, loader: Any) -> Any:
        is_stream = isinstance(loader.dataset, IterableDataset)
        return data.length(loader, lambda: length(loader)) if is_stream else length(loader)

    def loader_made(loader: Any) -> None:
        data.loader_made(loader)
        kind = next(each for each in type(loader).__mro__ if "__len__" in vars(each))
        if kind not in patched:
            patched.add(kind)
            # It repeats its sampler for ever, and ends each epoch by a length of its own.
            if counts_own_batches(kind):
                patch(kind, "__len__")(lambda old, own: data.length(own, lambda: old(own)))

    after_init(DataLoader, loader_made)
    # A new model's first weights must be equal on all machines, also after another has trained.
    register_module_parameter_registration_hook(
        lambda module, name, _: (
            data.activity.pauses() if name not in own_parameters(module) else None
        )
    )


def counts_own_batches(kind: Any) -> bool:
    """Returns whether a subclass of `DataLoader` yields as many batches as its own length says."""
    names = [
        getattr(getattr(f, "__code__", None), "co_names", ()) for f in (kind.__len__, kind.__iter__)
    ]
    return "super" not in names[0] and "len" in names[1]


def _world() -> JoinedWorld:
    return cast("JoinedWorld", follower().world)


def pace_of(rounds: Any) -> Pace:
    """Returns what counts the steps of an optimizer's rounds."""
    return cast("StateInStore", rounds.state_keeper).pace


def _wrapper_made(wrapper: Any) -> None:
    _world().wrappers.add(wrapper)
    if not is_compiled_whole(wrapper):  # There a patch would break the graph.
        _patch_ddp()


@functools.cache
def _patch_ddp() -> None:
    from thinwire.script.joined.ddp import MachineHook

    # A rank without inputs must follow the rounds, too, and not only DDP's collectives.
    @patch(nn.parallel.DistributedDataParallel, "join_hook")
    def join_hook(torchs: Call, wrapper: Any, **options: Any) -> Any:
        return MachineHook(_world().wrappers, wrapper, torchs(wrapper, **options), options)

    around_ddp_forward(_world().wrappers.in_forward)
