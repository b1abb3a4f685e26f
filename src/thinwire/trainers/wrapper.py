"""Keeps a `DistributedDataParallel` wrapper from sending gradients to other workers."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from types import MethodType
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, ref

import torch
from torch import nn
from torch.distributed.algorithms.join import Join, Joinable, JoinHook

from thinwire.base.heap import KEEPS_GRADIENTS
from thinwire.errors import ConfigError
from thinwire.internals.torch import hooks_of_join, to_device
from thinwire.replica.site import Site
from thinwire.trainers.patch import replaced
from thinwire.trainers.site_ddp import INSIDE, inside_of, put_inside
from thinwire.trainers.site_join import NO_STEP, SiteJoin

if TYPE_CHECKING:
    from thinwire.trainers.attach import Attached

FLAGS = ("require_backward_grad_sync", "require_forward_param_sync")

_ROUNDS: WeakKeyDictionary[nn.Module, list[ref[Attached]]] = WeakKeyDictionary()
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


def rounds_behind(wrapper: nn.Module) -> list[Attached]:
    """Returns the rounds that take a wrapper's place."""
    return [rounds for each in _ROUNDS.get(wrapper, ()) if (rounds := each()) is not None]


@contextmanager
def in_place_of(wrapper: nn.Module, rounds: ref[Attached], site: Site) -> Iterator[None]:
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


def tell_joined_ranks(wrapper: Any) -> None:
    """Tells ranks that have run out of inputs under `join()` that a round begins."""
    Join.notify_join_context(wrapper)


def site_join_of(wrapper: nn.Module) -> SiteJoin | None:
    """Returns the `join()` block that a wrapper's site is in, if it is in one."""
    inside = inside_of(wrapper)
    return None if inside is None else inside.joining


class UnevenInputs(JoinHook):
    """Lets a rank that has run out of inputs take part in the rounds of those that have not.

    torch calls `main_hook` each time that the others have called `tell_joined_ranks`.

    Args:
        wrapper: the one on which the program has called `join()`.
        options: the keyword arguments of `Join`.
    """

    def __init__(self, wrapper: Any, options: Mapping[str, Any]) -> None:
        self.wrapper, self._options = wrapper, options
        if inside_of(wrapper) is not None:
            _watch_blocks()
        for rounds in self._rounds():
            # Now, since a rank without any inputs would wait in torch's own all-reduce.
            rounds.resumer.compare_start()

    def block_begins(self) -> None:
        """Lets the ranks of a site tell each other which of them have inputs."""
        if (inside := inside_of(self.wrapper)) is not None:
            has_reducer = inside.prepare()
            inside.joining = SiteJoin(inside, inside.site.group, self._options, self._rounds)
            if has_reducer:
                inside.joining.reducer_is_new()

    def block_ends(self, failed: bool) -> None:
        """Follows the ranks of this site that still have inputs, before torch waits for all."""
        if (joining := site_join_of(self.wrapper)) is not None:
            try:
                if not failed:
                    joining.follow()
            finally:
                joining.ddp.joining = None
                joining.end()

    def main_hook(self) -> None:
        """Takes part in the round that the other ranks have begun."""
        if not (rounds := self._rounds()):
            raise ConfigError(NO_STEP)
        rounds[0].idle_round()

    def post_hook(self, is_last_joiner: bool) -> None:
        """Runs a round, after which all ranks hold one model and count their steps alike."""
        Joinable.__init__(self.wrapper)
        for rounds in self._rounds():
            rounds.sync()

    def _rounds(self) -> list[Attached]:
        rounds = [each for each in rounds_behind(self.wrapper) if each.worker.members.fixed]
        if len(rounds) > 1 or any(each.exchange.sync_mode != "synchronous" for each in rounds):
            raise ConfigError(
                "join() needs one optimizer for the model, and an exchange in which all ranks take "
                "part. Give all ranks the same number of batches, as DistributedSampler does"
            )
        return rounds


@functools.cache
def _watch_blocks() -> None:
    """Makes each `Join` tell its `UnevenInputs` when its block begins and ends."""
    enter, leave = Join.__enter__, Join.__exit__

    def ours(join: Join) -> list[UnevenInputs]:
        return [hook for hook in hooks_of_join(join) if isinstance(hook, UnevenInputs)]

    def begins(join: Join) -> Any:
        if len(hooks := ours(join)) > 1 and inside_of(hooks[0].wrapper) is not None:
            raise ConfigError(
                "where the ranks of a machine are one worker, Join() takes one wrapped model. Wrap "
                "the models together, or give ranks_per_worker=1"
            )
        for hook in hooks:
            hook.block_begins()
        return enter(join)  # type: ignore[no-untyped-call]

    def ends(join: Join, kind: Any, *error: Any) -> Any:
        for hook in ours(join):
            hook.block_ends(failed=kind is not None)
        return leave(join, kind, *error)

    Join.__enter__, Join.__exit__ = begins, ends  # type: ignore[method-assign, assignment, unused-ignore]
