"""`Group`: how a worker reaches the others. Rounds are the same in every kind of group.

A new kind must implement `connect`, `join` and `run`. The other methods have defaults that are
safe for workers that come and go. The kinds are in local_steps/process_group/, elastic/,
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
"""The key of a `state_dict` that holds what `Group.save` returned."""
Options = Mapping[str, Any]
"""The fields of `Settings`, as `resolve` returns them."""


class Share(NamedTuple):
    """How a worker without a process group differs from the others, so that its data can.

    Args:
        name: the worker's.
        rank: its number among N workers, if that is the same in all rounds.
        N: the most workers that the group can have, if it has a rank.
    """

    name: str
    rank: int | None = None
    N: int = 0


class Group(ABC):
    """The workers that train one model together, as one of them sees them.

    Attributes:
        name: this worker's, as the log calls it; empty where its rank says all.
        global_ranks: the workers' ranks in `torch.distributed`, if they have any.
        needs_others: whether a worker can run no round once the others have ended.
        takes_mean: whether a round applies the mean of all workers' updates, as `isoloco` needs.
        auto_by_default: whether a script for DDP gets H="auto" in this group, and not H=8.
        system: the clock and the threads of the worker's rounds.
        route_kind: how updates travel.
        can_cap_link: whether it keeps to `thinwire run --max-bandwidth`.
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

    # What each kind implements.

    @abstractmethod
    def connect(self, given: Given, site: SiteGroup, settings: Settings) -> Membership:
        """Returns this rank's place and transports, and keeps its errors as their `problem`."""

    @abstractmethod
    def join(self, worker: Worker) -> None:
        """Compares the worker's settings with the others'; it then holds the group's model."""

    @abstractmethod
    def run(self, round: Round) -> CommCoroutine[None]:
        """Runs `round.attempt` until one counts, or gives the worker the state of the others."""

    # What a kind may change.

    def settings_for(self, options: Options) -> Settings:
        """Returns the settings of a worker whose program has given these arguments."""
        return Settings.of(options)

    def check(self, worker: Worker) -> None:  # noqa: B027
        """Raises a ConfigError, with the way out, if this kind cannot train as the worker would."""

    def share(self) -> Share | None:
        """Returns what sets this worker's data apart; None if a trainer divides it by itself."""
        return Share(self.name)

    def rounds_ahead(self, worker: Worker) -> int:
        """Returns how many more rounds the run has had than `worker.round` counts."""
        return 0

    def is_alone(self) -> bool:
        """Returns whether the next round needs no link, and so gains nothing from an overlap."""
        return False

    def waited_for(self, worker: Worker) -> str:
        """Returns whom this worker has waited for longest since the last call, for the log."""
        return "the other workers"

    def use_pacer(self, pacer: Pacer) -> None:  # noqa: B027
        """Takes the worker's pacer, if one worker chooses the stages of H="auto" for all."""

    def probe(self, worker: Worker, note: list[int]) -> tuple[Wait | None, list[int]]:
        """Returns the seconds for which a round will wait, or None; and the ranks' largest times.

        All ranks call this before their first round, each with the `Pacer.first_note` of its own.
        """
        return None, note

    def agree_on_stages(self, worker: Worker, own: Stages, may_choose: bool) -> Stages:
        """Returns the stages with which all workers begin.

        Args:
            worker: is about to begin round 0.
            own: the stages that it would choose.
            may_choose: False if another worker knows better, should that one come.
        """
        return own

    def before_step(self, worker: Worker) -> None:  # noqa: B027
        """Is called before each local step, and before `sync()`."""

    def model_changed(self, worker: Worker, change: Change, fresh: bool) -> None:
        """Takes over what a program has changed in the model between two rounds, or refuses it.

        Args:
            worker: is about to take a local step.
            change: what has changed.
            fresh: whether it has taken no step yet.

        Raises:
            ConfigError: the other workers cannot follow.
        """
        raise ConfigError(
            f"round {worker.round}: {change.described(worker.spans.names)} since LocalSGD was "
            f"made, which the other workers of {self!r} cannot follow. Load, freeze or add weights "
            "before LocalSGD is made, in a new run"
        )

    def keep_written(self, worker: Worker, written: bool) -> bool:
        """Ends training with weights that the program has put into the model, if it has.

        Args:
            worker: has no round on its way.
            written: whether its program has done so since the last step.

        Returns:
            Whether the model now holds such weights. If not, a last round sends the local steps.
        """
        if written:
            worker.all_sent()
            # The anchor stays the group's: a further step finds the model changed.
            worker.tracked.look_again()
        return written

    def leave(self, worker: Worker) -> None:  # noqa: B027
        """Tells the others that this worker takes part no more."""

    def save(self) -> dict[str, Any] | None:
        """Returns what `resume` needs of the group in a worker's `state_dict`, as plain data."""
        return None

    def resume(self, worker: Worker, state: RoundState, saved: dict[str, Any]) -> RoundState:
        """Returns the state from which a worker continues that has joined, and loads a saved one.

        Args:
            worker: holds the group's model.
            state: the state of its rounds then.
            saved: the whole `state_dict`.
        """
        return state

    # What all kinds share.

    def enter(
        self, given: Given, inner: torch.optim.Optimizer, options: Options, site: SiteGroup
    ) -> tuple[Group, Worker]:
        """Makes a worker and joins it; returns it with the group that runs its rounds.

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
            # Programs save a wrapper, or the module in it. The method of a scripted module refuses.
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
        """Keeps workers from being warned of identical updates, which have another cause."""
        self._sent_first = True

    def divides_evening(self, worker: Worker) -> bool:
        """Returns whether all ranks of a site even out their update before a round can change."""
        return worker.members.fixed

    def round_begins(self, round: Round) -> None:
        """Looks whether a first update comes from data: weight decay alone is the same for all."""
        members = round.worker.members
        if not (self._sent_first or members.is_simulated or members.size < 2 or members.site.rank):
            round.check_gradient()

    def round_is_over(self, worker: Worker) -> None:  # noqa: B027
        """Is called between two local steps, before a round is applied; on all ranks of a site."""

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
        """Notes that a round has n workers; warns once if these are too few for a bound."""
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
    """Returns a module, or parameters as a list that can be read again; and what is wrong."""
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
    """Warns of workers whose first updates are identical.

    Args:
        checksums: of these updates, by the rank or the name of the worker.
        log: where the warning goes.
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
