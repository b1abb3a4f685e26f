"""DDP inside a machine: one rank may evaluate alone, or run out of inputs in `join()`."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar, NoReturn
from weakref import WeakKeyDictionary, WeakSet

import torch.distributed as dist
from torch.distributed.algorithms.join import Join, JoinHook

from thinwire.base.heap import Wrapper
from thinwire.errors import ConfigError
from thinwire.internals.torch import (
    around_ddp_forward,
    ends_with_first_rank,
    handles_uneven_inputs,
    hooks_of_join,
)
from thinwire.trainers.attach import Attached
from thinwire.trainers.patch import replaced
from thinwire.trainers.site_join import SiteJoin

UNEVEN = (
    "this rank has run out of data inside join(), and can follow the others' rounds only if Join() "
    "gets one model, wrapped over all ranks of the machine. Wrap the models together, or give all "
    "ranks equally many batches, as a DistributedSampler does"
)


class Wrappers:
    """Patches DDP and `Join` for this process.

    Args:
        rounds: returns those that run now.
    """

    block: ClassVar[SiteJoin | None] = None
    """The `join()` block in which ranks without inputs follow the others."""
    stepped: ClassVar[WeakSet[Wrapper]] = WeakSet()
    """The wrappers that have run no training pass since their last step."""

    def __init__(self, rounds: Callable[[], Sequence[Attached]]) -> None:
        self._rounds = rounds
        self._options: WeakKeyDictionary[JoinHook, dict[str, Any]] = WeakKeyDictionary()
        join_hook, enter, leave = Wrapper.join_hook, Join.__enter__, Join.__exit__

        @functools.wraps(join_hook)
        def noted(wrapper: Wrapper, **options: Any) -> Any:
            self._options[hook := join_hook(wrapper, **options)] = options  # type: ignore[no-untyped-call]
            hook.post_hook = functools.partial(self._copy_the_rest, wrapper, hook.post_hook)
            return hook

        def begins(join: Join) -> Any:
            self._block_begins(join)
            return enter(join)  # type: ignore[no-untyped-call]

        def ends(join: Join, kind: Any, *error: Any) -> Any:
            block, hooks = Wrappers.block, hooks_of_join(join)
            if block is None or [getattr(hook, "ddp", None) for hook in hooks] != [block.ddp]:
                return leave(join, kind, *error)
            return self._block_ends(block, hooks[0], failed=kind is not None)

        Wrapper.join_hook, Join.__enter__, Join.__exit__ = noted, begins, ends  # type: ignore[method-assign, assignment]
        around_ddp_forward(self._in_forward)

    def _block_begins(self, join: Join) -> None:
        hooks = hooks_of_join(join)
        Wrappers.stepped.clear()  # A rank without inputs runs no pass.
        own = [hook for hook in hooks if hook in self._options]
        # The hook of ZeroRedundancyOptimizer steps on a rank without inputs, too.
        all_step = any(hasattr(hook, "zero") for hook in hooks)
        if not own or all_step or ends_with_first_rank(join):
            return
        ddp, group = own[0].ddp, own[0].ddp.process_group
        if len(hooks) == 1 and group.size() == dist.get_world_size() and Wrappers.block is None:
            Wrappers.block = SiteJoin(ddp, group, self._options[own[0]], self._rounds)
            Wrappers.block.reducer_is_new()  # A script may enter the same `Join` again.
        elif ddp.training:
            own[0].main_hook = _refuse_uneven

    def _block_ends(self, block: SiteJoin, hook: JoinHook, failed: bool) -> None:
        try:
            if not failed:
                block.follow()
                hook.post_hook(not block.is_idle)
        finally:
            Wrappers.block = None
            block.end()

    def _copy_the_rest(self, wrapper: Any, post_hook: Callable[[bool], None], last: bool) -> None:
        """Runs torch's final broadcast of the module, without the tensors that rounds move.

        These are equal already, and the broadcast would count as a write by the script.
        """
        module, moved = wrapper.module, self._moved()
        # Passes after the last step have given each rank statistics of its own.
        amid = Wrappers.block is not None and Wrappers.block.is_amid_step
        named = (*module.named_parameters(), *(() if amid else module.named_buffers()))
        ignored = {*wrapper.parameters_to_ignore, *(name for name, t in named if id(t) in moved)}
        with replaced(wrapper, "parameters_to_ignore", ignored):
            post_hook(last)

    def _moved(self) -> set[int]:
        workers = (rounds.worker for rounds in self._rounds())
        return {id(t) for w in workers for t in (*(p for _, p in w.named), *w.shared.whole)}

    @contextmanager
    def _in_forward(self, wrapper: Any, begins: bool) -> Iterator[None]:
        if begins and Wrappers.block is not None and Wrappers.block.ddp is wrapper:
            Wrappers.block.forward_begins()
        if wrapper.module.training or handles_uneven_inputs(wrapper):
            Wrappers.stepped.discard(wrapper)
        due = wrapper in Wrappers.stepped and wrapper.will_sync_module_buffers()
        # Ranks need the broadcast to score alike, unless rounds have agreed on all buffers.
        if not (due and self._moved().issuperset(map(id, wrapper.module.buffers()))):
            yield
            return
        # This rank may evaluate alone. So it sends nothing, and leaves the next pass as it is.
        with replaced(wrapper, "require_forward_param_sync", False):
            yield


def _refuse_uneven() -> NoReturn:
    raise ConfigError(UNEVEN)
