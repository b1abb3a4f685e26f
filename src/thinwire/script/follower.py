"""Finds a script's optimizers and their models, gives each its rounds, and ends them.

A script never shows its optimizer to anybody. So a hook on all optimizers waits for the first step
of each; before that step the model may still be on the meta device.
"""

from __future__ import annotations

import functools
import gc
import os
from abc import ABC, abstractmethod
from collections.abc import Callable
from threading import current_thread, main_thread
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

import torch
from torch import nn
from torch.optim import Optimizer

from thinwire.base.ending import forget_exit, has_failed
from thinwire.base.heap import objects_of
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError, ThinwireError
from thinwire.internals.python import when_main_thread_ends
from thinwire.internals.torch import (
    Waiter,
    in_backward,
    is_capturing,
    unseen_by_autograd,
    watch_collectives,
)
from thinwire.optimizer import LocalSGD, only_makes_state, rounds_of, trained_with_rounds
from thinwire.replica.held import params_of
from thinwire.replica.parameters import Part
from thinwire.script.ending import AT_EXIT, all_can_finish
from thinwire.script.in_step import FIRST_STEP, FirstCollectives, InStep, Peers, wait_for
from thinwire.script.loads import LOADED
from thinwire.script.manual_steps import COPIES, ManualStepFinder, ManualSteps
from thinwire.script.models import is_container
from thinwire.script.rounds import ScriptRounds, StateKeeper
from thinwire.script.wrapped import WrappedModel
from thinwire.trainers.evaluation import Evaluation
from thinwire.trainers.hooked import innermost
from thinwire.trainers.site_join import OPEN_BLOCKS


class World(ABC):
    """What differs between the prefix and `--join`.

    Attributes:
        follower: that of this process.
        has_run_for_each_optimizer: whether each optimizer has its own run, which must be left when
            another optimizer replaces it.
    """

    has_run_for_each_optimizer = False

    def __init__(self) -> None:
        self.follower = ScriptFollower(self)

    @abstractmethod
    def models_of(self, optimizer: Optimizer) -> list[nn.Module]:
        """Returns the modules with an optimizer's parameters that all workers are to share."""

    @abstractmethod
    def attach(self, optimizer: Optimizer, models: list[nn.Module]) -> None:
        """Gives an optimizer its rounds, by `follower.start_rounds`."""

    def backward_begins(self, losses: Any) -> None:  # noqa: B027
        """Is called before each backward pass of the script, with its first argument."""

    def scaler_steps(self, scaler: Any) -> None:  # noqa: B027
        """Is called before a `GradScaler` steps an optimizer, or leaves that step out."""

    @abstractmethod
    def before_step(self, rounds: ScriptRounds) -> bool:
        """Applies a loaded checkpoint or a changed model; returns whether it has new rounds."""


class ScriptFollower:
    """The wrappers and rounds of this process.

    Attributes:
        rounds: those that run now.
        wrapped: the modules that the script has wrapped in DDP.
        evaluation: shows the agreed model while the script evaluates.
        passes: the backward passes so far.
        has_trained: whether some optimizer has had rounds.
        ignores_steps: whether a library now steps optimizers only to make their state.
        is_ending: whether the script has reached its end, perhaps on this rank alone.
    """

    def __init__(self, world: World) -> None:
        self.world, self.evaluation, self.passes = world, Evaluation(), 0
        self.rounds: list[ScriptRounds] = []
        self.wrapped: list[WrappedModel] = []
        self.has_trained = self.ignores_steps = self.is_ending = self._ends_early = False
        self._process = os.getpid()
        # Optimizers that get no rounds, with the number of their parameter groups.
        self._unrelated: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self._replaced: WeakSet[Optimizer] = WeakSet()
        self._finder = ManualStepFinder()
        self._manual: list[ManualSteps] = []
        # These outlive their wrappers, which ranks may drop at different times.
        self._first_collectives: WeakKeyDictionary[Any, FirstCollectives] = WeakKeyDictionary()
        self._watch_collectives = functools.cache(lambda: watch_collectives(self._collective))

    # Optimizers.

    def step_begins(self, optimizer: Optimizer) -> None:
        """Is called before each step of any optimizer."""
        forget_exit()
        self.meet(optimizer)
        if optimizer in self._unrelated:
            self._finder.others_step = True
            LOADED.pop(optimizer, None)  # It trains without rounds, and must not save their state.

    def meet(self, optimizer: Optimizer) -> None:
        """Gives rounds to an optimizer that needs them, and lets running ones resume."""
        optimizer, is_fork = innermost(optimizer), os.getpid() != self._process
        if self.ignores_steps or isinstance(optimizer, LocalSGD):
            return
        if is_fork and (self.rounds or self.wrapped):
            return  # They belong to the parent.
        known = self._unrelated.get(optimizer) == len(optimizer.param_groups)
        is_new = rounds_of(optimizer) is None and not known
        if is_new and (optimizer in LOADED or not only_makes_state(optimizer)):
            self._first_step(optimizer)
        while isinstance(rounds := rounds_of(optimizer), ScriptRounds):
            if not self.world.before_step(rounds):
                break
            del rounds
            gc.collect()  # The old rounds hold copies of the model, and refer to themselves.

    def _first_step(self, optimizer: Optimizer) -> None:
        params = params_of(optimizer)
        if optimizer not in LOADED and not any(
            p.requires_grad or p.grad is not None for p in params
        ):
            return  # Its layers are frozen, and may train later.
        held = set(map(id, params))
        older = [r for r in self.rounds if any(id(p) in held for _, p in r.worker.named)]
        # One optimizer may step another, as ZeroRedundancyOptimizer does. And the optimizers inside
        # a container get the rounds, when it steps them.
        is_part = any(old.is_stepping for old in older) or is_container(optimizer)
        if is_part or not (models := self.world.models_of(optimizer)):
            # Wrapped parameters that are frozen now may train later.
            if is_part or not any(each.params() & held for each in self.wrapped):
                self._unrelated[optimizer] = len(optimizer.param_groups)
            return
        self.evaluation.put_back()
        for block in OPEN_BLOCKS:
            block.first_step_begins()
        for old in older:
            if optimizer in self._replaced:
                raise ConfigError(
                    f"{type(optimizer).__name__} and {type(old.inner).__name__} take turns on the "
                    "same parameters, and the rounds of each would undo the other's. Give each "
                    "parameter to one optimizer"
                )
            self._replaced.add(old.inner)
            self.release(old, finish=True, leaves=self.world.has_run_for_each_optimizer)
        for wrapped in self.wrapped_of(optimizer)[:1]:
            if wrapped.peers.in_step is not None:
                wrapped.peers.in_step.post(len(wrapped.numbered), FIRST_STEP)
        self.world.attach(optimizer, models)

    def start_rounds(
        self,
        part: Part,
        peers: Peers,
        make_keeper: Callable[[ScriptRounds], StateKeeper],
        **settings: Any,
    ) -> ScriptRounds:
        """Makes the rounds of an optimizer, from the arguments of `ScriptRounds`."""
        self.evaluation.put_back()
        # The start rewrites the weights, and a second-order optimizer still needs their graph.
        tensors = [t for t in (*part.parameters(), *part.buffers()) if not t.is_inference()]
        with unseen_by_autograd(tensors):
            rounds = ScriptRounds(part, self.evaluation, peers, make_keeper, **settings)
        self.rounds.append(rounds)
        self._process, self.has_trained, self._finder = os.getpid(), True, ManualStepFinder()
        for wrapped in (own := self.wrapped_of(part.inner)):
            wrapped.rounds = [*(old for old in wrapped.rounds if old in self.rounds), rounds]
        for wrapped in own[:1]:
            wrapped.numbered.append(ref(rounds))
        uses_store = not rounds.worker.members.fixed
        if uses_store and not self._ends_early and current_thread() is main_thread():
            self._ends_early = True  # At exit, the thread pools of a store's client have stopped.
            when_main_thread_ends(functools.partial(self.end, AT_EXIT))
        return rounds

    # Scripts that update their weights themselves.

    def backward_begins(self, losses: Any) -> None:
        """Counts a backward pass, and looks for a script without an optimizer.

        Raises:
            ConfigError: its optimizer steps copies of the weights.
        """
        self.passes += 1
        self.world.backward_begins(losses)
        # Beside rounds it looks only if a pass has had no step, as when another model trains.
        if not all(rounds.is_stepping and rounds.inner in self._manual for rounds in self.rounds):
            return
        params = self._finder.changing(losses, list(self._unrelated))
        if params and (models := self.world.models_of(ManualSteps(params))):
            if self._finder.others_step:
                raise ConfigError(f"{next(models[0].named_parameters())[0]!r} and {COPIES}")
            # In the model's order, and with those that this pass has not used.
            own, known = (
                dict.fromkeys(p for m in models for p in m.parameters()),
                trained_with_rounds(),
            )
            self._manual.append(
                ManualSteps([p for p in own if p.requires_grad and id(p) not in known])
            )

    def backward_ended(self) -> None:
        """Begins a local step, if the script has no optimizer that would."""
        self.end_manual_steps()
        for manual in list(self._manual):
            if manual.rounds is None or manual.rounds in self.rounds:
                self.meet(manual)
            if isinstance(rounds := rounds_of(manual), ScriptRounds):
                manual.backward_ended(rounds)
            else:
                self._manual.remove(manual)

    def end_manual_steps(self) -> None:
        """Counts the updates that the script has made by hand since its last backward pass."""
        for manual in self._manual:
            manual.look()

    # DDP wrappers.

    def add_wrapped(self, wrapped: WrappedModel, name: str = "", group: Any = None) -> None:
        """Follows a new wrapper.

        Args:
            wrapped: its module.
            name: tells it from all others in the store.
            group: the ranks that may wait for each other's rounds in a collective, if any.
        """
        in_step = None
        if group is not None:
            in_step = InStep(group, name, functools.partial(self._take_part, ref(wrapped)))
            self._watch_collectives()
            if group.name() != "gloo":  # Gloo has connected when its group was made.
                self._first_collectives.setdefault(group, FirstCollectives(name))
        wrapped.peers = wrapped.peers._replace(name=name, in_step=in_step)
        self.wrapped.append(wrapped)
        self._unrelated.clear()
        self._finder = ManualStepFinder()

    def wrapped_of(self, optimizer: Optimizer) -> list[WrappedModel]:
        """Returns the wrapped modules with parameters that an optimizer trains."""
        every = optimizer in LOADED  # A checkpoint may be loaded while layers are frozen.
        held = (p for p in params_of(optimizer) if every or p.requires_grad or p.grad is not None)
        trained = set(map(id, held))
        return [w for w in self.wrapped if w.wrapper() is not None and w.params() & trained]

    def optimizers_of(self, wrapped: WrappedModel) -> list[Optimizer]:
        """Returns all optimizers that hold parameters of a wrapped module, by a search."""
        found = dict.fromkeys(map(innermost, objects_of(Optimizer, wrapped.module)))
        return [each for each in found if wrapped.params() & set(map(id, params_of(each)))]

    def forward_begins(self, wrapped: WrappedModel) -> None:
        """Checks at a forward pass of a wrapper that some rounds share what changes in it."""
        # Until it has rounds, nobody knows whether this module trains in eval mode.
        trains = torch.is_grad_enabled()
        trains = self.evaluation.trains(wrapped.module) if wrapped.rounds else trains
        if trains or (self.rounds and not wrapped.rounds):
            # `backward_begins` needs a few passes to find a script without an optimizer.
            wrapped.check_unshared(trains and (bool(self.rounds) or not self._finder.is_looking))

    def _collective(self, group: Any, method: str, arguments: Any) -> Waiter | None:
        """Counts a collective of all ranks of a wrapper, and returns what waits for it."""
        # Inside a `join()` block, ranks without inputs make other calls than those with.
        if method.startswith(("send", "recv")) or any(b.group is group for b in OPEN_BLOCKS):
            return None
        first = self._first_collectives.get(group)
        arrival = None if first is None else first.arrive(group, method, arguments)
        own = [s for w in self.wrapped if (s := w.peers.in_step) and s.group is group]
        if not own or current_thread() is not main_thread():
            return None
        if not in_backward():
            self.end_manual_steps()  # Another rank may be waiting in the round of such a step.
        for each in own:
            each.collective_begins()
        if in_backward():
            return None
        if arrival is not None and not is_capturing():
            wait_for(arrival, method, own)
        return functools.partial(wait_for, wrappers=own)

    def _take_part(self, weak: ref[WrappedModel], number: int, round: int) -> bool:
        """Takes part in a round of a wrapper's optimizer, if this rank has not begun it."""
        wrapped = weak()
        assert wrapped is not None
        if number < len(wrapped.numbered):
            rounds = wrapped.numbered[number]()
            return rounds is not None and rounds in self.rounds and rounds.take_part_in(round)
        # This rank has skipped the optimizer's very first step, at which the rounds are made.
        new = [each for each in self.optimizers_of(wrapped) if rounds_of(each) is None]
        if len(new) != 1 or round != FIRST_STEP:
            return False
        self.meet(new[0])
        return rounds_of(new[0]) is not None

    # The end.

    def sync(self) -> None:
        """Runs a round for each optimizer with steps since its last; all ranks must call this."""
        for rounds in self.rounds:
            if rounds.worker.ahead:
                rounds.sync()

    def finish(self) -> None:
        """Ends all rounds with a last one; all ranks must call this."""
        for rounds in list(self.rounds):
            self.release(rounds, finish=True)

    def release(
        self, rounds: ScriptRounds, finish: bool, written: bool = False, leaves: bool = True
    ) -> None:
        """Ends an optimizer's rounds.

        Args:
            rounds: they must be running.
            finish: True runs a last round, and False keeps the model of the one before.
            written: as `LocalSGD.finish` takes it.
            leaves: whether to tell a store or a hub that this worker has finished.
        """
        self.rounds.remove(rounds)
        leaves = leaves and not rounds.worker.members.fixed
        try:
            rounds.finish(written=written) if finish else rounds.keep_saved_model()
        except (ThinwireError, RuntimeError):
            if leaves and self.is_ending:  # The others would else wait for a script that has ended.
                rounds.leave()
            raise
        else:
            if leaves:
                rounds.leave()
        finally:
            rounds.detach()

    def end(self, patience: float) -> None:
        """Ends all rounds, with a last one if all ranks come within so many seconds."""
        if os.getpid() != self._process:
            return
        self.is_ending, left = True, list(self.rounds)
        while left:
            running = [rounds for rounds in left if rounds.peers == left[0].peers]
            left = [rounds for rounds in left if rounds not in running]
            try:
                self._end_together(running, patience)
            except (ThinwireError, RuntimeError) as error:
                # The script has done its work, and without thinwire it would end well.
                log_warning("unsent-steps", "the last round did not run: %s", error)
                self.rounds = [rounds for rounds in self.rounds if rounds not in running]
        self.wrapped.clear()
        self.is_ending = False

    def _end_together(self, running: list[ScriptRounds], patience: float) -> None:
        if has_failed():
            # Only tell the other ranks not to wait: a late round might wait for one that is gone.
            all_can_finish(running, patience)
            # Do not leave, which other machines would take for a normal end. But the script may
            # yet catch its error, and leave at its exit.
            self.rounds = [r for r in self.rounds if r not in running or not r.worker.members.fixed]
            return
        self.end_manual_steps()
        self.evaluation.put_back()
        for rounds in running:
            # Only a wait tells a rank that has ended sooner to take part in a late round.
            rounds.runner.finish_begun()
        finish = all_can_finish(running, patience)
        for rounds in running:
            self.release(rounds, finish)
