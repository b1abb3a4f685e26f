"""Inside a machine DDP is torch's own. One rank may evaluate alone, or run out of inputs."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, cast
from weakref import WeakSet, finalize, ref

import torch.distributed as dist
from torch.distributed.algorithms.join import Join, JoinHook

from thinwire.base.heap import Wrapper
from thinwire.errors import ConfigError
from thinwire.internals.torch import (
    comm_hooks,
    ends_with_first_rank,
    handles_uneven_inputs,
    hooks_of_join,
)
from thinwire.script.follower import ScriptFollower
from thinwire.script.joined.state import StateInStore
from thinwire.script.rounds import ScriptRounds
from thinwire.script.wrapped import WrappedModel
from thinwire.trainers.patch import replaced
from thinwire.trainers.site_join import OPEN_BLOCKS, SEVERAL_MODELS, BlockHook, SiteJoin, block_of


def name_in_store(*parts: object) -> str:
    """Returns a name for the store of this machine's ranks, which torchrun keeps over a restart."""
    return "/".join(
        map(str, ("machine", os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"), *parts))
    )


class MachineWrappers:
    """Follows the DDP wrappers of this process.

    Attributes:
        stepped: the wrappers that have run no training pass since their last step.
        in_block: those that are inside a `join()` block.
    """

    def __init__(self, follower: ScriptFollower) -> None:
        self.follower, self._shared = follower, 0
        self.stepped: WeakSet[Wrapper] = WeakSet()
        self.in_block: WeakSet[Wrapper] = WeakSet()

    def add(self, wrapper: Wrapper) -> None:
        """Follows a new wrapper."""
        follower, has_others = self.follower, wrapper.process_group.size() > 1
        self._shared += has_others  # One rank alone may wrap a further model.
        name = name_in_store("wrapper", self._shared)
        wrapped = WrappedModel(wrapper)
        follower.add_wrapped(wrapped, name, dist.group.WORLD if has_others else None)
        finalize(wrapper, self._forget, ref(wrapped))

    def _forget(self, weak: ref[WrappedModel]) -> None:
        self.follower.wrapped = [each for each in self.follower.wrapped if each is not weak()]

    def attach(self, rounds: ScriptRounds) -> None:
        """Connects new rounds to the wrappers of their models."""
        own = [model for model in rounds.models if isinstance(model, Wrapper)]
        rounds.compare_with([hook for wrapper in own for hook in comm_hooks(wrapper)])
        cast(StateInStore, rounds.state_keeper).in_block = any(w in self.in_block for w in own)
        rounds.after_inner_step.append(partial(self._stepped, rounds, own))
        for wrapped in (trained := self.follower.wrapped_of(rounds.inner))[:1]:
            rounds.watch_wrapper(wrapped.wrapper, rounds.peers.name, in_site=True)
        for wrapped in trained:
            # Else each fit of a search would stay in memory: its rounds hold the wrapper.
            rounds.on_detach.callback(lambda own=wrapped: own.rounds.remove(rounds))  # type: ignore[misc]

    def _stepped(self, rounds: ScriptRounds, own: list[Wrapper]) -> None:
        if block := block_of(rounds):
            block.stepped(rounds)
        else:
            self.stepped.update(own)

    def moved(self) -> set[int]:
        """Returns the identities of all tensors that rounds move."""
        workers = (rounds.worker for rounds in self.follower.rounds)
        return {id(t) for w in workers for t in (*(p for _, p in w.named), *w.shared.whole)}

    @contextmanager
    def in_forward(self, wrapper: Any, begins: bool) -> Iterator[None]:
        """Surrounds what DDP does before it calls its module (`begins`), and after."""
        self.follower.end_manual_steps()
        if begins and (block := block_of(wrapper)):
            block.forward_begins()
        for wrapped in self.follower.wrapped if begins else ():
            if wrapped.wrapper() is wrapper:
                self.follower.forward_begins(wrapped)
        if wrapper.module.training or handles_uneven_inputs(wrapper):
            self.stepped.discard(wrapper)
        due = wrapper in self.stepped and wrapper.will_sync_module_buffers()
        # Ranks need the broadcast to score alike, unless rounds have agreed on all buffers.
        if not (due and self.moved().issuperset(map(id, wrapper.module.buffers()))):
            yield
            return
        # This rank may evaluate alone. So it sends nothing, and leaves the next pass as it is.
        with replaced(wrapper, "require_forward_param_sync", False):
            yield


class MachineHook(BlockHook):
    """Lets a rank without inputs follow its machine, and a machine without inputs the others."""

    def __init__(
        self, wrappers: MachineWrappers, ddp: Any, torchs: JoinHook, options: Mapping[str, Any]
    ) -> None:
        super().__init__()
        self._wrappers, self.ddp, self._torchs, self._options = wrappers, ddp, torchs, options
        self._refuses = False
        self._taken: dict[ScriptRounds, int] = {}

    def _keepers(self) -> list[StateInStore]:
        own = (rounds for rounds in self._wrappers.follower.rounds if self.ddp in rounds.models)
        return [cast(StateInStore, rounds.state_keeper) for rounds in own]

    def block_begins(self, join: Join) -> None:
        """Lets the ranks of this machine tell each other which of them have inputs."""
        hooks, ddp, follower = hooks_of_join(join), self.ddp, self._wrappers.follower
        self._wrappers.stepped.clear()  # A rank without inputs runs no pass.
        if ends_with_first_rank(join):
            return
        self._wrappers.in_block.add(ddp)
        self._taken = {rounds: rounds.taken for rounds in follower.rounds}
        for keeper in self._keepers():
            keeper.begin_block()
        if any(hasattr(hook, "zero") for hook in hooks):
            return  # The hook of ZeroRedundancyOptimizer steps on a rank without inputs, too.
        group = ddp.process_group
        if len(hooks) == 1 and group.size() == dist.get_world_size() and not OPEN_BLOCKS:
            # Now, since a script may enter the same `Join` again.
            SiteJoin(ddp, group, self._options, lambda: follower.rounds).reducer_is_new()
        else:
            self._refuses = ddp.training

    def block_ends(self, failed: bool) -> bool:
        """Follows the other ranks of this machine, in place of torch's wait for them."""
        self._wrappers.in_block.discard(self.ddp)
        if not failed:
            self._wrappers.follower.end_manual_steps()
        for keeper in self._keepers() if failed else ():
            keeper.in_block = False
        if block := block_of(self.ddp):
            block.end(failed, then=lambda: self.post_hook(not block.is_idle))
        return block is None

    def main_hook(self) -> None:
        """Answers the collectives of a pass that other ranks run."""
        if self._refuses:
            raise ConfigError(SEVERAL_MODELS)
        self._torchs.main_hook()

    def post_hook(self, is_last_joiner: bool) -> None:
        """Runs torch's final broadcast of the module, and waits for the other machines."""
        module, moved, block = self.ddp.module, self._wrappers.moved(), block_of(self.ddp)
        # Passes after the last step have given each rank statistics of its own.
        amid = block is not None and block.is_amid_step
        named = (*module.named_parameters(), *(() if amid else module.named_buffers()))
        # What rounds move is equal already, and the broadcast would count as a write by the script.
        ignored = {*self.ddp.parameters_to_ignore, *(name for name, t in named if id(t) in moved)}
        with replaced(self.ddp, "parameters_to_ignore", ignored):
            self._torchs.post_hook(is_last_joiner)
        keepers, before, self._taken = self._keepers(), self._taken, {}
        running = self._wrappers.follower.rounds
        stepped = [r for r in running if r.taken != before.get(r) or r.state_keeper in keepers]
        for keeper in keepers:
            # With several optimizers, nobody knows in whose round the other machines wait.
            if keeper.in_block and len(stepped) == 1:
                keeper.end_block()
            keeper.in_block = False
