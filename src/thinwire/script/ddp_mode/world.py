"""Attaches rounds to the optimizers of a wrapped module, in the wrapper's process group.

A *round* is the exchange in which the machines combine their updates after some local steps.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast
from weakref import WeakSet

from torch import nn
from torch.distributed.algorithms.join import Join
from torch.optim import Optimizer

from thinwire.algorithm.stats import Stats
from thinwire.base import host, piecewise
from thinwire.base.log import LOG, show_log
from thinwire.base.private_apis.torch import (
    default_store,
    is_sharded,
    never_compiled,
    unseen_by_autograd,
)
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.local_steps.resolve import RANKS
from thinwire.local_steps.runtime.group import Group
from thinwire.local_steps.worker.held import params_of, steps_taken
from thinwire.local_steps.worker.machines import numbered
from thinwire.local_steps.worker.parameters import Part
from thinwire.local_steps.worker.shared_link import near_of
from thinwire.local_steps.worker.site import Site, local
from thinwire.script.checks.board import RankBoard
from thinwire.script.checks.settings import post_checks
from thinwire.script.ddp_mode import takeover
from thinwire.script.ddp_mode.state import StateInOptimizer, trainable_as_saved
from thinwire.script.follower import World
from thinwire.script.loads import LOADED_STATES, SCRIPT_STEPS_KEY
from thinwire.script.losses import LossSum
from thinwire.script.precision import LossWatch
from thinwire.script.rounds import ScriptRounds
from thinwire.script.wrapped import WrappedModel
from thinwire.trainers.sites import description, process_group_of, with_sites
from thinwire.trainers.start import share_start
from thinwire.trainers.stepping import wrappers_around
from thinwire.trainers.wrapper import ReplacedWrappers
from thinwire.transport.ranks.board import Board

PLAIN_CHECKPOINT_WARNING = (
    "the optimizer has loaded a state without rounds, as DDP and torch.distributed.checkpoint save "
    "it, so the rounds start at round 0. If rounds ran before, what they had not sent yet is lost"
)
JOIN_CHECKPOINT_WARNING = (
    "the optimizer has loaded a checkpoint that was saved under --join, where the run's folder "
    "holds the state of the rounds. Its weights and optimizer state are used. The rounds start "
    "anew, and what that run had not sent yet is lost"
)
SITE_LOAD_TIMEOUT = 20.0
"""Seconds that a rank which has loaded a checkpoint waits for its site's other ranks to load it."""


class SiteResumeVote:
    """Decides whether the ranks of a site can resume before their first forward pass.

    To resume, a rank waits for the other ranks of its site. But a rank that has loaded no
    checkpoint does not know that, and blocks in DDP's all-reduce instead. In that case all ranks
    resume at their first step. A rank without a checkpoint posts its vote and does not wait, since
    a script may run a forward pass on one rank alone.

    Args:
        site: a site that thinwire has formed.
        name: identifies the wrapper, and is the same on all ranks.
    """

    def __init__(self, site: Site, name: str) -> None:
        self._board = Board(default_store(), f"thinwire/loads/{name}/{site.ranks[0]}")
        self._own_key = str(site.rank)
        self._size = site.size
        self._gave_up = False

    def can_resume(self, has_checkpoint: bool) -> bool:
        """Posts whether this rank has a checkpoint, and returns whether to resume now."""
        self._post(has_checkpoint and not self._gave_up)
        if has_checkpoint and not self._gave_up:
            self._board.until(self._all_voted_yes, SITE_LOAD_TIMEOUT)
            # A rank without an entry has not begun a forward pass, and may still be loading.
            self._gave_up = not all(self._board.entries.values())
            self._post(not self._gave_up)
        return has_checkpoint and not self._gave_up

    def _all_voted_yes(self, votes: Any) -> bool | None:
        """Returns True if all ranks have a checkpoint, and otherwise None to keep waiting."""
        return True if sum(votes.values()) == self._size else None

    def _post(self, resumes: bool) -> None:
        if self._board.entries.get(self._own_key) != resumes:
            self._board.post(self._own_key, resumes)


class ReplacedModel(WrappedModel):
    """A module that is wrapped in thinwire's `DistributedDataParallel`.

    Attributes:
        options: the arguments of `LocalSGD`.
        hooks: the communication hooks that the script has registered.
        start: the bytes that the ranks have exchanged to start from the same weights.
        resume_vote: set in a site if no rank had loaded a checkpoint when the model was wrapped.
    """

    def __init__(self, wrapper: Any, options: dict[str, Any]) -> None:
        super().__init__(wrapper)
        self.options = options
        self.start = Stats()
        self.hooks: list[Any] = []
        self.resume_vote: SiteResumeVote | None = None
        if not wrapper.broadcast_buffers:
            # A norm layer's running statistics belong with the weights, whatever DDP would do.
            non_norms = (m for m in self.module.modules() if not hasattr(m, "running_mean"))
            self.ignored |= {id(b) for m in non_norms for b in m.buffers(recurse=False)}

    @property
    def has_others(self) -> bool:
        """Whether other workers train this module, too."""
        return isinstance(self.options["group"], Group) or self.peers.group.size() > 1

    @property
    def site(self) -> Site:
        """The ranks that form one worker together with this one."""
        return self.options.get("site") or Site()


class SharedWorld(World):
    """DDP mode, in which rounds replace the all-reduce of each DDP wrapper."""

    def __init__(self) -> None:
        super().__init__()
        # Modules whose optimizer has loaded a checkpoint on other ranks, but not on this one.
        self._missing_checkpoint: list[WrappedModel] = []
        # The optimizers that have had rounds in this process, perhaps under an earlier wrapper.
        self._had_rounds: WeakSet[Optimizer] = WeakSet()
        # Set only on the first rank, once that rank has rounds with other workers.
        self._loss_watch: LossWatch | None = None
        self._losses = LossSum()
        self.before_forward = never_compiled(self._before_forward)

    def add(self, wrapper: Any, options: dict[str, Any], init_sync: bool) -> ReplacedModel:
        """Tracks a new wrapper. With `init_sync`, all ranks then hold rank 0's weights."""
        takeover.cancel_warnings()
        ranks_per_worker = options.pop(RANKS, None)
        follower = self.follower
        wrapped = ReplacedModel(wrapper, options)
        show_log()
        if not wrapped.has_others:
            LOG.info("the process group has one rank, so the model trains without rounds")
            return wrapped
        params = wrapped.params()
        for old in list(follower.wrapped):
            is_rewrapped = old.params() <= params
            if is_rewrapped or old.wrapper() is None:
                self._drop(old, finish=is_rewrapped)
        name = ""
        process_group = None
        group = wrapped.options["group"]
        if not isinstance(group, Group):
            named_tensors = [*wrapped.module.named_parameters(), *wrapped.module.named_buffers()]
            shared = [(name, t) for name, t in named_tensors if id(t) not in wrapped.ignored]
            states = [
                state
                for optimizer, state in LOADED_STATES.items()
                if params & set(map(id, params_of(optimizer)))
            ]
            positions = ([state.get("round", 0), state.get("local", 0)] for state in states)
            loaded_position = max(positions, default=[])
            if ranks_per_worker is None and any(is_sharded(t) for _, t in named_tensors):
                ranks_per_worker = 1  # The device mesh already says which ranks hold one replica.
            name, descriptions = share_start(
                shared if init_sync else [],
                group,
                wrapped.start,
                loaded_position,
                description(ranks_per_worker),
                lambda: self._missing_checkpoint.append(wrapped),
            )
            wrapped.options = with_sites(options, ranks_per_worker, descriptions)
            if wrapped.site.formed and not (loaded_position or self._missing_checkpoint):
                wrapped.resume_vote = SiteResumeVote(wrapped.site, name)
            process_group = process_group_of(group)
            if process_group is not None:
                machines = numbered([machine for machine, _ in descriptions])
                wrapped.start.leave_out(near_of(machines, process_group.rank()))
        guarded_group = process_group if process_group is wrapped.peers.group else None
        follower.add_wrapped(wrapped, name, guarded_group)
        follower.evaluation.watch_early(wrapped.module)
        return wrapped

    def _drop(self, wrapped: WrappedModel, finish: bool) -> None:
        self.follower.wrapped.remove(wrapped)
        for rounds in [old for old in wrapped.rounds if old in self.follower.rounds]:
            self.follower.release(rounds, finish)

    def _before_forward(self, wrapped: ReplacedModel, inputs: Any) -> None:
        follower = self.follower
        if wrapped not in follower.wrapped:
            return
        is_training = follower.evaluation.trains(wrapped.module)
        vote = None if wrapped.rounds else wrapped.resume_vote
        if is_training and (vote is None or vote.can_resume(bool(LOADED_STATES))):
            # Resume now rather than at the first step: the pass needs this rank's own weights.
            for optimizer in list(LOADED_STATES):
                follower.follow(optimizer)
            while self._missing_checkpoint:
                # Other ranks begin their rounds now, and a collective of the script may come next.
                for optimizer in follower.find_optimizers(self._missing_checkpoint.pop(0)):
                    follower.follow(optimizer)
        follower.evaluation.called(wrapped.module, inputs)
        if is_training:
            for rounds in wrapped.rounds:
                rounds.check_for_skipped_steps()
                cast(StateInOptimizer, rounds.state_keeper).forward_begins()
        follower.forward_begins(wrapped)

    def trained_models(self, optimizer: Optimizer) -> list[nn.Module]:
        """Returns the wrapped modules that an optimizer trains."""
        trained = cast(list[ReplacedModel], self.follower.wrapped_models(optimizer))
        if len({(id(wrapped.peers.group), wrapped.site.size) for wrapped in trained}) > 1:
            raise ConfigError(
                f"one {type(optimizer).__name__} steps modules that are wrapped over different "
                f"process groups, or with different {RANKS}: give each an optimizer of its own"
            )
        return [wrapped.module for wrapped in trained]

    def attach(self, optimizer: Optimizer, models: list[nn.Module]) -> None:
        """Creates rounds for all of an optimizer's wrappers, with the settings of the first."""
        follower = self.follower
        saved = LOADED_STATES.get(optimizer)
        trained = cast(list[ReplacedModel], follower.wrapped_models(optimizer))
        first = trained[0]
        optimizer_index = len(first.rounds_history)
        wrappers: list[Any] = [wrapped.wrapper() for wrapped in trained]
        Join.notify_join_context(wrappers[0])  # A rank without inputs then raises its error.
        # Only one optimizer's rounds synchronize a module's buffers.
        has_buffers = not any(r in follower.rounds for wrapped in trained for r in wrapped.rounds)
        ignored = set[int]().union(*(wrapped.ignored for wrapped in trained))
        part = Part(models, ignored, optimizer, has_buffers)
        # Starting the rounds gives rank 0's weights to all ranks. But rank 0 may have loaded no
        # checkpoint, so a rank that has loaded one backs up its weights and restores them.
        params = (
            [local(p) for p in params_of(optimizer)]
            if saved and SCRIPT_STEPS_KEY not in saved
            else []
        )
        backups = [p.detach().to(host.CPU, copy=True) for p in params]
        checks = []
        if first.peers.guard is not None:
            follower.saves.compare_on(board := RankBoard(first.peers))
            resumes = saved is not None or steps_taken(optimizer) > 0
            checks = post_checks(board, optimizer_index, optimizer, models, resumes)
        with trainable_as_saved(optimizer, part, saved):
            rounds = follower.start_rounds(part, first.peers, StateInOptimizer, **first.options)
        for check in checks:
            check.compare()  # All ranks have posted, since they have started their rounds together.
        worker = rounds.worker
        shares_one_model = worker.members.fixed and worker.settings.in_step
        for p, backup in zip(params, backups, strict=True):
            if shares_one_model and not piecewise.equal(backup.to(p.device), p):
                with unseen_by_autograd([p]):  # A second-order optimizer still needs its graph.
                    p.detach().copy_(backup)
        earlier_steps = steps_taken(optimizer)
        if wrappers_around(optimizer):
            earlier_steps -= 1  # A wrapper such as Lookahead may have created state in this step.
        lacks_rounds_state = rounds.resumer.loaded is None and saved is None
        has_plain_checkpoint = (
            lacks_rounds_state and earlier_steps > 0 and optimizer not in self._had_rounds
        )
        if has_plain_checkpoint and worker.members.fixed and worker.members.is_first:
            log_warning("partial-resume", PLAIN_CHECKPOINT_WARNING)
        self._had_rounds.add(optimizer)
        replaced = ReplacedWrappers(rounds)
        for wrapped, wrapper in zip(trained, wrappers, strict=True):
            replaced.add(wrapper)
            rounds.compare_with(wrapped.hooks)
            rounds.stats.add_start(wrapped.start)
            wrapped.start = Stats()
        guard = first.peers.guard
        if guard is not None:
            rounds.runner.on_begin.append(guard.round_begins)
            if worker.site.rank == 0:
                rounds.runner.on_wait.append(functools.partial(guard.post, optimizer_index))
        if self._loss_watch is not None:
            self._loss_watch.training_begins()
        elif worker.members.is_first and worker.has_others:
            self._loss_watch = LossWatch()
        name = f"{first.peers.name}/{optimizer_index}"
        rounds.watch_wrapper(first.wrapper, name, worker.site.formed)

    def backward_begins(self, losses: Any) -> None:
        """Records the loss."""
        if self._loss_watch is not None and not self._loss_watch.is_over:
            self._loss_watch.look_at(losses)
            self._losses.add(losses)

    def scaler_steps(self, scaler: Any) -> None:
        """Removes the scale of a `GradScaler` from this step's loss."""
        self._losses.unscale(scaler.scale)

    @contextmanager
    def ending(self) -> Iterator[None]:
        """Compares the ranks' saves after their rounds have ended, while the store exists."""
        self.follower.saves.post()
        yield
        self.follower.saves.compare()

    def before_step(self, rounds: ScriptRounds) -> bool:
        """Resumes from a loaded state, and ends the rounds of wrappers that were dropped."""
        if self._loss_watch is not None:
            self._loss_watch.step_ends(*self._losses.step_ends())
        saved = LOADED_STATES.pop(rounds.inner, None)
        if saved is not None and SCRIPT_STEPS_KEY not in saved:
            self.follower.evaluation.put_back()
            cast(StateInOptimizer, rounds.state_keeper).resume(saved)
        elif saved is not None and rounds.worker.members.is_first:
            log_warning("partial-resume", JOIN_CHECKPOINT_WARNING)
        trained = [wrapped for wrapped in self.follower.wrapped if rounds in wrapped.rounds]
        if trained and all(wrapped.wrapper() is None for wrapped in trained):
            log_warning(
                "no-rounds", "the script has dropped its wrapper, so each rank trains on alone"
            )
            for wrapped in trained:
                self._drop(wrapped, finish=False)
        return False
