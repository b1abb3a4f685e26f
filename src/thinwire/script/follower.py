"""Finds a script's optimizers and their models, attaches rounds to each, and ends those rounds.

A script never passes its optimizer to thinwire. So a global optimizer hook waits for the first step
of each optimizer. Attaching earlier would not work: the model may still be on the meta device.

The object that does this is the *follower*, and a `World` holds the behaviour that depends on the
mode. A *plain* optimizer has no rounds: it takes synchronous steps, or trains alone for now.
"""

from __future__ import annotations

import functools
import gc
import os
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from threading import current_thread, main_thread
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

import torch
from torch import nn
from torch.optim import Optimizer

from thinwire.base.ending import forget_exit, has_failed
from thinwire.base.heap import objects_of, one_search
from thinwire.base.own_time import OWN_TIME
from thinwire.base.private_apis.python import when_main_thread_ends
from thinwire.base.private_apis.torch import (
    Waiter,
    in_backward,
    is_capturing,
    unseen_by_autograd,
    watch_collectives,
)
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError, ThinwireError
from thinwire.local_steps.optimizer import (
    LocalSGD,
    only_makes_state,
    rounds_of,
    trained_with_rounds,
)
from thinwire.local_steps.worker.held import params_of
from thinwire.local_steps.worker.parameters import Part
from thinwire.script.backward_steps import BackwardSteps, stepping_with
from thinwire.script.checks.saves import SaveCheck
from thinwire.script.closing.closer import Closer
from thinwire.script.closing.epochs import FETCHES
from thinwire.script.ending import EXIT_TIMEOUT, can_publish_model, can_run_final_round
from thinwire.script.in_step import FIRST_STEP, DeadlockGuard, FirstCollectives, Peers, wait_for
from thinwire.script.loads import LOADED_STATES, MADE_AT, STEPS_IN_BACKWARD_KEY
from thinwire.script.loops import Place, current_place
from thinwire.script.manual_steps import STEPS_COPIES_ERROR, ManualStepFinder, ManualSteps
from thinwire.script.models import is_container
from thinwire.script.rounds import ScriptRounds, StateKeeper
from thinwire.script.without_rounds import CHECK_INTERVAL, Reason, WithoutRounds, rounds_on
from thinwire.script.wrapped import WrappedModel
from thinwire.trainers.evaluation import Evaluation
from thinwire.trainers.hooked import innermost
from thinwire.trainers.site_join import OPEN_BLOCKS
from thinwire.trainers.stepping import StepCall, is_in_step

PLACE_INTERVAL = 16
"""Without rounds, the script's call stack is recorded only once in this many backward passes."""

CAPTURED_LOCAL_STEP = (
    "a CUDA graph cannot capture an optimizer that takes local steps, since no round would follow "
    "its replays. Capture only the model, and call optimizer.step() outside the graph"
)


class World(ABC):
    """The behaviour that differs between DDP mode and join mode.

    Attributes:
        follower: the `ScriptFollower` of this process.
        has_run_for_each_optimizer: whether each optimizer has its own run, which the worker must
            leave when another optimizer replaces it.
    """

    has_run_for_each_optimizer = False

    def __init__(self) -> None:
        self.follower = ScriptFollower(self)

    @abstractmethod
    def trained_models(self, optimizer: Optimizer) -> list[nn.Module]:
        """Returns the modules that an optimizer trains and that the workers must synchronize."""

    @abstractmethod
    def attach(self, optimizer: Optimizer, models: list[nn.Module]) -> None:
        """Attaches rounds to an optimizer, by `follower.start_rounds`, or defers them."""

    def backward_begins(self, losses: Any) -> None:  # noqa: B027
        """Runs before each backward pass of the script; `losses` is that pass's first argument."""

    def backward_ended(self) -> None:  # noqa: B027
        """Runs after each backward pass of the script."""

    def scaler_steps(self, scaler: Any) -> None:  # noqa: B027
        """Runs before a `GradScaler` steps an optimizer or skips that step."""

    def trains_alone(self, optimizer: Optimizer) -> None:  # noqa: B027
        """Runs once for an optimizer that keeps stepping tensors which no workers share."""

    def cannot_share(self, why: str) -> None:
        """Handles a script that workers cannot train together; returns only if one may train alone.

        Raises:
            ConfigError: this worker may not train alone. The message is `why`.
        """
        raise ConfigError(why)

    def leave_to_own_rounds(self, reaches_others: bool) -> None:  # noqa: B027
        """Runs if the script creates its own rounds, which may already reach other machines."""

    def ending(self) -> AbstractContextManager[None]:
        """Returns the context in which the follower ends all rounds."""
        return nullcontext()

    def script_has_ended(self) -> None:  # noqa: B027
        """Runs when the script's main thread ends, if its training has used a store."""

    @abstractmethod
    def before_step(self, rounds: ScriptRounds) -> bool:
        """Applies a loaded checkpoint or a changed model; returns whether it replaced `rounds`."""


class Deferred(ABC):
    """Follows an optimizer whose rounds begin only when they are needed."""

    @abstractmethod
    def needs_rounds(self, optimizer: Optimizer) -> bool:
        """Returns whether rounds must begin. Runs before each step; all ranks get one answer."""

    @abstractmethod
    def count_step(self, optimizer: Optimizer) -> None:
        """Counts a step that calls no optimizer hook, after that step."""

    @abstractmethod
    def end(self) -> None:
        """Runs when the optimizer's training ends without any rounds."""


class Synchronous(ABC):
    """Follows an optimizer whose gradients are averaged between machines in every step."""

    @abstractmethod
    def step_begins(self, optimizer: Optimizer) -> None:
        """Runs before each step of the optimizer."""

    @abstractmethod
    def end(self) -> None:
        """Runs when the optimizer's training ends."""


class ScriptFollower:
    """Tracks the DDP wrappers and the rounds of this process.

    Attributes:
        rounds: the rounds that are running, one entry for each optimizer.
        deferred: the optimizers that will get rounds when another machine joins.
        synchronous: the optimizers that take synchronous steps.
        wrapped: the modules that the script has wrapped in DDP.
        evaluation: swaps in the global model while the script evaluates.
        saves: tracks the models that the script saves.
        passes: the number of backward passes so far.
        has_trained: whether any optimizer has had rounds.
        ignores_steps: whether steps only initialize a state, or belong to another follower.
        is_ending: whether the script has reached its end, perhaps on this rank alone.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.evaluation = Evaluation()
        self.saves = SaveCheck()
        self.passes = 0
        self._backward_at: Place = []
        self.rounds: list[ScriptRounds] = []
        self.deferred: WeakKeyDictionary[Optimizer, Deferred] = WeakKeyDictionary()
        self.synchronous: WeakKeyDictionary[Optimizer, Synchronous] = WeakKeyDictionary()
        self.wrapped: list[WrappedModel] = []
        self.has_trained = False
        self.ignores_steps = False
        self.is_ending = False
        self._has_thread_exit_hook = False
        self._pid = os.getpid()
        self._without_rounds = WithoutRounds()
        self._synchronous_steps = 0
        self._replaced: WeakSet[Optimizer] = WeakSet()
        self._times_replaced: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        # Why each optimizer that takes turns with another on the same parameters has no rounds.
        self._taking_turns: WeakKeyDictionary[Optimizer, str] = WeakKeyDictionary()
        self._finder = ManualStepFinder()
        self._manual: list[ManualSteps] = []
        FETCHES.before_fetch.append(self.end_manual_steps)
        # Maps each optimizer that steps inside a backward pass to the proxy it shares with others.
        self._shared: dict[Optimizer, BackwardSteps] = {}
        # These outlive their wrappers, because ranks may drop a wrapper at different times.
        self._first_collectives: WeakKeyDictionary[Any, FirstCollectives] = WeakKeyDictionary()
        self._watch_collectives = functools.cache(lambda: watch_collectives(self._on_collective))

    # Optimizers.

    @property
    def plain(self) -> list[Optimizer]:
        """The tracked optimizers that have no rounds: the deferred and the synchronous ones."""
        return [*self.deferred, *self.synchronous]

    def step_is_called(self, optimizer: Optimizer) -> None:
        """Runs in torch's hook, before each step of any optimizer."""
        if not self.rounds and self._begins_plain_step(optimizer):
            return
        if is_capturing() and rounds_of(optimizer) is not None:
            raise ConfigError(CAPTURED_LOCAL_STEP)
        call = StepCall.of_hook()
        for rounds in self.rounds:
            rounds.cycle.notice_exception(call)
        is_counted = self.ignores_steps or bool(self.plain)
        if not is_counted and self._without_rounds.loses_steps(optimizer, self.rounds):
            self._recover(optimizer)
        elif self._without_rounds.trains_alone(optimizer, self.rounds, self._synchronous_steps):
            self.world.trains_alone(optimizer)
        with OWN_TIME:
            self.step_begins(optimizer)

    def _begins_plain_step(self, optimizer: Optimizer) -> bool:
        """Begins the step of a synchronous or deferred optimizer; returns False for any other."""
        if self.ignores_steps or self._shared or os.getpid() != self._pid:
            return False
        forget_exit()
        with OWN_TIME:
            is_plain = self._follow_plain(optimizer)
            if is_plain and self.rounds:  # The optimizer has just switched to local steps.
                self._let_rounds_resume(optimizer)
        return is_plain

    def _recover(self, optimizer: Optimizer) -> None:
        """Attaches rounds to an optimizer that was wrongly guessed to need none."""
        older = rounds_on(optimizer, self.rounds)
        if any(is_in_step(old.inner) for old in older):
            return  # It steps many times inside another optimizer's step, as in a proximal method.
        self._attach(optimizer, older)
        if rounds_of(optimizer) is not None:
            log_warning(
                "no-rounds",
                "%s seemed to be a part of another optimizer, but no round has counted its last %d "
                "steps. It has rounds of its own from now on",
                type(optimizer).__name__, CHECK_INTERVAL,
            )  # fmt: skip

    def step_begins(self, optimizer: Optimizer) -> None:
        """Runs before each step of any optimizer, also one that a `GradScaler` then skips."""
        forget_exit()
        if (shared := self._sharing_rounds_with(optimizer)) is not None:
            if not shared.is_stepping:
                self.follow(optimizer)
            shared.member_steps(optimizer)
            return
        self.follow(optimizer)
        if optimizer in self._without_rounds:
            self._finder.other_optimizer_stepped = True
            # The optimizer trains without rounds, so it must not save a loaded state of rounds.
            LOADED_STATES.pop(optimizer, None)

    def _sharing_rounds_with(self, optimizer: Optimizer) -> BackwardSteps | None:
        """Returns the shared proxy if this is one of several optimizers that step in `backward`."""
        if optimizer in self._shared or self.ignores_steps:
            return None if only_makes_state(optimizer) else self._shared.get(optimizer)
        is_known = rounds_of(optimizer) is not None or optimizer in self._without_rounds
        if is_known or isinstance(optimizer, LocalSGD):
            return None
        # In DDP mode, a checkpoint is taken over before the first backward pass.
        if not (in_backward() or STEPS_IN_BACKWARD_KEY in LOADED_STATES.get(optimizer, ())):
            return None
        members = stepping_with(optimizer, self.world.trained_models(optimizer))
        # In the checkpoints of earlier releases, each of these optimizers has its own rounds.
        if len(members) < 2 or any(member in LOADED_STATES for member in members[1:]):
            return None
        # The log names an optimizer by its class.
        shared = type(type(members[0]).__name__, (BackwardSteps,), {})(members)
        MADE_AT[shared] = MADE_AT.get(optimizer, [])
        self._shared |= dict.fromkeys(members, shared)
        return self._shared[optimizer]

    def follow(self, optimizer: Optimizer) -> None:
        """Decides which kind of steps a new optimizer takes, and lets running rounds resume."""
        optimizer = innermost(optimizer)
        is_forked_child = os.getpid() != self._pid
        if self.ignores_steps or isinstance(optimizer, LocalSGD):
            return
        if is_forked_child and (self.rounds or self.wrapped or self.plain):
            return  # The rounds and wrappers belong to the parent process.
        if (shared := self._sharing_rounds_with(optimizer)) is not None:
            shared.follow_members()
            optimizer = shared
        is_new = rounds_of(optimizer) is None and not self._without_rounds.is_decided(optimizer)
        is_plain = self._follow_plain(optimizer)
        if (
            is_new
            and not is_plain
            and (optimizer in LOADED_STATES or not only_makes_state(optimizer))
        ):
            self._first_step(optimizer)
        self._let_rounds_resume(optimizer)

    def _follow_plain(self, optimizer: Optimizer) -> bool:
        """Begins the step of a synchronous or deferred optimizer; returns False for any other."""
        if (synchronous := self.synchronous.get(optimizer)) is not None:
            if not only_makes_state(optimizer):
                synchronous.step_begins(optimizer)
                self._synchronous_steps += 1
            return True
        if (deferred := self.deferred.get(optimizer)) is None:
            return False
        if not only_makes_state(optimizer) and deferred.needs_rounds(optimizer):
            self.turn_to_rounds(optimizer)
        return True

    def _let_rounds_resume(self, optimizer: Optimizer) -> None:
        while isinstance(rounds := rounds_of(optimizer), ScriptRounds):
            if not self.world.before_step(rounds):
                break
            del rounds
            gc.collect()  # The old rounds hold copies of the model, and are in a reference cycle.

    def _first_step(self, optimizer: Optimizer) -> None:
        """Decides whether a new optimizer gets rounds."""
        params = params_of(optimizer)
        if optimizer not in LOADED_STATES and not any(
            p.requires_grad or p.grad is not None for p in params
        ):
            return  # The optimizer's layers are frozen, and may train later.
        if any(map(is_in_step, self._plain_on(set(map(id, params))))):
            return
        older = rounds_on(optimizer, self.rounds)
        # One optimizer may step another, as ZeroRedundancyOptimizer does. And the optimizers inside
        # a container get their own rounds when the container steps them.
        if any(old.is_stepping for old in older) or is_container(optimizer):
            self._without_rounds.add(optimizer, Reason.DELEGATED, self.rounds)
        else:
            with one_search():
                self._attach(optimizer, older)

    def _attach(self, optimizer: Optimizer, older: list[ScriptRounds]) -> None:
        """Tracks an optimizer if it trains a model, and ends the optimizers that it replaces."""
        self._without_rounds.discard(optimizer)
        models = self.world.trained_models(optimizer)
        if not models:
            # Wrapped parameters that are frozen now may train later.
            param_ids = set(map(id, params_of(optimizer)))
            if not any(model.params() & param_ids for model in self.wrapped):
                self._without_rounds.add(optimizer, Reason.NOT_SHARED, self.rounds)
            return
        self.evaluation.put_back()
        for block in OPEN_BLOCKS:
            block.first_step_begins()
        for old in older:
            if optimizer in self._replaced:
                raise ConfigError(_take_turns(optimizer, old.inner))
            self._replaced.add(old.inner)
            self.release(old, finish=True, leaves=self.world.has_run_for_each_optimizer)
        if optimizer not in self.plain:
            self._replace_plain(optimizer)
        for wrapped in self.wrapped_models(optimizer)[:1]:
            if wrapped.peers.guard is not None:
                wrapped.peers.guard.post(len(wrapped.rounds_history), FIRST_STEP)
        self.world.attach(optimizer, models)

    def _replace_plain(self, optimizer: Optimizer) -> None:
        """Ends the optimizers without rounds whose parameters `optimizer` is about to train.

        Optimizers that take turns are all kept. Otherwise each turn would begin a new training,
        and a machine that joins could never catch up.
        """
        params = set(map(id, params_of(optimizer)))
        older = self._plain_on(params)
        # An optimizer that comes back only once may just begin a final phase of training.
        if older and self._times_replaced.get(optimizer, 0) > 1:
            reason = _take_turns(optimizer, older[0])
            self._taking_turns.update(dict.fromkeys([optimizer, *older], reason))
            if any(old in self.deferred for old in older):
                self.world.cannot_share(reason)
            return
        for old in older:
            self._times_replaced[old] = self._times_replaced.get(old, 0) + 1
        self.end_plain(params)

    def defer(self, optimizer: Optimizer, deferred: Deferred) -> None:
        """Lets an optimizer train without rounds, until `deferred` reports that it needs them."""
        self.deferred[optimizer] = deferred
        self._training_begins(uses_store=True)

    def synchronize(self, optimizer: Optimizer, synchronous: Synchronous) -> None:
        """Lets an optimizer take synchronous steps."""
        self.synchronous[optimizer] = synchronous
        self._training_begins(uses_store=True)

    def turn_to_rounds(self, optimizer: Optimizer) -> None:
        """Gives rounds to an optimizer that has taken plain steps."""
        if optimizer in self._taking_turns:
            self.world.cannot_share(self._taking_turns[optimizer])
        else:
            self._attach(optimizer, [])

    def _plain_on(self, params: set[int] | None) -> list[Optimizer]:
        if params is None:
            return self.plain
        return [
            optimizer
            for optimizer in self.plain
            if not params.isdisjoint(map(id, params_of(optimizer)))
        ]

    def end_plain(self, params: set[int] | None = None) -> None:
        """Ends all optimizers without rounds, or only those with a parameter id in `params`."""
        for optimizer in self._plain_on(params):
            (self.deferred.pop(optimizer, None) or self.synchronous.pop(optimizer)).end()
            self._manual = [manual for manual in self._manual if manual is not optimizer]

    def start_rounds(
        self,
        part: Part,
        peers: Peers,
        make_keeper: Callable[[ScriptRounds], StateKeeper],
        **settings: Any,
    ) -> ScriptRounds:
        """Creates and registers an optimizer's rounds. The arguments are as for `ScriptRounds`."""
        self.evaluation.put_back()
        # Starting overwrites the weights, and a second-order optimizer still needs their graph.
        tensors = [t for t in (*part.parameters(), *part.buffers()) if not t.is_inference()]
        with unseen_by_autograd(tensors):
            rounds = ScriptRounds(part, self.evaluation, peers, make_keeper, **settings)
        self.rounds.append(rounds)
        trained = self.wrapped_models(part.inner)
        for wrapped in trained:
            wrapped.rounds = [*(old for old in wrapped.rounds if old in self.rounds), rounds]
        index = len(trained[0].rounds_history) if trained else 0
        closer = Closer(rounds, index, MADE_AT.get(part.inner, []), lambda: self._backward_at)
        self.saves.follow(rounds, closer)
        if trained:
            trained[0].rounds_history.append(ref(rounds))
        self._training_begins(uses_store=not rounds.worker.members.fixed)
        return rounds

    def _training_begins(self, uses_store: bool) -> None:
        self._pid = os.getpid()
        self.has_trained = True
        self._finder = ManualStepFinder()
        if uses_store and not self._has_thread_exit_hook and current_thread() is main_thread():
            # `atexit` would be too late: by then the thread pools of a store's client have stopped.
            self._has_thread_exit_hook = True
            when_main_thread_ends(self.script_ends)

    # Scripts that update their weights without an optimizer.

    def count_pass(self) -> None:
        """Counts a call of `torch.autograd.grad` that takes the place of a backward pass."""
        self.passes += 1

    def backward_begins(self, losses: Any) -> None:
        """Counts a backward pass, and detects a script that trains without an optimizer.

        Raises:
            ConfigError: the script's optimizer steps copies of the weights, and this worker may
                not train alone.
        """
        self.passes += 1
        has_plain = bool(self.synchronous or self.deferred)
        with OWN_TIME:
            # Only rounds need the call stack. If they begin later, they use an earlier pass's.
            if self.rounds or not has_plain or self.passes % PLACE_INTERVAL == 0:
                self._backward_at = current_place()
            self.world.backward_begins(losses)
        if has_plain and not self._manual:
            return  # The script's optimizer steps, so there is nothing to search for.
        if not all(
            isinstance(optimizer, ManualSteps) and optimizer.is_in_plain_step
            for optimizer in self.plain
        ):
            return
        # Once rounds are running, search only if no step has followed the previous backward pass,
        # as happens when another model trains.
        if not all(rounds.is_stepping and rounds.inner in self._manual for rounds in self.rounds):
            return
        params = self._finder.changing_params(losses, [*self._without_rounds, *self.plain])
        if not params:
            return
        models = self.world.trained_models(ManualSteps(params))
        if not models:
            return
        if self._finder.other_optimizer_stepped:
            name, _ = next(models[0].named_parameters())
            self.world.cannot_share(f"{name!r} and {STEPS_COPIES_ERROR}")
            return
        # Take the parameters in the model's order, including those that this pass has not used.
        all_params = dict.fromkeys(p for m in models for p in m.parameters())
        followed = trained_with_rounds() | {
            id(p) for optimizer in self.plain for p in params_of(optimizer)
        }
        self._manual.append(
            ManualSteps([p for p in all_params if p.requires_grad and id(p) not in followed])
        )

    def backward_ended(self) -> None:
        """Begins a local step for a script that has no optimizer to begin it."""
        self.world.backward_ended()
        if not (self._shared or self._manual):
            return
        for shared in dict.fromkeys(self._shared.values()):
            shared.backward_ended()
        self.end_manual_steps()
        for manual in list(self._manual):
            if manual.is_in_plain_step:
                continue  # The script accumulates, or trains another model.
            if manual.rounds is None or manual.rounds in self.rounds:
                self.follow(manual)
            if isinstance(rounds := rounds_of(manual), ScriptRounds):
                manual.backward_ended(rounds)
            elif (deferred := self.deferred.get(manual)) is not None:
                manual.plain_step_begins(deferred.count_step)
            else:
                self._manual.remove(manual)

    def backward_failed(self) -> None:
        """Abandons the graph and any step that a backward pass began before it raised an error."""
        for rounds in self.rounds:
            self.evaluation.drop_graph(rounds)
            if isinstance(rounds.inner, BackwardSteps) and rounds.is_stepping:
                rounds.cycle.abandon()

    def end_manual_steps(self) -> None:
        """Counts the manual weight updates that the script has made since its last backward."""
        for manual in self._manual if os.getpid() == self._pid else ():
            manual.end_step_if_changed()

    # DDP wrappers.

    def add_wrapped(self, wrapped: WrappedModel, name: str = "", group: Any = None) -> None:
        """Starts to track a new DDP wrapper.

        Args:
            wrapped: the wrapper's module.
            name: identifies the wrapper in the store's keys.
            group: the process group in which a collective could deadlock with a round, if any.
        """
        guard = None
        if group is not None:
            guard = DeadlockGuard(group, name, functools.partial(self._take_part, ref(wrapped)))
            self._watch_collectives()
            if group.name() != "gloo":  # Gloo connects when its group is created.
                self._first_collectives.setdefault(group, FirstCollectives(name))
        wrapped.peers = wrapped.peers._replace(name=name, guard=guard)
        self.wrapped.append(wrapped)
        self._without_rounds = WithoutRounds()
        self._finder = ManualStepFinder()

    def wrapped_models(self, optimizer: Optimizer) -> list[WrappedModel]:
        """Returns the wrapped modules with parameters that an optimizer trains."""
        with_frozen = (
            optimizer in LOADED_STATES
        )  # A checkpoint may be loaded while layers are frozen.
        trained = {
            id(p)
            for p in params_of(optimizer)
            if with_frozen or p.requires_grad or p.grad is not None
        }
        return [w for w in self.wrapped if w.wrapper() is not None and w.params() & trained]

    def find_optimizers(self, wrapped: WrappedModel) -> list[Optimizer]:
        """Searches the heap for all optimizers that hold parameters of a wrapped module."""
        found = dict.fromkeys(map(innermost, objects_of(Optimizer, wrapped.module)))
        return [
            optimizer
            for optimizer in found
            if wrapped.params() & set(map(id, params_of(optimizer)))
        ]

    def forward_begins(self, wrapped: WrappedModel) -> None:
        """Checks, at a wrapper's forward pass, that rounds synchronize the weights that change."""
        if self.plain:
            return
        if wrapped.rounds:
            is_training = self.evaluation.trains(wrapped.module)
        else:
            # Until the module has rounds, it is unknown whether it trains in eval mode.
            is_training = torch.is_grad_enabled()
        only_others_have_rounds = bool(self.rounds) and not wrapped.rounds
        if is_training or only_others_have_rounds:
            # `backward_begins` needs a few passes to detect a script without an optimizer.
            is_undecided = not self.rounds and self._finder.is_searching
            wrapped.check_unsynchronized(may_raise=is_training and not is_undecided)

    def _on_collective(self, group: Any, method: str, arguments: Any) -> Waiter | None:
        """Counts a collective in a wrapper's group, and returns the function that waits for it."""
        # Inside a `join()` block, ranks without inputs make different calls from those with inputs.
        if method.startswith(("send", "recv")) or any(b.group is group for b in OPEN_BLOCKS):
            return None
        first = self._first_collectives.get(group)
        barrier = None if first is None else first.arrive(group, method, arguments)
        all_guards = [wrapped.peers.guard for wrapped in self.wrapped]
        guards = [guard for guard in all_guards if guard is not None and guard.group is group]
        if not guards or current_thread() is not main_thread():
            return None
        if not in_backward():
            self.end_manual_steps()  # Another rank may be waiting in the round of such a step.
        for guard in guards:
            guard.collective_begins()
        if in_backward():
            return None
        if barrier is not None and not is_capturing():
            wait_for(barrier, method, guards)
        return functools.partial(wait_for, guards=guards)

    def _take_part(self, wrapped_ref: ref[WrappedModel], optimizer_index: int, round: int) -> bool:
        """Takes part in a round of a wrapper's optimizer, if this rank has not begun it."""
        wrapped = wrapped_ref()
        assert wrapped is not None
        if optimizer_index < len(wrapped.rounds_history):
            rounds = wrapped.rounds_history[optimizer_index]()
            return rounds is not None and rounds in self.rounds and rounds.take_part_in(round)
        # This rank has skipped the optimizer's very first step, which creates the rounds.
        new = [
            optimizer for optimizer in self.find_optimizers(wrapped) if rounds_of(optimizer) is None
        ]
        if len(new) != 1 or round != FIRST_STEP or new[0] in self.plain:
            return False
        self.follow(new[0])
        return rounds_of(new[0]) is not None

    # The end of training.

    def sync(self) -> None:
        """Runs a round for each optimizer that has unsent steps. All ranks must call this."""
        for rounds in self.rounds:
            if rounds.worker.ahead:
                rounds.sync()

    def finish(self) -> None:
        """Runs each optimizer's final round and detaches from it. All ranks must call this."""
        for rounds in list(self.rounds):
            self.release(rounds, finish=True)
        self.end_plain()

    def release(
        self, rounds: ScriptRounds, finish: bool, written: bool = False, leaves: bool = True
    ) -> None:
        """Ends an optimizer's rounds.

        Args:
            rounds: the rounds to end, which must be running.
            finish: True runs a final round, and False keeps the model of the previous round.
            written: passed to `LocalSGD.finish`.
            leaves: whether to tell a store or a hub that this worker has finished.
        """
        self.rounds.remove(rounds)
        leaves = leaves and not rounds.worker.members.fixed
        try:
            if finish:
                rounds.finish(written=written)
                rounds.state_keeper.publish_model()
            else:
                rounds.keep_saved_model()
        except (ThinwireError, RuntimeError):
            if leaves and self.is_ending:  # Otherwise the others wait for a script that has ended.
                rounds.leave()
            raise
        else:
            if leaves:
                rounds.leave()
        finally:
            rounds.detach()

    def script_ends(self) -> None:
        """Ends all rounds, once the script can no longer save anything."""
        if os.getpid() == self._pid:
            self.end(EXIT_TIMEOUT)
            self.world.script_has_ended()

    def end(self, timeout: float) -> None:
        """Ends all rounds, with a final round if all ranks arrive within `timeout` seconds."""
        if os.getpid() != self._pid:
            return
        self.is_ending = True
        with self.world.ending():
            self._end_all(timeout)
        self.end_plain()
        self.wrapped.clear()
        self.is_ending = False

    def _end_all(self, timeout: float) -> None:
        remaining = list(self.rounds)
        while remaining:
            running = [rounds for rounds in remaining if rounds.peers == remaining[0].peers]
            remaining = [rounds for rounds in remaining if rounds not in running]
            try:
                self._end_together(running, timeout)
            except (ThinwireError, RuntimeError) as error:
                # The script has done its work, and without thinwire it would exit successfully.
                log_warning("unsent-steps", "the last round did not run: %s", error)
                self.rounds = [rounds for rounds in self.rounds if rounds not in running]

    def _end_together(self, running: list[ScriptRounds], timeout: float) -> None:
        """Ends rounds that have the same `peers`."""
        if has_failed():
            # Only tell the other ranks not to wait. Completing an overlapped round could block on
            # a rank that is gone.
            can_run_final_round(running, timeout)
            # Do not leave the run, since other machines would mistake that for a normal end. Keep
            # such rounds, though: the script may still catch its error, and then leaves at exit.
            self.rounds = [r for r in self.rounds if r not in running or not r.worker.members.fixed]
            return
        self.end_manual_steps()
        self.evaluation.put_back()
        for rounds in running:
            # A rank that has ended earlier takes part in an overlapped round only once another
            # rank waits for that round.
            rounds.runner.finish_begun()
        finish = can_run_final_round(running, timeout)
        if not finish and can_publish_model(running, timeout):
            for rounds in running:
                rounds.state_keeper.publish_model()
        for rounds in running:
            self.release(rounds, finish)


def _take_turns(first: Optimizer, second: Optimizer) -> str:
    return (
        f"{type(first).__name__} and {type(second).__name__} take turns on the same parameters, "
        "and with local steps each would undo the other's exchanges. Give each parameter to one "
        "optimizer"
    )
