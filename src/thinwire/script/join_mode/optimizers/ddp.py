"""Adapts DDP to join mode, where the ranks inside a machine use torch's own DDP.

The hooks here let one rank evaluate alone, or run out of inputs inside a `join()` block.
A *wrapper* is a `DistributedDataParallel` module, and *rounds* exchange the machines' updates after
some local steps. To *shadow* other ranks is to match their collectives without having inputs.
"""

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
from thinwire.base.private_apis.torch import (
    comm_hooks,
    ends_with_first_rank,
    handles_uneven_inputs,
    hooks_of_join,
)
from thinwire.errors import ConfigError
from thinwire.script.follower import ScriptFollower
from thinwire.script.join_mode.optimizers.join_block import BlockState
from thinwire.script.join_mode.optimizers.state import StateInStore
from thinwire.script.rounds import ScriptRounds
from thinwire.script.wrapped import WrappedModel
from thinwire.trainers.patch import replaced
from thinwire.trainers.site_join import OPEN_BLOCKS, SEVERAL_MODELS, BlockHook, SiteJoin, block_of


def store_key(*parts: object) -> str:
    """Returns a key for the c10d store of this machine's ranks.

    The key includes the restart count, since torchrun keeps that store across a restart.
    """
    restarts = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
    return "/".join(map(str, ("machine", restarts, *parts)))


class DDPTracker:
    """Tracks the DDP wrappers of this process.

    Attributes:
        stepped: the wrappers that have run no training forward pass since their last step.
        in_block: the wrappers that are inside a `join()` block.
    """

    def __init__(self, follower: ScriptFollower) -> None:
        self.follower = follower
        self._multi_rank_wrappers = 0
        self.stepped: WeakSet[Wrapper] = WeakSet()
        self.in_block: WeakSet[Wrapper] = WeakSet()

    def add(self, wrapper: Wrapper) -> None:
        """Starts to track a new wrapper."""
        is_multi_rank = wrapper.process_group.size() > 1
        # All ranks must arrive at the same key, and one rank may wrap a further model on its own.
        if is_multi_rank:
            self._multi_rank_wrappers += 1
        key = store_key("wrapper", self._multi_rank_wrappers)
        wrapped = WrappedModel(wrapper)
        self.follower.add_wrapped(wrapped, key, dist.group.WORLD if is_multi_rank else None)
        finalize(wrapper, self._remove, ref(wrapped))

    def _remove(self, reference: ref[WrappedModel]) -> None:
        self.follower.wrapped = [m for m in self.follower.wrapped if m is not reference()]

    def attach(self, rounds: ScriptRounds) -> None:
        """Connects an optimizer's new rounds to the wrappers of its models."""
        wrappers = [model for model in rounds.models if isinstance(model, Wrapper)]
        rounds.compare_with([hook for wrapper in wrappers for hook in comm_hooks(wrapper)])
        if any(wrapper in self.in_block for wrapper in wrappers):
            cast(StateInStore, rounds.state_keeper).block.begin_inside()
        rounds.after_inner_step.append(partial(self._after_step, rounds, wrappers))
        trained = self.follower.wrapped_models(rounds.inner)
        if trained:
            rounds.watch_wrapper(trained[0].wrapper, rounds.peers.name, in_site=True)
        for wrapped in trained:
            # The rounds reference the wrapper, so without this every trial of a hyperparameter
            # search would stay in memory.
            rounds.on_detach.callback(lambda model=wrapped: model.rounds.remove(rounds))  # type: ignore[misc]

    def _after_step(self, rounds: ScriptRounds, wrappers: list[Wrapper]) -> None:
        if block := block_of(rounds):
            block.stepped(rounds)
        else:
            self.stepped.update(wrappers)

    def synced_tensor_ids(self) -> set[int]:
        """Returns the `id` of every tensor that rounds synchronize."""
        ids: set[int] = set()
        for rounds in self.follower.rounds:
            ids.update(id(tensor) for _, tensor in rounds.worker.named)
            ids.update(id(tensor) for tensor in rounds.worker.shared.whole)
        return ids

    @contextmanager
    def in_forward(self, wrapper: Any, is_pre_forward: bool) -> Iterator[None]:
        """Wraps a call of DDP's `_pre_forward` or `_post_forward`."""
        self.follower.end_manual_steps()
        if is_pre_forward:
            if block := block_of(wrapper):
                block.forward_begins()
            for wrapped in self.follower.wrapped:
                if wrapped.wrapper() is wrapper:
                    self.follower.forward_begins(wrapped)
        if wrapper.module.training or handles_uneven_inputs(wrapper):
            self.stepped.discard(wrapper)
        if not self._can_skip_buffer_broadcast(wrapper):
            yield
            return
        # This rank may be evaluating alone, so it must not start a collective. The flag is restored
        # afterwards, so the next forward pass is not affected.
        with replaced(wrapper, "require_forward_param_sync", False):
            yield

    def _can_skip_buffer_broadcast(self, wrapper: Any) -> bool:
        """Returns whether DDP is about to broadcast buffers for an evaluation, without need."""
        if wrapper not in self.stepped or not wrapper.will_sync_module_buffers():
            return False
        # Ranks need the broadcast to get equal metrics, unless rounds synchronize all buffers.
        return self.synced_tensor_ids().issuperset(map(id, wrapper.module.buffers()))


class MachineJoinHook(BlockHook):
    """Extends DDP's join hook to rounds.

    A rank that has run out of inputs shadows the other ranks of its machine, and a machine that has
    run out of inputs keeps taking part in the rounds of the other machines. The calls come
    in this order: `block_begins`, `block_ends`, any calls of `main_hook`, and `post_hook`.
    """

    def __init__(
        self, wrappers: DDPTracker, ddp: Any, torch_hook: JoinHook, options: Mapping[str, Any]
    ) -> None:
        super().__init__()
        self._wrappers = wrappers
        self.ddp = ddp
        self._torch_hook = torch_hook
        self._options = options
        self._is_unsupported = False
        self._steps_at_entry: dict[ScriptRounds, int] = {}

    def _keepers(self) -> list[StateInStore]:
        """Returns the state keepers of the optimizers that train this wrapper."""
        return [
            cast(StateInStore, rounds.state_keeper)
            for rounds in self._wrappers.follower.rounds
            if self.ddp in rounds.models
        ]

    def block_begins(self, join: Join) -> None:
        """Lets the ranks of this machine tell each other which of them still have inputs."""
        hooks = hooks_of_join(join)
        ddp = self.ddp
        follower = self._wrappers.follower
        # A rank without inputs runs no forward pass, which would otherwise remove the entry.
        self._wrappers.stepped.clear()
        if ends_with_first_rank(join):
            return
        self._wrappers.in_block.add(ddp)
        self._steps_at_entry = {rounds: rounds.script_steps for rounds in follower.rounds}
        for keeper in self._keepers():
            keeper.block.enter()
        if any(hasattr(hook, "zero") for hook in hooks):
            return  # The hook of ZeroRedundancyOptimizer steps on a rank without inputs, too.
        group = ddp.process_group
        if len(hooks) == 1 and group.size() == dist.get_world_size() and not OPEN_BLOCKS:
            # Created here, not in `__init__`, since a script may enter the same `Join` again.
            SiteJoin(ddp, group, self._options, lambda: follower.rounds).reducer_is_new()
        else:
            self._is_unsupported = ddp.training

    def block_ends(self, failed: bool) -> bool:
        """Shadows the other ranks of this machine; returns whether torch must still do that."""
        self._wrappers.in_block.discard(self.ddp)
        if failed:
            for keeper in self._keepers():
                keeper.block.leave()
        else:
            self._wrappers.follower.end_manual_steps()
        if block := block_of(self.ddp):
            block.end(failed, then=lambda: self.post_hook(not block.is_idle))
        return block is None

    def main_hook(self) -> None:
        """Shadows the collectives of a forward and backward pass that other ranks run."""
        if self._is_unsupported:
            raise ConfigError(SEVERAL_MODELS)
        self._torch_hook.main_hook()

    def post_hook(self, is_last_joiner: bool) -> None:
        """Runs torch's final broadcast of the module, and waits for the other machines."""
        module = self.ddp.module
        synced_ids = self._wrappers.synced_tensor_ids()
        block = block_of(self.ddp)
        # Forward passes after the last step have given each rank its own running statistics, so in
        # that case the buffers do need the broadcast.
        is_mid_step = block is not None and block.is_amid_step
        named_tensors = list(module.named_parameters())
        if not is_mid_step:
            named_tensors.extend(module.named_buffers())
        # Tensors that rounds synchronize are already equal, and broadcasting them would count as a
        # write by the script.
        synced_names = [name for name, tensor in named_tensors if id(tensor) in synced_ids]
        ignored = {*self.ddp.parameters_to_ignore, *synced_names}
        with replaced(self.ddp, "parameters_to_ignore", ignored):
            self._torch_hook.post_hook(is_last_joiner)

        keepers = self._keepers()
        steps_at_entry = self._steps_at_entry
        self._steps_at_entry = {}
        involved = [
            rounds
            for rounds in self._wrappers.follower.rounds
            if rounds.script_steps != steps_at_entry.get(rounds) or rounds.state_keeper in keepers
        ]
        for keeper in keepers:
            # With several optimizers, it is unknown in whose round the other machines are waiting.
            if keeper.block.state is not BlockState.OUTSIDE and len(involved) == 1:
                keeper.wait_for_other_blocks()
            keeper.block.leave()
