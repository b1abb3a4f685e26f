"""Follows a script that was written for DDP: its wrappers, and the optimizers that step them.

A wrapper is never given its optimizer, which may be made before or after it. So a hook on all
optimizers waits for the first step of each, and attaches rounds to those that train a wrapped
module.
"""

from __future__ import annotations

import atexit
import functools
import os
from threading import current_thread, main_thread
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

import torch
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_pre_hook

from thinwire.algorithm.stats import Stats
from thinwire.base.ending import has_failed
from thinwire.base.heap import objects_of
from thinwire.base.log import LOG, show_log, warn
from thinwire.ddp import loads, takeover
from thinwire.ddp.ending import AT_DESTROY, AT_EXIT, all_can_finish
from thinwire.ddp.in_step import FIRST_STEP, FirstCollectives, InStep, wait_for
from thinwire.ddp.lost import shorten_losses
from thinwire.ddp.rounds import Rounds
from thinwire.errors import ConfigError, ThinwireError
from thinwire.internals.torch import (
    Waiter,
    before_destroy,
    default_store,
    in_backward,
    is_capturing,
    never_compiled,
    unseen_by_autograd,
    watch_collectives,
)
from thinwire.optimizer import LocalSGD, only_makes_state, rounds_of, trained_with_rounds
from thinwire.replica.machines import numbered
from thinwire.replica.parameters import Part
from thinwire.replica.shared_link import near_of
from thinwire.replica.site import Site, is_sharded
from thinwire.replica.writes import Writes
from thinwire.runtime.group import Group
from thinwire.trainers.attach import innermost
from thinwire.trainers.evaluation import Evaluation
from thinwire.trainers.sites import ARGUMENT, description, process_group_of, with_sites
from thinwire.trainers.start import share_start
from thinwire.trainers.wrapper import site_join_of, tell_joined_ranks
from thinwire.transport.board import Board

LOADING = 20.0
"""Seconds that a rank which has loaded a checkpoint waits for its site's other ranks to load it."""
_REPLACED: WeakSet[torch.optim.Optimizer] = WeakSet()


class SiteLoads:
    """Tells whether the ranks of a site can resume before their first forward pass.

    To resume, a rank waits for the others of its site. But one that has loaded nothing does not
    know that, and waits in DDP's all-reduce instead. Then all resume at their first step. Such a
    rank only posts to the store, since a script may run a pass on one rank alone.

    Args:
        site: one that thinwire has formed.
        name: of the wrapping, the same on all ranks.
    """

    def __init__(self, site: Site, name: str) -> None:
        self._board = Board(default_store(), f"thinwire/loads/{name}/{site.ranks[0]}")
        self._own, self._size, self._gave_up = str(site.rank), site.size, False

    def all_have(self, loaded: bool) -> bool:
        """Returns whether to resume now; `loaded` is whether this rank has a checkpoint."""
        self._post(loaded and not self._gave_up)
        if loaded and not self._gave_up:
            self._board.until(lambda each: sum(each.values()) == self._size or None, LOADING)
            # A rank without an entry has not begun a pass, and may still be loading.
            self._gave_up = not all(self._board.entries.values())
            self._post(not self._gave_up)
        return loaded and not self._gave_up

    def _post(self, resumes: bool) -> None:
        if self._board.entries.get(self._own) != resumes:
            self._board.post(self._own, resumes)


class Wrapped:
    """A module that the script has wrapped.

    Args:
        wrapper: its wrapper.
        options: the arguments of `LocalSGD`.

    Attributes:
        rounds: those of each optimizer that has stepped it.
        ignored: identities of its tensors that belong to this rank alone.
        hooks: the communication hooks that the script has registered.
        start: the bytes that the ranks have exchanged to start from the same weights.
        name: tells this wrapping from all others in the store; "" if there are no other ranks.
        site_loads: set in a site if no rank had loaded a checkpoint at the DDP line.
        in_step: lets a rank that waits take part in the rounds of the others, in a process group.
        numbered: all rounds that it has had, in the same order on all ranks.
    """

    def __init__(self, wrapper: Any, options: dict[str, Any]) -> None:
        self.wrapper, self.module, self.options = ref(wrapper), wrapper.module, options
        self.process_group = wrapper.process_group
        self.rounds: list[Rounds] = []
        self.hooks: list[Any] = []
        self.start, self.name = Stats(), ""
        self.site_loads: SiteLoads | None = None
        self.in_step: InStep | None = None
        self.numbered: list[ref[Rounds]] = []
        named = [*self.module.named_parameters(), *self.module.named_buffers()]
        self.ignored = {id(t) for name, t in named if name in wrapper.parameters_to_ignore}
        if not wrapper.broadcast_buffers:
            # The statistics of a norm belong to the weights, whatever DDP would do with them.
            plain = (m for m in self.module.modules() if not hasattr(m, "running_mean"))
            self.ignored |= {id(b) for m in plain for b in m.buffers(recurse=False)}
        self._writes, self._written = Writes(), set[int]()
        self._forwards, self._named = 0, False
        self.before_forward = never_compiled(self._before_forward)

    @property
    def has_others(self) -> bool:
        """Whether other workers train this module, too."""
        return isinstance(self.options["group"], Group) or self.process_group.size() > 1

    @property
    def site(self) -> Site:
        """The ranks that are one worker with this one."""
        return self.options.get("site") or Site()

    def params(self) -> set[int]:
        """Returns the identities of the parameters that all ranks share."""
        return {id(p) for p in self.module.parameters()} - self.ignored

    def _before_forward(self, inputs: Any) -> None:
        whole = script()
        if self not in whole.wrapped:
            return
        trains = whole.evaluation.trains(self.module)
        asks = None if self.rounds else self.site_loads
        if trains and (asks is None or asks.all_have(bool(loads.LOADED))):
            whole.take_loaded()
        whole.evaluation.called(self.module, inputs)
        if self.rounds:
            for rounds in self.rounds if trains else ():
                rounds.forward_begins()
        else:
            # Until it has rounds, nobody knows whether this module trains in eval mode.
            trains = torch.is_grad_enabled()
        if trains or (whole.rounds and not self.rounds):
            self._forwards += 1
            if not (self._named or self._forwards & (self._forwards - 1)):
                self._check_unshared(trains)

    def _check_unshared(self, trains: bool) -> None:
        """Names weights that keep changing although no rounds share them; at powers of two."""
        unshared = self.params() - trained_with_rounds()
        named = [(name, p) for name, p in self.module.named_parameters() if id(p) in unshared]
        before, self._written = self._written, self._writes.found(named)
        self._writes.note(named)
        # Once may be weights that were loaded, or set from the first batch.
        moving = [(name, p) for name, p in named if id(p) in before & self._written]
        if not moving:
            return
        learning = [name for name, p in moving if p.requires_grad]
        most = 2 * len(learning) > sum(p.requires_grad for _, p in named)
        if most and trains and not self.rounds:
            raise ConfigError(
                f"{learning[0]!r} and the model's other weights change, but no torch.optim "
                "optimizer steps them, so each rank would train alone. Step them with a subclass "
                "of torch.optim.Optimizer that holds the parameters themselves, not copies"
            )
        self._named = True
        if self.process_group is None or self.process_group.rank() == 0:
            warn(
                f"{moving[0][0]!r} of the wrapped {type(self.module).__name__} changes, but no "
                "optimizer steps it, as in a teacher that follows the student. So each rank has "
                "its own, and a saved model has that of the rank that saves it"
            )


class Script:
    """The wrappers and rounds of this process.

    Attributes:
        wrapped: the modules that are wrapped, and have other workers.
        rounds: the rounds that run now.
        evaluation: shows the agreed model while the script evaluates.
    """

    def __init__(self) -> None:
        self.wrapped: list[Wrapped] = []
        self.rounds: list[Rounds] = []
        self.evaluation = Evaluation()
        self._process = os.getpid()
        # Optimizers that train no wrapped module, with the number of their parameter groups.
        self._unrelated: WeakKeyDictionary[torch.optim.Optimizer, int] = WeakKeyDictionary()
        # Modules whose optimizer has loaded a checkpoint on other ranks, and not on this one.
        self._behind: list[Wrapped] = []
        # These outlive their wrappers, which ranks may drop at different times.
        self._first: WeakKeyDictionary[Any, FirstCollectives] = WeakKeyDictionary()
        meet = never_compiled(self._meet)
        register_optimizer_step_pre_hook(lambda optimizer, *_: meet(optimizer))
        before_scaler_step(meet)
        loads.watch(torch.optim.Optimizer)
        watch_collectives(self._collective_begins)
        before_destroy(functools.partial(self.end, AT_DESTROY))
        shorten_losses()
        atexit.register(self.end, AT_EXIT)

    def add(self, wrapper: Any, options: dict[str, Any], sends_start: bool) -> Wrapped:
        """Follows a new wrapper; all ranks then hold rank 0's weights, if `sends_start`."""
        takeover.found_something()
        size = options.pop(ARGUMENT, None)
        wrapped = Wrapped(wrapper, options)
        show_log()
        if not wrapped.has_others:
            LOG.info("the process group has one rank, so the model trains without rounds")
            return wrapped
        params = wrapped.params()
        for old in list(self.wrapped):
            if old.params() <= params:
                self._release(old, finish=True)
            elif old.wrapper() is None:
                self._release(old, finish=False)
        if not isinstance(group := wrapped.options["group"], Group):
            named = [*wrapped.module.named_parameters(), *wrapped.module.named_buffers()]
            shared = [(name, t) for name, t in named if id(t) not in wrapped.ignored]
            own = [held for each, held in loads.LOADED.items() if params & _held_by(each).keys()]
            loaded = max(([held.get("round", 0), held.get("local", 0)] for held in own), default=[])
            if size is None and any(is_sharded(t) for _, t in named):
                size = 1  # Its mesh says which ranks hold one replica.
            wrapped.name, described = share_start(
                shared if sends_start else [],
                group,
                wrapped.start,
                loaded,
                description(size),
                lambda: self._behind.append(wrapped),
            )
            wrapped.options = with_sites(options, size, described)
            if wrapped.site.formed and not (loaded or self._behind):
                wrapped.site_loads = SiteLoads(wrapped.site, wrapped.name)
            if (everyone := process_group_of(group)) is not None:
                machines = numbered([machine for machine, _ in described])
                wrapped.start.leave_out(near_of(machines, everyone.rank()))
            if everyone is wrapped.process_group:
                join = functools.partial(self._join, ref(wrapped))
                wrapped.in_step = InStep(everyone, wrapped.name, join)
                if everyone.name() != "gloo":  # Gloo has connected when its group was made.
                    self._first.setdefault(everyone, FirstCollectives(wrapped.name))
        self.evaluation.watch_early(wrapped.module)
        self.wrapped.append(wrapped)
        self._unrelated.clear()
        return wrapped

    def take_loaded(self) -> None:
        """Resumes from what the script has loaded; call it before a training forward pass."""
        for optimizer in list(loads.LOADED):
            # Now, and not at its first step: the forward pass needs this rank's own weights.
            self._meet(optimizer)
        while self._behind:
            # The others begin their rounds now, and a collective of the script may come next.
            for optimizer in _optimizers_of(self._behind.pop(0)):
                self._meet(optimizer)

    def _collective_begins(self, group: Any, method: str, arguments: Any) -> Waiter | None:
        """Counts a collective of all ranks of a wrapper, and returns what waits for it."""
        if method.startswith(("send", "recv")):
            return None
        first = self._first.get(group)
        arrival = None if first is None else first.arrive(group, method, arguments)
        own = [w.in_step for w in self.wrapped if w.in_step and w.process_group is group]
        if not own or current_thread() is not main_thread():
            return None
        for each in own:
            each.collective_begins()
        if in_backward():
            return None
        if arrival is not None and not is_capturing():
            wait_for(arrival, method, own)
        return functools.partial(wait_for, wrappers=own)

    def _join(self, weak: ref[Wrapped], number: int, round: int) -> bool:
        """Takes part in a round of a wrapper's optimizer, if this rank has not begun it."""
        wrapped = weak()
        assert wrapped is not None
        if number < len(wrapped.numbered):
            rounds = wrapped.numbered[number]()
            return rounds is not None and rounds in self.rounds and rounds.join_round(round)
        # This rank has skipped the optimizer's very first step, at which the rounds are made.
        new = [each for each in _optimizers_of(wrapped) if rounds_of(each) is None]
        if len(new) != 1 or round != FIRST_STEP:
            return False
        self._meet(new[0])
        return rounds_of(new[0]) is not None

    def _meet(self, optimizer: torch.optim.Optimizer) -> None:
        """Gives rounds to an optimizer that trains a wrapped module, and what it has loaded."""
        if not self.wrapped:
            loads.LOADED.pop(optimizer, None)  # It trains without rounds.
            return
        if os.getpid() != self._process:
            return
        optimizer = innermost(optimizer)
        if isinstance(optimizer, LocalSGD):
            return
        if rounds_of(optimizer) is None and (own := self._trained_by(optimizer)):
            self._attach(optimizer, own)
        if not isinstance(rounds := rounds_of(optimizer), Rounds):
            return
        if optimizer in loads.LOADED:
            self.evaluation.put_back()
            rounds.resume(loads.LOADED.pop(optimizer))
        own = [each for each in self.wrapped if rounds in each.rounds]
        if all(each.wrapper() is None for each in own):
            LOG.warning("the script has dropped its wrapper, so each rank trains on alone")
            for each in own:
                self._release(each, finish=False)

    def _trained_by(self, optimizer: torch.optim.Optimizer) -> list[Wrapped]:
        """Returns the wrapped modules that an optimizer is about to train."""
        groups = len(optimizer.param_groups)
        if self._unrelated.get(optimizer) == groups:
            return []
        held = _held_by(optimizer)
        own = [w for w in self.wrapped if w.wrapper() is not None and w.params() & held.keys()]
        if not own:
            self._unrelated[optimizer] = groups
        if not own or optimizer in loads.LOADED:
            return own
        if only_makes_state(optimizer):
            return []
        trained = {t for t, p in held.items() if p.requires_grad or p.grad is not None}
        return [each for each in own if each.params() & trained]

    def _attach(self, optimizer: torch.optim.Optimizer, own: list[Wrapped]) -> None:
        if len({(id(each.process_group), each.site.size) for each in own}) > 1:
            raise ConfigError(
                f"one {type(optimizer).__name__} steps modules that are wrapped over different "
                f"process groups, or with different {ARGUMENT}: give each an optimizer of its own"
            )
        self.evaluation.put_back()
        held = _held_by(optimizer)
        for old in [r for r in self.rounds if any(id(p) in held for _, p in r.worker.named)]:
            if old.is_stepping:
                # That optimizer steps this one, as ZeroRedundancyOptimizer does.
                self._unrelated[optimizer] = len(optimizer.param_groups)
                return
            note_successor(optimizer, old.inner)
            old.finish()
            self._detach(old)
        wrappers = [wrapper for each in own if (wrapper := each.wrapper()) is not None]
        if (joining := site_join_of(wrappers[0])) is not None:
            joining.first_step_begins()
        tell_joined_ranks(wrappers[0])
        first = not any(rounds in self.rounds for each in own for rounds in each.rounds)
        ignored = set[int]().union(*(each.ignored for each in own))
        part = Part([each.module for each in own], ignored, optimizer, first)
        in_step, number = own[0].in_step, len(own[0].numbered)
        if in_step is not None:
            in_step.post(number, FIRST_STEP)
        # Joining rewrites the weights, and a second-order optimizer still needs their graph.
        with unseen_by_autograd(
            [t for t in (*part.parameters(), *part.buffers()) if not t.is_inference()]
        ):
            rounds = Rounds(part, optimizer, wrappers, self.evaluation, **own[0].options)
        own[0].numbered.append(ref(rounds))
        if in_step is not None:
            rounds.runner.on_begin.append(in_step.round_begins)
            if rounds.worker.site.rank == 0:
                rounds.runner.on_wait.append(functools.partial(in_step.post, number))
            rounds.keep_site_in_step(in_step, f"{own[0].name}/{number}")
        rounds.compare_with([hook for each in own for hook in each.hooks])
        for each in own:
            each.rounds = [*(old for old in each.rounds if old in self.rounds), rounds]
            rounds.stats.add_start(each.start)
            each.start = Stats()
        self.rounds.append(rounds)

    def _detach(self, rounds: Rounds) -> None:
        self.rounds.remove(rounds)
        rounds.detach()

    def _release(self, wrapped: Wrapped, finish: bool) -> None:
        """Ends a wrapper's rounds: with a last one, or with the agreed model of the one before."""
        self.wrapped.remove(wrapped)
        for rounds in [each for each in wrapped.rounds if each in self.rounds]:
            try:
                if finish:
                    rounds.finish()
                else:
                    rounds.keep_saved_model()
                if not rounds.worker.members.fixed:
                    rounds.leave()
            finally:
                self._detach(rounds)

    def end(self, patience: float) -> None:
        """Ends all rounds, with a last one if all ranks come within so many seconds."""
        if os.getpid() != self._process:
            return
        while self.wrapped:
            wrapped = self.wrapped[0]
            running = [rounds for rounds in wrapped.rounds if rounds in self.rounds]
            try:
                self.evaluation.put_back()
                for rounds in () if has_failed() else running:
                    # Only a wait tells a rank that has ended sooner to take part in a late round.
                    rounds.runner.finish_begun()
                finish = all_can_finish(
                    running, wrapped.process_group, wrapped.name, patience, wrapped.in_step
                )
                if has_failed():
                    # A late round might wait for a rank that is gone.
                    self.wrapped.remove(wrapped)
                else:
                    self._release(wrapped, finish)
            except (ThinwireError, RuntimeError) as error:
                # The script has done its work, and under DDP it would end well.
                LOG.warning("the last round did not run: %s", error)
                self.wrapped = [each for each in self.wrapped if each is not wrapped]


@functools.cache
def script() -> Script:
    """Returns this process's `Script`; the first call installs its hooks."""
    return Script()


def _held_by(optimizer: torch.optim.Optimizer) -> dict[int, Tensor]:
    return {id(p): p for group in optimizer.param_groups for p in group["params"]}


def _optimizers_of(wrapped: Wrapped) -> list[torch.optim.Optimizer]:
    found = dict.fromkeys(map(innermost, objects_of(torch.optim.Optimizer, wrapped.module)))
    return [each for each in found if wrapped.params() & _held_by(each).keys()]


def note_successor(new: torch.optim.Optimizer, old: torch.optim.Optimizer) -> None:
    """Notes that a new stage of training has given an optimizer's parameters to another.

    Raises:
        ConfigError: that one has had them before.
    """
    if new in _REPLACED:
        raise ConfigError(
            f"{type(new).__name__} and {type(old).__name__} take turns on the same parameters, and "
            "the rounds of each would undo the other's. Give each parameter to one optimizer"
        )
    _REPLACED.add(old)


def before_scaler_step(meet: Any) -> None:
    """Makes a `GradScaler` show its optimizer: it leaves out a first step that overflows."""
    step = torch.amp.GradScaler.step  # type: ignore[attr-defined, unused-ignore]

    @functools.wraps(step)
    def met(scaler: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        meet(optimizer)
        return step(scaler, optimizer, *args, **kwargs)

    torch.amp.GradScaler.step = met  # type: ignore[attr-defined, method-assign, assignment, unused-ignore]
