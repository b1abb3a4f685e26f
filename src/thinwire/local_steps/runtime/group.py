"""`Group`: how a worker reaches the others. Rounds are the same in every kind of group.

A subclass must implement `connect`, `join` and `run`. The other methods have defaults that are
safe for workers that come and go. The subclasses are in local_steps/process_group/, elastic/,
local_steps/store_rounds/ and hub/.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple
from weakref import finalize, ref

import torch
from torch import nn

from thinwire.algorithm.exchange.bound import FEWEST
from thinwire.algorithm.one_round import RoundState
from thinwire.algorithm.routes import RouteKind
from thinwire.algorithm.stats import Stats
from thinwire.algorithm.waits import Wait
from thinwire.base import flat, piecewise
from thinwire.base.command import bandwidth_limit, command_options
from thinwire.base.log import show_log
from thinwire.base.schedules import Stages
from thinwire.base.system import REAL, System
from thinwire.base.traffic import LinkMeter
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.local_steps.runtime.consistency import checksum_of
from thinwire.local_steps.runtime.handshake import refuse
from thinwire.local_steps.runtime.pacer import Pacer
from thinwire.local_steps.runtime.round import Round
from thinwire.local_steps.worker.connect import SiteGroup
from thinwire.local_steps.worker.membership import Membership
from thinwire.local_steps.worker.parameters import (
    Given,
    gathers_weights,
    tensors_of,
    unwrapped_module,
)
from thinwire.local_steps.worker.settings import Settings
from thinwire.local_steps.worker.unsent import SaveHook
from thinwire.local_steps.worker.worker import Worker
from thinwire.local_steps.worker.writes import Change
from thinwire.transport.ranks import CommCoroutine

LOG = logging.getLogger("thinwire")
GROUP = "elastic"
"""The key of a `state_dict` that holds the result of `Group.save`."""
Options = Mapping[str, Any]
"""The fields of `Settings`, as `resolve` returns them."""


class Share(NamedTuple):
    """Identifies a worker without a process group, so that it can get its own share of the data.

    Args:
        name: the worker's name.
        rank: the worker's index among N workers, if that is the same in all rounds.
        N: the maximum number of workers in the group, if the worker has a rank.
    """

    name: str
    rank: int | None = None
    N: int = 0


class Group(ABC):
    """The workers that train one model together, as seen by one of them.

    Attributes:
        name: this worker's name in the log; empty if its rank identifies it.
        global_ranks: the workers' ranks in `torch.distributed`, if they have any.
        needs_others: whether a worker is unable to run a round once the others have exited.
        takes_mean: whether a round applies the mean of all workers' updates, as `isoloco` needs.
        auto_by_default: whether a DDP script gets H="auto" in this group, rather than H=8.
        system: the clock and the threads of the worker's rounds.
        route_kind: how updates travel.
        can_cap_link: whether the group honors `thinwire run --max-bandwidth`.
        link_meter: counts all bytes on this machine's link, if rounds are only a part of them.
    """

    name = ""
    system: System = REAL
    route_kind: RouteKind = "peers"
    link_meter: LinkMeter | None = None
    global_ranks: Sequence[int] = ()
    needs_others = auto_by_default = False
    takes_mean = True
    can_cap_link = False
    _entered: ref[Worker] | None = None
    _sent_first = _warned_of_bound = False

    # Methods that each subclass implements.

    @abstractmethod
    def connect(self, given: Given, site: SiteGroup, settings: Settings) -> Membership:
        """Returns this rank's membership and transports, with any error stored as its `problem`."""

    @abstractmethod
    def join(self, worker: Worker) -> None:
        """Checks that all workers have equal settings, and gives `worker` the group's model."""

    @abstractmethod
    def run(self, round: Round) -> CommCoroutine[None]:
        """Runs `round.attempt` until one succeeds, or gives the worker the others' state."""

    # Methods that a subclass may override.

    def settings_for(self, options: Options) -> Settings:
        """Returns the settings of a worker whose script has passed these arguments."""
        return Settings.of(options)

    def check(self, worker: Worker) -> None:  # noqa: B027
        """Raises a ConfigError that names the fix, if this group does not support the worker."""

    def share(self) -> Share | None:
        """Returns the identity that selects this worker's data; None if a trainer splits it."""
        return Share(self.name)

    def rounds_ahead(self, worker: Worker) -> int:
        """Returns how many more rounds the run has had than `worker.round` counts."""
        return 0

    def is_alone(self) -> bool:
        """Returns whether the next round needs no link, and so gains nothing from an overlap."""
        return False

    def waited_for(self, worker: Worker) -> str:
        """Names, for the log, the party that this worker waited for longest since the last call."""
        return "the other workers"

    def use_pacer(self, pacer: Pacer) -> None:  # noqa: B027
        """Receives the worker's pacer, for groups in which one worker chooses H="auto" for all."""

    def probe(self, worker: Worker, note: list[int]) -> tuple[Wait | None, list[int]]:
        """Returns a round's expected wait in seconds, or None; and the ranks' maximum times.

        All ranks call this before their first round, each with its own `Pacer.first_note`.
        """
        return None, note

    def agree_on_stages(self, worker: Worker, own: Stages, may_choose: bool) -> Stages:
        """Returns the stages with which all workers begin.

        Args:
            worker: the worker, which is about to begin round 0.
            own: the stages that this worker would choose.
            may_choose: False if another worker, should it arrive, is better placed to choose.
        """
        return own

    def before_step(self, worker: Worker) -> None:  # noqa: B027
        """A hook that runs before each local step, and before `sync()`."""

    def model_changed(self, worker: Worker, change: Change, fresh: bool) -> None:
        """Adopts or rejects a script's change to the model between two rounds.

        Args:
            worker: the worker, which is about to take a local step.
            change: the change to the model.
            fresh: whether the worker has taken no step yet.

        Raises:
            ConfigError: the other workers cannot adopt the change.
        """
        raise ConfigError(
            f"round {worker.round}: {change.described(worker.spans.names)} since LocalSGD was "
            f"made, which the other workers of {self!r} cannot follow. Load, freeze or add weights "
            "before LocalSGD is made, in a new run"
        )

    def keep_written(self, worker: Worker, written: bool) -> bool:
        """Ends training with the weights that the script has put into the model, if there are any.

        Args:
            worker: the worker, which has no round in flight.
            written: whether the script has written weights since the last step.

        Returns:
            Whether the model now holds such weights. If not, a last round sends the local steps.
        """
        if written:
            worker.all_sent()
            # The anchor stays the group's: a further step finds the model changed.
            worker.tracked.look_again()
        return written

    def leave(self, worker: Worker) -> None:  # noqa: B027
        """Tells the other workers that this worker is leaving the run."""

    def save(self) -> dict[str, Any] | None:
        """Returns the group's entry for a worker's `state_dict`, as plain data for `resume`."""
        return None

    def resume(self, worker: Worker, state: RoundState, saved: dict[str, Any]) -> RoundState:
        """Returns the round state to continue from when a joined worker loads a checkpoint.

        Args:
            worker: the worker, which holds the group's model.
            state: the round state in the checkpoint.
            saved: the whole `state_dict`.
        """
        return state

    # Methods that all groups share.

    def enter(
        self, given: Given, inner: torch.optim.Optimizer, options: Options, site: SiteGroup
    ) -> tuple[Group, Worker]:
        """Creates a worker and joins it; returns the group that runs its rounds, and the worker.

        Raises:
            ConfigError: settings disagree with each other or with another rank's; on every rank.
        """
        given, problem = listed(given)
        self._check_free(given)
        settings = self.settings_for(options)
        members = self.connect(given, site, settings)
        members.problem = problem or members.problem
        with members.keeping_problem():
            members.check()
            worker = Worker(given, inner, settings, members)
            worker.stats.link_meter = self.link_meter
            self.check(worker)
            _check_stages(settings, members, self.auto_by_default)
            if bandwidth_limit() is not None and not self.can_cap_link:
                raise ConfigError(
                    f"`thinwire run --max-bandwidth` cannot cap the traffic of {self!r}, which the "
                    "script has made. Leave out the option, or the script's group="
                )
        self._join_or_refuse(members, None if members.problem else worker)
        if isinstance(given, nn.Module) and not members.is_simulated:
            # Scripts save a wrapper or the module in it. A scripted module's own method raises.
            nn.Module.register_state_dict_pre_hook(unwrapped_module(given), SaveHook(worker.unsent))  # type: ignore[no-untyped-call]
        finalize(worker, worker.unsent.ended)
        self._entered = ref(worker)
        return self, worker

    def _join_or_refuse(self, members: Membership, worker: Worker | None) -> None:
        real = not members.is_simulated and (members.site.size == 1 or members.inside is not None)
        if members.has_peers and real:
            show_log()
        if worker is None:
            if real:
                members.run_coroutine(refuse(members), Stats())
            members.check()
            return
        with worker.moving():
            self.join(worker)
        if members.has_peers and real and members.is_first:
            self._announce(worker)

    def _announce(self, worker: Worker) -> None:
        members = worker.members
        workers = f"{'' if members.fixed else 'up to '}{members.size} workers"
        if command_options().get("join"):
            workers = (
                f"{members.size} machines" if worker.present == members.size else "the machines"
            )
        worker.announce(workers if members.size else "a hub's workers")

    def _check_free(self, given: Given) -> None:
        """Raises a ConfigError if another optimizer trains other tensors in this group."""
        other = None if self._entered is None else self._entered()
        own = {id(p) for _, p in tensors_of(given)}
        if other is not None and not any(id(p) in own for _, p in other.named):
            raise ConfigError(
                f"{self!r} already serves another LocalSGD, and one group trains one set of "
                "tensors. Give each optimizer a group of its own, or call leave() on the other"
            )

    def release(self) -> None:
        """Lets another optimizer use this group."""
        self._entered, self._sent_first = None, False

    def skip_first_checksum(self) -> None:
        """Suppresses the warning about identical updates, when they have another cause."""
        self._sent_first = True

    def divides_evening(self, worker: Worker) -> bool:
        """Returns whether all ranks of a site orthogonalize an update before a round can change."""
        return worker.members.fixed

    def round_begins(self, round: Round) -> None:
        """Checks that a first update has a gradient: weight decay alone is equal on all workers."""
        members = round.worker.members
        if not (self._sent_first or members.is_simulated or members.size < 2 or members.site.rank):
            round.check_gradient()

    def round_is_over(self, worker: Worker) -> None:  # noqa: B027
        """A hook that all ranks of a site run between local steps, before a round is applied."""

    def first_checksum(self, round: Round) -> int | None:
        """Returns a checksum of the first update that this worker sends; None for later ones."""
        if self._sent_first or not (round.local_steps and round.has_gradient):
            return None
        anchors = flat.pieces(round.worker.anchor[round.part.entries], round.read)
        if all(map(piecewise.equal, anchors, round.read)):
            return None
        self._sent_first = True
        # All workers began from the same anchor, so the parameters tell as much as the update.
        return checksum_of(round.read, round.worker.device)

    def note_workers(self, worker: Worker, n: int) -> None:
        """Records that a round has n workers; warns once if they are too few for a bound."""
        worker.count_workers(n)
        bounded = getattr(worker.settings.exchange, "bound", None) is not None
        if bounded and 1 < n < FEWEST and not self._warned_of_bound and worker.members.is_first:
            self._warned_of_bound = True
            log_warning(
                "too-few-workers",
                "round %d has %d workers, too few to tell whose update is too long: the bound does "
                "nothing in rounds of fewer than %d", worker.round, n, FEWEST,
            )  # fmt: skip


def _check_stages(settings: Settings, members: Membership, can: bool) -> None:
    """Raises a ConfigError unless the ranks of this group can measure and choose H together."""
    if settings.stages is not None and not (members.fixed or can):
        raise ConfigError(
            f"H={settings.H!r} needs a process group, whose workers all take part in every round. "
            "Give a number for H, or H=tw.Timed(seconds=...), and late='auto' to overlap rounds"
        )
    if settings.auto_stages is not None and members.is_simulated:
        raise ConfigError(
            "H='auto' measures a link, and a simulation has none: give a number for H, or the "
            "schedule that a real run has logged"
        )


def listed(given: Given) -> tuple[Given, ConfigError | None]:
    """Returns a module as is, or parameters as a reusable list; and an error for bad input."""
    for module in gathers_weights(given):
        # An evaluation may have left whole parameters gathered; the rounds need the shards.
        module.reshard()
    if isinstance(given, nn.Module):
        return given, None
    try:
        return tensors_of(given), None
    except ConfigError as error:
        return [], error


def warn_of_twins(checksums: Mapping[Any, Any], log: logging.Logger = LOG) -> None:
    """Warns about workers whose first updates are identical.

    Args:
        checksums: the checksum of each first update, by the worker's rank or name.
        log: the logger for the warning.
    """
    alike = defaultdict(list)
    for worker, checksum in checksums.items():
        alike[checksum].append(worker)
    for twins in alike.values():
        if len(twins) > 1:
            log_warning(
                "same-batches",
                "the first updates of workers %s are identical: they train on the same batches, so "
                "all but one add nothing. Give each worker its own part of the data, or shuffle "
                "with its own seed", twins, log=log,
            )  # fmt: skip
