"""Rounds for a machine that trains with DeepSpeed.

Rounds move the weights that the model computes with: whole ones up to ZeRO-2, and `Partitions`
with ZeRO-3. A step overwrites these from DeepSpeed's float32 master weights, so the masters first
make the same move.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import nn

from thinwire.base import host, piecewise
from thinwire.base.warning import warn_once
from thinwire.errors import ConfigError
from thinwire.internals import deepspeed
from thinwire.internals.torch import is_running
from thinwire.replica.held import params_of
from thinwire.script.joined.phases import Phase
from thinwire.script.joined.state import StateInStore
from thinwire.script.joined.world import JoinedWorld
from thinwire.script.libraries.deepspeed.partitions import Partitions
from thinwire.script.libraries.deepspeed.stand_in import StandIn
from thinwire.script.libraries.torch import follower
from thinwire.script.loads import LOADED, STEPS
from thinwire.script.rounds import ScriptRounds
from thinwire.trainers.patch import replaced

Call = Callable[[], Any]
GATHERED = (
    "the script evaluates or saves inside GatheredParameters, and so reads this machine's own "
    "weights between two rounds. For the model that all machines agree on, evaluate outside the "
    "block, and save with save_16bit_model() or save_checkpoint()"
)


class FollowedEngine:
    """Keeps an engine's partitions and master weights equal to what its rounds write.

    Args:
        engine: the engine, at its first step.
        partitions: its model, with ZeRO-3.
        rounds: those of its `StandIn`.
    """

    def __init__(self, engine: Any, partitions: Partitions | None, rounds: ScriptRounds) -> None:
        self.engine, self._partitions, self.rounds = engine, partitions, rounds
        self.params = [p for group in deepspeed.groups_of(engine.optimizer) for p in group]
        # Whether rounds have written what the partitions, or the master weights, still lack.
        self._written = self._masters_behind = True
        self._decayed: dict[int, float] = {}
        keeper = cast(StateInStore, rounds.state_keeper)
        # DeepSpeed fixes what trains when an engine is made. It clears gradients after each pass,
        # and its own skips are steps.
        keeper.has_phases = keeper.counts_skips = False
        self._stale_gradients = keeper.has_other_weights
        rounds.around_write = self._writing
        rounds.may_show = lambda: not self.is_gathered()  # There one rank may run the model alone.
        rounds.after_inner_step.insert(0, self._count_decay)
        rounds.worker.tracked.on_written.append(self._note_write)
        rounds.on_detach.callback(self._detach)
        _FOLLOWED.append(self)
        self._write()
        if partitions is not None:
            rounds.evaluation.remove(rounds)
            trained = set(map(id, self.params))
            in_order = [p for p in engine.module.parameters() if id(p) in trained]
            rounds.evaluation.add(rounds, [engine.module], in_order)
            rounds.remove_at_detach(engine.module.register_state_dict_pre_hook(_state_is_read))

    def local_step(self, step: Call) -> None:
        """Takes a step of the engine's optimizer, and a round if one is due."""
        stand_in = cast(StandIn, self.rounds.inner)
        stand_in.take_rates()
        stand_in.step(real_step=partial(self._real_step, step))
        self._write()

    def _real_step(self, step: Call) -> None:
        if self._masters_behind:
            self._move_masters()
        with ExitStack() as hooks:
            if self._stale_gradients:  # They belong to the weights that the run's have replaced.
                real = self.engine.basic_optimizer
                hooks.enter_context(real.register_step_pre_hook(_zero_gradients))
            step()
        self._stale_gradients, self._decayed = False, dict(self.rounds.worker.inner_watch.decayed)
        self.read()

    def _count_decay(self) -> None:
        # DeepSpeed decays all of a partition, whichever gradients it leaves on the parameters.
        watch = self.rounds.worker.inner_watch
        watch.decayed = self._decayed
        if not getattr(self.engine.optimizer, "overflow", False):
            watch.count_decay(of_all=True)

    def _detach(self) -> None:
        """Leaves the engine with the run's model, in its master weights, too."""
        _FOLLOWED.remove(self)
        # After a last round all ranks are here. But `destroy_process_group()` has stopped NCCL by
        # now, and then nobody can gather the partitions again.
        if follower().is_ending and self.rounds.has_finished and is_running(dist.group.WORLD):
            self._write()
        for master, weights in deepspeed.masters_of(self.engine.optimizer):
            master.copy_(weights)

    @contextmanager
    def saved_masters(self) -> Iterator[None]:
        """Puts the agreed model into the master weights, too; the host keeps this rank's own."""
        pairs = deepspeed.masters_of(self.engine.optimizer)
        with self.rounds.saved_model(), ExitStack() as undo:
            for master, weights in pairs:
                undo.callback(master.copy_, master.to(host.CPU, copy=True))
                master.copy_(weights)
            yield

    def is_gathered(self) -> bool:
        """Returns whether the script has gathered weights; warns if they are not the agreed."""
        gathered = any(map(deepspeed.is_gathered, self.params))
        if gathered and self.rounds.worker.members.is_first and self.rounds.holds_own_weights():
            warn_once("local-score", GATHERED)
        return gathered

    def read(self) -> None:
        """Lets the rounds see what the engine has written to its partitions."""
        if self._partitions is not None:
            self._partitions.read()

    def _note_write(self) -> None:
        self._written = self._masters_behind = True

    def _write(self) -> None:
        if self._partitions is not None:
            self._masters_behind |= self._partitions.write(self._written)
        self._written = False

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Passes on to the partitions what rounds write in a block."""
        # Ranks reach a script's end each at its own time, so none may wait for the others there.
        if together := not follower().is_ending:
            self.read()
        yield
        if together:
            self._write()

    def _move_masters(self) -> None:
        for pair in deepspeed.masters_of(self.engine.optimizer):
            for master, weights in zip(*map(piecewise.pieces, pair), strict=True):
                # What 16 bits could not show stays: it holds steps that no round has seen yet.
                master.copy_(master - master.to(weights.dtype) + weights.to(master.device))
        self._masters_behind = False


_FOLLOWED: list[FollowedEngine] = []
"""The engines whose rounds run."""


def make_optimizer(_: Any, make: Call) -> Any:
    """Lets an engine make its optimizer; some take a step for that, which is no training."""
    with replaced(follower(), "ignores_steps", True):
        return make()


def take_step(engine: Any, model_step: Call) -> Any:
    """Makes an engine's step a local step, also one that it skips after an overflow."""
    if (followed := _followed(engine) or _attach(engine)) is None:
        return model_step()
    with replaced(engine.optimizer, "step", partial(followed.local_step, engine.optimizer.step)):
        return model_step()


def save_checkpoint(engine: Any, save: Call) -> Any:
    """Saves the agreed model, with this machine's own moments."""
    with followed.saved_masters() if (followed := _followed(engine)) else nullcontext():
        return save()


def load_checkpoint(engine: Any, load: Call) -> Any:
    """Loads a checkpoint, and lets running rounds see its weights."""
    loaded = load()
    if (followed := _followed(engine)) is not None:
        followed.read()
    return loaded


def gather_state(engine: Any, gather: Call) -> Any:
    """Returns the whole agreed model of ZeRO-3, on the first rank."""
    if (followed := _followed(engine)) is None:
        return gather()
    with followed.rounds.saved_model():
        state = gather()
        if state and engine.device.type == "cpu":
            # There it may hold the model's memory, which gets this machine's own values back.
            copies = {id(tensor): tensor.clone() for tensor in state.values()}
            state.update({name: copies[id(tensor)] for name, tensor in state.items()})
        return state


def _followed(engine: Any) -> FollowedEngine | None:
    return next((each for each in _FOLLOWED if each.engine is engine), None)


def _attach(engine: Any) -> FollowedEngine | None:
    """Gives an engine rounds; None if it steps a plain optimizer, which gets them as any does."""
    if (feature := deepspeed.unsupported(engine)) is not None:
        raise ConfigError(
            f"--join and --listen do not work with DeepSpeed's {feature}. Turn that off, and use "
            "plain ZeRO of stage 0 to 3"
        )
    if engine.optimizer is (real := engine.basic_optimizer):
        return None
    groups, world = deepspeed.groups_of(engine.optimizer), cast(JoinedWorld, follower().world)
    held = {id(p) for group in groups for p in group}
    for old in list(follower().rounds):
        params = next((e.params for e in _FOLLOWED if e.rounds is old), params_of(old.inner))
        if held & set(map(id, params)):
            follower().release(old, finish=True)
    model, partitions = engine.module, None
    if engine.zero_optimization_partition_weights():
        partitions = Partitions(engine)
        model, groups = partitions.model, [list(map(partitions.shown, g)) for g in groups]
    # The log names an optimizer by its class.
    kind = type(type(real).__name__, (StandIn,), {})
    optimizer = kind(real, groups, deepspeed.device_of_masters(engine.optimizer))
    phase = Phase(world.number_of(optimizer))
    LOADED[optimizer] = {STEPS: engine.global_steps}
    return FollowedEngine(engine, partitions, world.start_phase([model], optimizer, phase))


def _state_is_read(module: nn.Module, *_: Any) -> None:
    for each in _FOLLOWED:
        if each.engine.module is module:
            each.is_gathered()


def _zero_gradients(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    for p in params_of(optimizer):
        if p.grad is not None:
            p.grad.zero_()
