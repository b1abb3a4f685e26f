"""Gives rounds to the optimizers that step a wrapped module; they run in the wrapper's group."""

from __future__ import annotations

import functools
from typing import Any, cast
from weakref import WeakSet

from torch import nn
from torch.distributed.algorithms.join import Join
from torch.optim import Optimizer

from thinwire.algorithm.stats import Stats
from thinwire.base import host, piecewise
from thinwire.base.log import LOG, show_log
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.internals.torch import default_store, never_compiled, unseen_by_autograd
from thinwire.replica.held import params_of, steps_taken
from thinwire.replica.machines import numbered
from thinwire.replica.parameters import Part
from thinwire.replica.shared_link import near_of
from thinwire.replica.site import Site, is_sharded, local
from thinwire.runtime.group import Group
from thinwire.script.follower import World
from thinwire.script.loads import LOADED, STEPS
from thinwire.script.rounds import ScriptRounds
from thinwire.script.shared import takeover
from thinwire.script.shared.state import StateInOptimizer, trainable_as_saved
from thinwire.script.wrapped import WrappedModel
from thinwire.trainers.sites import ARGUMENT, description, process_group_of, with_sites
from thinwire.trainers.start import share_start
from thinwire.trainers.stepping import wrappers_around
from thinwire.trainers.wrapper import ReplacedWrappers
from thinwire.transport.board import Board

WITHOUT_ROUNDS = (
    "the optimizer has loaded a state without rounds, as DDP and torch.distributed.checkpoint save "
    "it: they start at round 0. If rounds ran before, what they had not sent yet is lost"
)
OF_JOINED = (
    "the optimizer has loaded a checkpoint that was saved under --join, where the run's folder "
    "holds the state of the rounds. Its weights and moments are used. The rounds start anew, and "
    "what that run had not sent yet is lost"
)
LOADING = 20.0
"""Seconds that a rank which has loaded a checkpoint waits for its site's other ranks to load it."""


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


class ReplacedModel(WrappedModel):
    """A module whose wrapper is thinwire's.

    Attributes:
        options: the arguments of `LocalSGD`.
        hooks: the communication hooks that the script has registered.
        start: the bytes that the ranks have exchanged to start from the same weights.
        site_loads: set in a site if no rank had loaded a checkpoint at the DDP line.
    """

    def __init__(self, wrapper: Any, options: dict[str, Any]) -> None:
        super().__init__(wrapper)
        self.options, self.start = options, Stats()
        self.hooks: list[Any] = []
        self.site_loads: SiteLoads | None = None
        if not wrapper.broadcast_buffers:
            # The statistics of a norm belong to the weights, whatever DDP would do with them.
            plain = (m for m in self.module.modules() if not hasattr(m, "running_mean"))
            self.ignored |= {id(b) for m in plain for b in m.buffers(recurse=False)}

    @property
    def has_others(self) -> bool:
        """Whether other workers train this module, too."""
        return isinstance(self.options["group"], Group) or self.peers.group.size() > 1

    @property
    def site(self) -> Site:
        """The ranks that are one worker with this one."""
        return self.options.get("site") or Site()


class SharedWorld(World):
    """Rounds in place of the all-reduce of each DDP wrapper."""

    def __init__(self) -> None:
        super().__init__()
        # Modules whose optimizer has loaded a checkpoint on other ranks, and not on this one.
        self._behind: list[WrappedModel] = []
        # The optimizers that have had rounds in this process, perhaps under an earlier wrapper.
        self._followed: WeakSet[Optimizer] = WeakSet()
        self.before_forward = never_compiled(self._before_forward)

    def add(self, wrapper: Any, options: dict[str, Any], sends_start: bool) -> ReplacedModel:
        """Follows a new wrapper; all ranks then hold rank 0's weights, if `sends_start`."""
        takeover.found_something()
        size, follower = options.pop(ARGUMENT, None), self.follower
        wrapped = ReplacedModel(wrapper, options)
        show_log()
        if not wrapped.has_others:
            LOG.info("the process group has one rank, so the model trains without rounds")
            return wrapped
        params, name, everyone = wrapped.params(), "", None
        for old in list(follower.wrapped):
            if (is_rewrapped := old.params() <= params) or old.wrapper() is None:
                self._drop(old, finish=is_rewrapped)
        if not isinstance(group := wrapped.options["group"], Group):
            named = [*wrapped.module.named_parameters(), *wrapped.module.named_buffers()]
            shared = [(name, t) for name, t in named if id(t) not in wrapped.ignored]
            own = [held for each, held in LOADED.items() if params & {*map(id, params_of(each))}]
            loaded = max(([held.get("round", 0), held.get("local", 0)] for held in own), default=[])
            if size is None and any(is_sharded(t) for _, t in named):
                size = 1  # Its mesh says which ranks hold one replica.
            name, described = share_start(
                shared if sends_start else [],
                group,
                wrapped.start,
                loaded,
                description(size),
                lambda: self._behind.append(wrapped),
            )
            wrapped.options = with_sites(options, size, described)
            if wrapped.site.formed and not (loaded or self._behind):
                wrapped.site_loads = SiteLoads(wrapped.site, name)
            if (everyone := process_group_of(group)) is not None:
                machines = numbered([machine for machine, _ in described])
                wrapped.start.leave_out(near_of(machines, everyone.rank()))
        follower.add_wrapped(wrapped, name, everyone if everyone is wrapped.peers.group else None)
        follower.evaluation.watch_early(wrapped.module)
        return wrapped

    def _drop(self, wrapped: WrappedModel, finish: bool) -> None:
        self.follower.wrapped.remove(wrapped)
        for rounds in [each for each in wrapped.rounds if each in self.follower.rounds]:
            self.follower.release(rounds, finish)

    def _before_forward(self, wrapped: ReplacedModel, inputs: Any) -> None:
        follower = self.follower
        if wrapped not in follower.wrapped:
            return
        trains = follower.evaluation.trains(wrapped.module)
        asks = None if wrapped.rounds else wrapped.site_loads
        if trains and (asks is None or asks.all_have(bool(LOADED))):
            # Now, and not at the first step: the forward pass needs this rank's own weights.
            for optimizer in list(LOADED):
                follower.meet(optimizer)
            while self._behind:
                # The others begin their rounds now, and a collective of the script may come next.
                for optimizer in follower.optimizers_of(self._behind.pop(0)):
                    follower.meet(optimizer)
        follower.evaluation.called(wrapped.module, inputs)
        for rounds in wrapped.rounds if trains else ():
            rounds.look_for_skips()
            cast(StateInOptimizer, rounds.state_keeper).forward_begins()
        follower.forward_begins(wrapped)

    def models_of(self, optimizer: Optimizer) -> list[nn.Module]:
        """Returns the wrapped modules that an optimizer trains."""
        own = cast(list[ReplacedModel], self.follower.wrapped_of(optimizer))
        if len({(id(each.peers.group), each.site.size) for each in own}) > 1:
            raise ConfigError(
                f"one {type(optimizer).__name__} steps modules that are wrapped over different "
                f"process groups, or with different {ARGUMENT}: give each an optimizer of its own"
            )
        return [each.module for each in own]

    def attach(self, optimizer: Optimizer, models: list[nn.Module]) -> None:
        """Makes rounds with the settings of the first wrapper, in place of all its wrappers."""
        follower, saved = self.follower, LOADED.get(optimizer)
        own = cast(list[ReplacedModel], follower.wrapped_of(optimizer))
        first, number = own[0], len(own[0].numbered)
        wrappers: list[Any] = [each.wrapper() for each in own]
        Join.notify_join_context(wrappers[0])  # A rank without inputs then raises its error.
        has_buffers = not any(rounds in follower.rounds for each in own for rounds in each.rounds)
        part = Part(models, set[int]().union(*(w.ignored for w in own)), optimizer, has_buffers)
        # All ranks start from rank 0's weights. But rank 0 may have loaded no checkpoint.
        params = [local(p) for p in params_of(optimizer)] if saved and STEPS not in saved else []
        kept = [p.detach().to(host.CPU, copy=True) for p in params]
        with trainable_as_saved(optimizer, part, saved):
            rounds = follower.start_rounds(part, first.peers, StateInOptimizer, **first.options)
        worker = rounds.worker
        for p, before in zip(params, kept, strict=True):
            together = worker.members.fixed and worker.settings.in_step
            if together and not piecewise.equal(before.to(p.device), p):
                with unseen_by_autograd([p]):  # A second-order optimizer still needs its graph.
                    p.detach().copy_(before)
        # A wrapper such as Lookahead may have made state of its own in this very step.
        has_state = steps_taken(optimizer) > bool(wrappers_around(optimizer))
        unmarked = rounds.resumer.loaded is None and worker.members.fixed and saved is None
        if unmarked and has_state and optimizer not in self._followed and worker.members.is_first:
            log_warning("partial-resume", WITHOUT_ROUNDS)
        self._followed.add(optimizer)
        replaced = ReplacedWrappers(rounds)
        for each, wrapper in zip(own, wrappers, strict=True):
            replaced.add(wrapper)
            rounds.compare_with(each.hooks)
            rounds.stats.add_start(each.start)
            each.start = Stats()
        if (in_step := first.peers.in_step) is not None:
            rounds.runner.on_begin.append(in_step.round_begins)
            if worker.site.rank == 0:
                rounds.runner.on_wait.append(functools.partial(in_step.post, number))
        rounds.watch_wrapper(first.wrapper, f"{first.peers.name}/{number}", worker.site.formed)

    def before_step(self, rounds: ScriptRounds) -> bool:
        """Resumes from a loaded state, and ends the rounds of wrappers that were dropped."""
        if (saved := LOADED.pop(rounds.inner, None)) is not None and STEPS not in saved:
            self.follower.evaluation.put_back()
            cast(StateInOptimizer, rounds.state_keeper).resume(saved)
        elif saved is not None and rounds.worker.members.is_first:
            log_warning("partial-resume", OF_JOINED)
        own = [each for each in self.follower.wrapped if rounds in each.rounds]
        if own and all(each.wrapper() is None for each in own):
            log_warning(
                "no-rounds", "the script has dropped its wrapper, so each rank trains on alone"
            )
            for each in own:
                self._drop(each, finish=False)
        return False
