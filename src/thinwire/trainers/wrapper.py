"""Keeps a `DistributedDataParallel` wrapper from sending gradients to other workers."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from types import MethodType
from typing import Any, cast
from weakref import WeakKeyDictionary, ref

import torch
from torch import nn
from torch.distributed.algorithms.join import Join, Joinable, JoinHook

from thinwire.base.heap import KEEPS_GRADIENTS
from thinwire.base.private_apis.torch import comm_hooks, hooks_of_join, rebuild_buckets, to_device
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.site import Site
from thinwire.trainers.hooked import HookedRounds
from thinwire.trainers.patch import replaced
from thinwire.trainers.site_ddp import INSIDE, inside_of, put_inside
from thinwire.trainers.site_join import NO_STEP, SEVERAL_MODELS, BlockHook, SiteJoin, block_of

FLAGS = ("require_backward_grad_sync", "require_forward_param_sync")

_ROUNDS: WeakKeyDictionary[nn.Module, list[ref[HookedRounds]]] = WeakKeyDictionary()
"""For each wrapper, the rounds that take its place."""
_UNDO: WeakKeyDictionary[nn.Module, ExitStack] = WeakKeyDictionary()


def forward(self: Any, *inputs: Any, **kwargs: Any) -> Any:
    """Calls the wrapped module as DDP does, but averages gradients only in its site, if at all."""
    if self.device_ids:
        device = torch.device(self.device_type, self.device_ids[0])
        inputs, kwargs = to_device(inputs, kwargs, device)
    inside = getattr(self, INSIDE, None)
    return (self.module if inside is None else inside)(*inputs, **kwargs)


def is_plain(wrapper: nn.Module) -> bool:
    """Returns whether `forward` is a wrapper's forward pass, or can take its place."""
    # A subclass, or mixed precision, needs its own.
    plain = type(wrapper).forward is nn.parallel.DistributedDataParallel.forward
    plain = plain and getattr(wrapper, "mixed_precision", None) is None
    return plain or hasattr(wrapper, KEEPS_GRADIENTS)


def join_hook(self: Any, **options: Any) -> JoinHook:
    """Returns the hook with which `join()` handles uneven inputs."""
    return UnevenInputs(self, options)


class ReplacedWrappers:
    """The DDP wrappers whose all-reduce one optimizer's rounds replace."""

    def __init__(self, rounds: HookedRounds) -> None:
        # Weakly, so that rounds without a wrapper are freed as soon as the program drops them.
        self._rounds, self._has_stepped = cast(Callable[[], HookedRounds], ref(rounds)), False
        self._wrappers: list[ref[nn.Module]] = []
        rounds.after_inner_step.append(self._stepped)

    def add(self, wrapper: nn.Module) -> None:
        """Stops a wrapper from sending gradients between workers."""
        rounds = self._rounds()
        rounds.on_detach.enter_context(_in_place_of(wrapper, ref(rounds), rounds.worker.site))
        if not self._wrappers and rounds.worker.members.fixed:
            rounds.runner.on_begin.append(self._round_begins)
        self._wrappers.append(ref(wrapper))

    def _live(self) -> list[Any]:
        return [wrapper for each in self._wrappers if (wrapper := each()) is not None]

    def _round_begins(self) -> None:
        for wrapper in () if self._rounds().is_idle else self._live():
            Join.notify_join_context(wrapper)  # Wakes the ranks that have run out of inputs.

    def _stepped(self) -> None:
        for wrapper in () if self._has_stepped else self._live():
            # Programs register hooks right after the DDP line, which may come after `attach`.
            self._rounds().compare_with(comm_hooks(wrapper))
        self._has_stepped = True
        if block := block_of(self._rounds()):
            block.stepped(self._rounds())
            return
        for inside in filter(None, map(inside_of, self._live())):
            # DDP would send this in its second pass, which may be one rank's evaluation.
            rebuild_buckets(inside)


@contextmanager
def _in_place_of(wrapper: nn.Module, rounds: ref[HookedRounds], site: Site) -> Iterator[None]:
    """Lets rounds take the place of a wrapper's all-reduce, until the block ends."""
    if not _ROUNDS.get(wrapper) and not getattr(wrapper, KEEPS_GRADIENTS, False):
        _silence(wrapper, _UNDO.setdefault(wrapper, ExitStack()), site)
    put_inside(wrapper, site)
    _ROUNDS.setdefault(wrapper, []).append(rounds)
    # Not the wrapper itself: the program may drop it long before the block ends.
    weak = ref(wrapper)
    del wrapper
    try:
        yield
    finally:
        if (held := weak()) is not None:
            _ROUNDS[held].remove(rounds)
            if not _ROUNDS[held] and held in _UNDO:
                _UNDO.pop(held).close()


def _silence(wrapper: nn.Module, undo: ExitStack, site: Site) -> None:
    # In a site the flags keep their meaning, for the DDP inside.
    flags = hasattr(wrapper, FLAGS[0]) and not site.formed
    changes: dict[str, Any] = dict.fromkeys(FLAGS, False) if flags else {}
    undo.callback(vars(wrapper).pop, INSIDE, None)
    # The flags alone do not suffice: loops set them again, and a static graph fails without an
    # all-reduce.
    if is_plain(wrapper):
        changes |= {own.__name__: MethodType(own, wrapper) for own in (forward, join_hook)}
        changes[KEEPS_GRADIENTS] = True
    for name, value in changes.items():
        undo.enter_context(replaced(wrapper, name, value))


class UnevenInputs(BlockHook):
    """Lets a rank that has run out of inputs take part in the rounds of those that have not.

    torch calls `main_hook` each time that the others begin a round.

    Args:
        wrapper: the one on which the program has called `join()`.
        options: the keyword arguments of `Join`.
    """

    def __init__(self, wrapper: Any, options: Mapping[str, Any]) -> None:
        super().__init__()
        self.wrapper, self._options = wrapper, options
        for rounds in self._rounds():
            # Now, since a rank without any inputs would wait in torch's own all-reduce.
            rounds.resumer.compare_start()

    def block_begins(self, join: Join) -> None:
        """Lets the ranks of a site tell each other which of them have inputs."""
        if (inside := inside_of(self.wrapper)) is None:
            return
        if sum(isinstance(hook, UnevenInputs) for hook in hooks_of_join(join)) > 1:
            # Now: later this rank would wait for all ranks, while its site waits for it.
            raise ConfigError(f"{SEVERAL_MODELS}; or give ranks_per_worker=1")
        has_reducer = inside.prepare()
        block = SiteJoin(inside, inside.site.group, self._options, self._rounds)
        if has_reducer:
            block.reducer_is_new()

    def block_ends(self, failed: bool) -> bool:
        """Follows the ranks of this site that still have inputs, before torch waits for all."""
        if block := block_of(inside_of(self.wrapper)):
            block.end(failed)
        return True

    def main_hook(self) -> None:
        """Takes part in the round that the other ranks have begun."""
        if not (rounds := self._rounds()):
            raise ConfigError(NO_STEP)
        rounds[0].idle_steps(math.inf)

    def post_hook(self, is_last_joiner: bool) -> None:
        """Runs a round, after which all ranks hold one model and count their steps alike."""
        Joinable.__init__(self.wrapper)
        for rounds in self._rounds():
            rounds.sync()

    def _rounds(self) -> list[HookedRounds]:
        live = filter(None, (each() for each in _ROUNDS.get(self.wrapper, ())))
        rounds = [each for each in live if each.worker.members.fixed]
        if len(rounds) > 1 or any(each.exchange.sync_mode != "synchronous" for each in rounds):
            raise ConfigError(
                "join() needs one optimizer for the model, and an exchange in which all ranks take "
                "part. Give all ranks the same number of batches, as DistributedSampler does"
            )
        return rounds
