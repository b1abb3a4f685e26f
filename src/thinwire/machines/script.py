"""Follows a script that runs on one machine of a run, and gives each of its optimizers rounds.

An optimizer gets them at its first step: before it, the model may be on the meta device.
"""

from __future__ import annotations

import atexit
import functools
import gc
import inspect
import os
from collections.abc import Callable
from threading import current_thread, main_thread
from typing import Any
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from thinwire.base.command import ON_ROUNDS
from thinwire.base.ending import forget_exit, has_failed, watch_exit
from thinwire.base.heap import Wrapper
from thinwire.base.log import LOG, warn
from thinwire.ddp.ending import AT_DESTROY, AT_EXIT, all_can_finish
from thinwire.ddp.loads import LOADED
from thinwire.ddp.lost import shorten_losses
from thinwire.ddp.script import before_scaler_step, note_successor
from thinwire.errors import ConfigError, ThinwireError
from thinwire.internals.python import when_main_thread_ends
from thinwire.internals.torch import (
    before_destroy,
    is_compiled_whole,
    never_compiled,
    unseen_by_autograd,
)
from thinwire.machines.by_hand import ByHand
from thinwire.machines.ddp import Wrappers
from thinwire.machines.model import is_container, models_of
from thinwire.machines.phases import Phase, newest_phase
from thinwire.machines.place import Machine, own_ranks, sizes_of_machines
from thinwire.machines.rounds import OPTIMIZER, RUN, STEPS, Joined, training_in
from thinwire.optimizer import only_makes_state, rounds_of
from thinwire.replica.held import params_of, steps_taken
from thinwire.replica.parameters import Part
from thinwire.replica.site import is_sharded
from thinwire.trainers.attach import innermost
from thinwire.trainers.evaluation import Evaluation
from thinwire.trainers.rollouts import callers

PATIENCE = 1024
"""Backward passes after which a script without a step is told; some accumulate hundreds."""
NO_STEP = (
    "no torch.optim optimizer has stepped a module's parameters, so this machine trains alone. "
    "Step them with a subclass of torch.optim.Optimizer that holds the parameters, not copies"
)
EARLY = 8
"""The models of so many new optimizers are watched before the first step; each costs a search."""


class Script:
    """The rounds of this process.

    Attributes:
        rounds: those that run now.
        evaluation: shows the agreed model while the script evaluates.
        ignores_steps: whether a library now steps optimizers only to make their state.
        is_ending: whether the script has reached its end, perhaps on this rank alone.
    """

    def __init__(self) -> None:
        self.rounds: list[Joined] = []
        self.evaluation = Evaluation()
        self.ignores_steps = self.is_ending = False
        self._passes = self._optimizers = 0
        # The number of each optimizer that has had rounds.
        self._made: list[int] = []
        self._by_hand: ByHand | None = ByHand()
        self._wrappers: Wrappers | None = None
        self._process = os.getpid()
        self._unrelated: WeakSet[torch.optim.Optimizer] = WeakSet()
        # The script's lines that step no module, as an attack does with a new optimizer each time.
        self._without_model: set[object] = set()
        meet = never_compiled(self._meet)
        register_optimizer_step_pre_hook(lambda optimizer, *_: meet(optimizer))
        before_scaler_step(meet)
        before_destroy(functools.partial(self.end, AT_DESTROY))
        atexit.register(self.end, AT_EXIT)
        shorten_losses()
        watch_exit()
        self._watch_modules()
        ON_ROUNDS.append(_refuse_others)

    def _watch_modules(self) -> None:
        """Makes a model's `eval()` begin an evaluation."""
        to_eval = nn.Module.eval

        @functools.wraps(to_eval)
        def evaluates(module: nn.Module) -> Any:
            result = to_eval(module)
            for rounds in () if torch.compiler.is_compiling() else self.rounds:
                if any(module is model for model in rounds.models):
                    self.evaluation.mode_is_eval(module)
            return result

        nn.Module.eval = evaluates  # type: ignore[method-assign, assignment]

    def wrapper_made(self, wrapper: Wrapper) -> None:
        """Patches DDP, now that the script uses it."""
        if self._wrappers is None and not is_compiled_whole(wrapper):
            self._wrappers = Wrappers(lambda: self.rounds)

    def optimizer_made(self, optimizer: torch.optim.Optimizer) -> None:
        """Watches its models, since a policy's first rollout comes before its first step."""
        self._by_hand, self._optimizers = None, self._optimizers + 1
        early = self._optimizers <= EARLY and not (self._passes or self._made or self.ignores_steps)
        for model in models_of(optimizer) if early and params_of(optimizer) else ():
            self.evaluation.watch_early(model)

    def backward_begins(self, passes: int, losses: Any) -> None:
        """Warns of a script that computes gradients, and never steps.

        Raises:
            ConfigError: it has no optimizer, and its weights change.
        """
        self._passes = passes
        if self._made or passes & (passes - 1):
            return
        if self._by_hand is not None and self._by_hand.keep_changing(losses):
            raise ConfigError(NO_STEP)
        if passes == PATIENCE:
            LOG.warning(NO_STEP)

    def _meet(self, optimizer: torch.optim.Optimizer) -> None:
        forget_exit()
        optimizer = innermost(optimizer)
        if self.ignores_steps or (self.rounds and os.getpid() != self._process):
            return
        if not (
            rounds_of(optimizer) or optimizer in self._unrelated or only_makes_state(optimizer)
        ):
            self._first_step(optimizer)
        # DeepSpeed's engines fix what trains when they are made.
        while type(rounds := rounds_of(optimizer)) is Joined and not rounds.is_stepping:
            if not self._changes_phase(rounds):
                break
            del rounds
            gc.collect()  # The old rounds hold copies of the model, and refer to themselves.

    def _first_step(self, optimizer: torch.optim.Optimizer) -> None:
        if is_container(optimizer):
            self._unrelated.add(optimizer)  # Those inside get the rounds, when it steps them.
            return
        self._process, params = os.getpid(), params_of(optimizer)
        held = set(map(id, params))
        older = [r for r in self.rounds if any(id(p) in held for _, p in r.worker.named)]
        # One optimizer may step another, as ZeroRedundancyOptimizer does.
        inside = any(old.is_stepping for old in older)
        line = (*(p.shape for p in params), *callers(inspect.currentframe()))
        models = (
            [] if inside or (line in self._without_model and not older) else models_of(optimizer)
        )
        if self._made and not (models or older):
            self._without_model.add(line)
        if not (models or self._made):
            raise ConfigError(NO_STEP)
        known = older or any(m in old.models for old in self.rounds for m in models)
        shared = (
            known or any(isinstance(m, Wrapper) for m in models) or any(map(is_sharded, params))
        )
        # A further model that the ranks do not share, such as a probe, may train on one alone.
        if not models or (self._made and own_ranks()[1] > 1 and not shared):
            if models:
                warn(
                    f"the ranks do not share the {type(models[0]).__name__} that "
                    f"{type(optimizer).__name__} steps, so each machine trains its own. To share "
                    "it, wrap it in DistributedDataParallel"
                )
            self._unrelated.add(optimizer)
            return
        if Wrappers.block is not None:
            Wrappers.block.first_step_begins()
        for old in older:
            note_successor(optimizer, old.inner)
            self.release(old, finish=True)
        self._join_newest(optimizer, self._number_of(optimizer), models)

    def _number_of(self, optimizer: torch.optim.Optimizer) -> int:
        """Returns an optimizer's place among all; a script that resumes may skip the first ones."""
        saved = LOADED.get(optimizer, {}).get(OPTIMIZER, 0) if optimizer in LOADED else None
        held = len(params_of(optimizer))
        if saved and not self._made and not newest_phase(saved, held, *own_ranks()).trained:
            saved = None  # The checkpoint is from another run, and here this one is the first.
        return max(self._made, default=-1) + 1 if saved is None or saved in self._made else saved

    def _join_newest(
        self, optimizer: torch.optim.Optimizer, number: int, models: list[Any]
    ) -> Joined:
        """Gives an optimizer the rounds of its newest phase."""
        params, (rank, size) = params_of(optimizer), own_ranks()
        phase = newest_phase(number, len(params), rank, size)
        own = _places_of(training_in(optimizer), params)
        if not (phase.trained and (phase.number or optimizer in LOADED or steps_taken(optimizer))):
            phase = phase._replace(trained=own)  # So another choice of tensors is refused.
        with phase.applied(params):
            models = models if models and phase.trained == own else models_of(optimizer)
            rounds = self.attach(models, optimizer, phase=phase)
        if not (rank or phase.number):
            phase.announce()
        return rounds

    def _changes_phase(self, old: Joined) -> bool:
        """Moves an optimizer to a later phase if one is due, and returns whether it was."""
        if Wrappers.block is not None and Wrappers.block.has_idle_ranks:
            return False  # New rounds need a step of every rank, so they wait for the next block.
        optimizer, phase, params = old.inner, old.phase, params_of(old.inner)
        replaced, grown = old.were_replaced(), False
        if old.began_to_train():
            now = _part_of(models_of(optimizer), optimizer, False).parameters()
            moved = {id(p) for _, p in old.worker.named}
            grown = bool({*map(id, now)} & {*map(id, training_in(optimizer))} - moved)
        if not (replaced or grown or (old.next_phase and old.next_phase.fits(len(params)))):
            return False
        if old.worker.site.rank == 0:
            trained = sorted({*phase.trained, *_places_of(training_in(optimizer), params)})
            founder = old.front.rank if old.front else phase.founder
            if replaced:  # Perhaps no other machine has these weights.
                founder = old.worker.members.rank
            Phase(phase.optimizer, phase.number + 1, old.taken, founder, trained).announce()
            why = "more tensors train" if grown else "the model has changed on other machines"
            LOG.info(
                "step %d: %s, so the rounds begin anew, and the whole model is sent once",
                old.taken, "the script has replaced the weights" if replaced else why,
            )  # fmt: skip
        if old.worker.summary is not None:
            old.worker.summary.what = "a phase"
            old.worker.summary.forget_start()  # A short phase is no run that was too short.
        self.release(old, finish=(replaced or grown) and not old.ended, written=replaced)
        LOADED[optimizer] = {STEPS: old.taken, RUN: old.origin}
        new = self._join_newest(optimizer, phase.optimizer, [])
        new.replaced_at = old.replaced_at
        return new.phase.number > phase.number

    def attach(
        self,
        models: list[Any],
        optimizer: torch.optim.Optimizer,
        kind: Callable[..., Joined] = Joined,
        phase: Phase | None = None,
    ) -> Joined:
        """Joins the other machines with what an optimizer trains of these models."""
        self.evaluation.put_back()
        # It waits for all, or a machine that is quick to start would train alone.
        machine, (rank, size) = Machine(phase or Phase(self._number_of(optimizer))), own_ranks()
        if (counted := sizes_of_machines()[machine.rank]) != size and rank == 0:
            LOG.warning(
                "%s has %d ranks, but the data was divided for %d. Its epochs may have another "
                "length than the others': start a new run to mend that",
                machine.name, size, counted,
            )  # fmt: skip
        others = (old for old in self.rounds if old.phase.optimizer < machine.phase.optimizer)
        part = _part_of(
            models, optimizer, not any(m in old.models for old in others for m in models)
        )
        # Joining rewrites the weights, and a second-order optimizer still needs their graph.
        tensors = [t for t in (*part.parameters(), *part.buffers()) if not t.is_inference()]
        with unseen_by_autograd(tensors):
            self.rounds.append(kind(part, optimizer, self.evaluation, machine))
        self._made.append(machine.phase.optimizer)
        if len(self._made) == 1 and current_thread() is main_thread():
            when_main_thread_ends(functools.partial(self.end, AT_EXIT))
        return self.rounds[-1]

    def release(self, rounds: Joined, finish: bool, written: bool = False) -> None:
        """Ends an optimizer's rounds: with a last one, or with the model of the one before."""
        self.rounds.remove(rounds)
        try:
            rounds.finish(written=written) if finish else rounds.keep_saved_model()
        except (ThinwireError, RuntimeError):
            if self.is_ending:  # The others would else wait for a script that has finished.
                rounds.leave()
            raise
        else:
            rounds.leave()
        finally:
            rounds.detach()

    def end(self, patience: float) -> None:
        """Ends all rounds, with a last one if this machine's ranks come within so many seconds."""
        if os.getpid() != self._process or has_failed():
            return  # To leave would tell the others that the script has finished.
        if patience == AT_EXIT and 0 < self._passes < PATIENCE and not self._made:
            LOG.warning(NO_STEP)
        self.is_ending = True
        while self.rounds:
            rounds, name = self.rounds[0], f"machine/{len(self._made)}/{len(self.rounds)}"
            try:
                self.evaluation.put_back()
                if rounds.worker.site.size > 1:
                    finish = all_can_finish([rounds], dist.group.WORLD, name, patience, None)
                else:
                    finish = not rounds.is_settled
                self.release(rounds, finish)
            except (ThinwireError, RuntimeError) as error:
                # The script has done its work, and alone it would end well.
                LOG.warning("the last round did not run: %s", error)
                self.rounds = [each for each in self.rounds if each is not rounds]
        self.is_ending = False


@functools.cache
def script() -> Script:
    """Returns this process's `Script`; the first call installs its hooks."""
    return Script()


def _part_of(models: list[Any], optimizer: torch.optim.Optimizer, first: bool) -> Part:
    ignored = {
        id(t)
        for each in models
        if isinstance(each, Wrapper)
        for name, t in (*each.module.named_parameters(), *each.module.named_buffers())
        if name in each.parameters_to_ignore
    }
    return Part(models, ignored, optimizer, first)


def _places_of(some: list[torch.Tensor], params: list[torch.Tensor]) -> list[int]:
    chosen = set(map(id, some))
    return [place for place, p in enumerate(params) if id(p) in chosen]


def _refuse_others(rounds: object) -> None:
    if not isinstance(rounds, Joined):
        raise ConfigError(
            "this script runs rounds of thinwire itself, so --join and --listen cannot add theirs. "
            "Use the script without thinwire, or give it group=tw.Bucket(...)"
        )
