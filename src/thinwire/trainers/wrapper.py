"""Keeps a `DistributedDataParallel` wrapper from sending gradients, while rounds take its place."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import MethodType
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, ref

import torch
from torch import nn
from torch.distributed.algorithms.join import Join, Joinable, JoinHook

from thinwire.base.heap import KEEPS_GRADIENTS
from thinwire.errors import ConfigError
from thinwire.internals.torch import to_device
from thinwire.trainers.patch import replaced

if TYPE_CHECKING:
    from thinwire.trainers.attach import Attached

FLAGS = ("require_backward_grad_sync", "require_forward_param_sync")

_ROUNDS: WeakKeyDictionary[nn.Module, list[ref[Attached]]] = WeakKeyDictionary()
"""For each wrapper, the rounds that take its place."""
_UNDO: WeakKeyDictionary[nn.Module, ExitStack] = WeakKeyDictionary()


def forward(self: Any, *inputs: Any, **kwargs: Any) -> Any:
    """Calls the wrapped module as DDP does, without preparing an all-reduce."""
    if self.device_ids:
        device = torch.device(self.device_type, self.device_ids[0])
        inputs, kwargs = to_device(inputs, kwargs, device)
    return self.module(*inputs, **kwargs)


def join_hook(self: Any, **_: Any) -> JoinHook:
    """Returns the hook with which `join()` handles uneven inputs."""
    return UnevenInputs(self)


def rounds_behind(wrapper: nn.Module) -> list[Attached]:
    """Returns the rounds that take a wrapper's place."""
    return [rounds for each in _ROUNDS.get(wrapper, ()) if (rounds := each()) is not None]


@contextmanager
def in_place_of(wrapper: nn.Module, rounds: ref[Attached]) -> Iterator[None]:
    """Lets rounds take the place of a wrapper's all-reduce, until the block ends."""
    if not _ROUNDS.get(wrapper) and not getattr(wrapper, KEEPS_GRADIENTS, False):
        _silence(wrapper, _UNDO.setdefault(wrapper, ExitStack()))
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


def _silence(wrapper: nn.Module, undo: ExitStack) -> None:
    changes: dict[str, Any] = dict.fromkeys(FLAGS, False) if hasattr(wrapper, FLAGS[0]) else {}
    # The flags alone do not suffice: loops set them again, and a static graph fails without an
    # all-reduce. But a subclass, or mixed precision, needs its own forward pass.
    plain = type(wrapper).forward is nn.parallel.DistributedDataParallel.forward
    if plain and getattr(wrapper, "mixed_precision", None) is None:
        changes |= {own.__name__: MethodType(own, wrapper) for own in (forward, join_hook)}
        changes[KEEPS_GRADIENTS] = True
    for name, value in changes.items():
        undo.enter_context(replaced(wrapper, name, value))


def tell_joined_ranks(wrapper: Any) -> None:
    """Tells ranks that have run out of inputs under `join()` that a round begins."""
    Join.notify_join_context(wrapper)


class UnevenInputs(JoinHook):
    """Lets a rank that has run out of inputs take part in the rounds of those that have not.

    torch calls `main_hook` each time that the others have called `tell_joined_ranks`.

    Args:
        wrapper: the one on which the program has called `join()`.
    """

    def __init__(self, wrapper: Any) -> None:
        self._wrapper = wrapper
        for rounds in self._rounds():
            # Now, since a rank without any inputs would wait in torch's own all-reduce.
            rounds.runner.compare_start()

    def main_hook(self) -> None:
        """Takes part in the round that the other ranks have begun."""
        if not (rounds := self._rounds()):
            raise ConfigError(
                "this rank has taken no step inside join(), so it has no rounds in which to follow "
                "the others. Give every rank at least one batch"
            )
        rounds[0].idle_round()

    def post_hook(self, is_last_joiner: bool) -> None:
        """Runs a round, after which all ranks hold one model and count their steps alike."""
        Joinable.__init__(self._wrapper)
        for rounds in self._rounds():
            rounds.sync()

    def _rounds(self) -> list[Attached]:
        rounds = [each for each in rounds_behind(self._wrapper) if each.worker.members.fixed]
        if len(rounds) > 1 or any(each.exchange.sync_mode != "synchronous" for each in rounds):
            raise ConfigError(
                "join() needs one optimizer for the model, and an exchange in which all ranks take "
                "part. Give all ranks the same number of batches, as DistributedSampler does"
            )
        return rounds
