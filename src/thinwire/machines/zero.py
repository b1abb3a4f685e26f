"""Rounds for a machine that trains with DeepSpeed.

Rounds move the weights that the model computes with: whole ones up to ZeRO-2, and `Partitions`
with ZeRO-3. A step overwrites these from DeepSpeed's float32 master weights, so the masters first
make the same move.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from thinwire.base import host, piecewise
from thinwire.ddp.loads import LOADED
from thinwire.errors import ConfigError
from thinwire.internals import deepspeed, warn_once
from thinwire.internals.torch import is_running
from thinwire.machines.partitions import Partitions
from thinwire.machines.place import Machine
from thinwire.machines.rounds import STEPS, Joined
from thinwire.machines.script import script
from thinwire.machines.stand_in import StandIn
from thinwire.replica.held import params_of
from thinwire.replica.parameters import Part
from thinwire.trainers.evaluation import Evaluation
from thinwire.trainers.patch import replaced

Call = Callable[[], Any]
GATHERED = (
    "the script evaluates or saves inside GatheredParameters, and so reads this machine's own "
    "weights between two rounds. For the model that all machines agree on, evaluate outside the "
    "block, and save with save_16bit_model() or save_checkpoint()"
)


class InEngine(Joined):
    """The rounds of one engine.

    Args:
        engine: the engine, at its first step.
        partitions: its model, with ZeRO-3.
        part, optimizer, evaluation, machine: as `Joined` takes them.
    """

    inner: StandIn

    def __init__(
        self,
        engine: Any,
        partitions: Partitions | None,
        part: Part,
        optimizer: StandIn,
        evaluation: Evaluation,
        machine: Machine,
    ) -> None:
        self.engine, self._partitions = engine, partitions
        self._params = [p for group in deepspeed.groups_of(engine.optimizer) for p in group]
        # Whether rounds have written what the partitions, or the master weights, still lack.
        self._written = self._masters_behind = True
        LOADED[optimizer] = {STEPS: engine.global_steps}
        super().__init__(part, optimizer, evaluation, machine)
        self._stale_gradients = self.round > 0 or machine.notes.news["other start"]
        self.worker.tracked.on_written.append(self._note_write)
        self._write()
        if partitions is not None:
            evaluation.remove(self)
            trained = set(map(id, self._params))
            in_order = [p for p in engine.module.parameters() if id(p) in trained]
            evaluation.add(self, [engine.module], in_order)
            self._hooks.append(engine.module.register_state_dict_pre_hook(_state_is_read))

    def local_step(self, step: Call) -> None:
        """Takes a step of the engine's optimizer, and a round if one is due."""
        self.inner.take_rates()
        self.inner.step(real_step=partial(self._real_step, step))
        self._write()

    def _real_step(self, step: Call) -> None:
        if self._masters_behind:
            self._move_masters()
        with ExitStack() as hooks:
            if self._stale_gradients:  # They belong to the weights that the run's have replaced.
                real = self.engine.basic_optimizer
                hooks.enter_context(real.register_step_pre_hook(_zero_gradients))
            step()
        self._stale_gradients = False
        self.read()

    def _count_skipped(self) -> None:
        """Counts none: DeepSpeed clears gradients after each pass, and its own skips are steps."""

    def _after_inner_step(self) -> None:
        # DeepSpeed decays all of a partition, whichever gradients it leaves on the parameters.
        watch = self.worker.inner_watch
        before = dict(watch.decayed)
        super()._after_inner_step()
        watch.decayed = before
        if not getattr(self.engine.optimizer, "overflow", False):
            watch.count_decay(of_all=True)

    def sync(self) -> None:
        """Like `Joined.sync`."""
        with self._writing():
            super().sync()

    def finish(self, *, written: bool = False) -> None:
        """Like `Joined.finish`."""
        with self._writing():
            super().finish(written=written)
        # All ranks have come after all. But `destroy_process_group()` has stopped NCCL by now, and
        # then nobody can gather the partitions again.
        if script().is_ending and is_running(dist.group.WORLD):
            self._write()

    def keep_saved_model(self) -> None:
        """Like `Joined.keep_saved_model`."""
        with self._writing():
            super().keep_saved_model()

    def detach(self) -> None:
        """Leaves the engine with the run's model, in its master weights, too."""
        super().detach()
        for master, weights in deepspeed.masters_of(self.engine.optimizer):
            master.copy_(weights)

    @contextmanager
    def saved_model(self) -> Iterator[None]:
        """Like `Joined.saved_model`; with ZeRO-3 all ranks must enter the block."""
        if self.is_gathered():  # There one rank may run the model alone.
            yield
            return
        shown = ExitStack()
        with self._writing():
            shown.enter_context(super().saved_model())
        try:
            yield
        finally:
            with self._writing():
                shown.close()

    @contextmanager
    def saved_masters(self) -> Iterator[None]:
        """Puts the agreed model into the master weights, too; the host keeps this rank's own."""
        pairs = deepspeed.masters_of(self.engine.optimizer)
        with self.saved_model(), ExitStack() as undo:
            for master, weights in pairs:
                undo.callback(master.copy_, master.to(host.CPU, copy=True))
                master.copy_(weights)
            yield

    def is_gathered(self) -> bool:
        """Returns whether the script has gathered weights; warns if they are not the agreed."""
        gathered = any(map(deepspeed.is_gathered, self._params))
        if gathered and self.worker.members.is_first and self.holds_own_weights():
            warn_once(GATHERED)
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
        if together := not script().is_ending:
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


def make_optimizer(_: Any, make: Call) -> Any:
    """Lets an engine make its optimizer; some take a step for that, which is no training."""
    script().ignores_steps = True
    try:
        return make()
    finally:
        script().ignores_steps = False


def take_step(engine: Any, model_step: Call) -> Any:
    """Makes an engine's step a local step, also one that it skips after an overflow."""
    if (rounds := _rounds_of(engine) or _attach(engine)) is None:
        return model_step()
    step = partial(rounds.local_step, engine.optimizer.step)
    with replaced(engine.optimizer, "step", step):
        return model_step()


def save_checkpoint(engine: Any, save: Call) -> Any:
    """Saves the agreed model, with this machine's own moments."""
    if (rounds := _rounds_of(engine)) is None:
        return save()
    with rounds.saved_masters():
        return save()


def load_checkpoint(engine: Any, load: Call) -> Any:
    """Loads a checkpoint, and lets running rounds see its weights."""
    loaded = load()
    if (rounds := _rounds_of(engine)) is not None:
        rounds.read()
    return loaded


def gather_state(engine: Any, gather: Call) -> Any:
    """Returns the whole agreed model of ZeRO-3, on the first rank."""
    if (rounds := _rounds_of(engine)) is None:
        return gather()
    with rounds.saved_model():
        state = gather()
        if state and engine.device.type == "cpu":
            # There it may hold the model's memory, which gets this machine's own values back.
            copies = {id(tensor): tensor.clone() for tensor in state.values()}
            state.update({name: copies[id(tensor)] for name, tensor in state.items()})
        return state


def _running() -> list[InEngine]:
    return [rounds for rounds in script().rounds if isinstance(rounds, InEngine)]


def _rounds_of(engine: Any) -> InEngine | None:
    return next((rounds for rounds in _running() if rounds.engine is engine), None)


def _attach(engine: Any) -> InEngine | None:
    """Gives an engine rounds; None if it steps a plain optimizer, which gets them as any does."""
    if (feature := deepspeed.unsupported(engine)) is not None:
        raise ConfigError(
            f"--join and --listen do not work with DeepSpeed's {feature}. Turn that off, and use "
            "plain ZeRO of stage 0 to 3"
        )
    if engine.optimizer is (real := engine.basic_optimizer):
        return None
    groups = deepspeed.groups_of(engine.optimizer)
    held = {id(p) for group in groups for p in group}
    for old in list(script().rounds):
        params = old._params if isinstance(old, InEngine) else params_of(old.inner)
        if held & set(map(id, params)):
            script().release(old, finish=True)
    model, partitions = engine.module, None
    if engine.zero_optimization_partition_weights():
        partitions = Partitions(engine)
        model, groups = partitions.model, [list(map(partitions.shown, g)) for g in groups]
    # The log names an optimizer by its class.
    kind = type(type(real).__name__, (StandIn,), {})
    optimizer = kind(real, groups, deepspeed.device_of_masters(engine.optimizer))
    script().attach([model], optimizer, partial(InEngine, engine, partitions))
    return _rounds_of(engine)


def _state_is_read(module: nn.Module, *_: Any) -> None:
    for rounds in _running():
        if rounds.engine.module is module:
            rounds.is_gathered()


def _zero_gradients(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    for p in params_of(optimizer):
        if p.grad is not None:
            p.grad.zero_()
