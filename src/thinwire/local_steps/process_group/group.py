"""`ProcessGroup`: the ranks of a process group, of a `LockStep`, or one worker alone."""

from __future__ import annotations

import os
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial

import torch.distributed as dist
from isal.isal_zlib import crc32

from thinwire.algorithm.exchange import AllReduce
from thinwire.algorithm.exchange.consensus import digests
from thinwire.algorithm.waits import Wait
from thinwire.base.command import bandwidth_limit
from thinwire.base.heap import gradient_senders
from thinwire.base.private_apis.torch import default_store
from thinwire.base.warning import warn
from thinwire.base.watch import Deadline, Watch
from thinwire.errors import ALL, ConfigError, TransportError
from thinwire.local_steps.process_group.link_probe import probe_links
from thinwire.local_steps.runtime.consistency import compare_at_times, compare_copies
from thinwire.local_steps.runtime.finish import take_written
from thinwire.local_steps.runtime.group import Group, warn_of_twins
from thinwire.local_steps.runtime.handshake import join
from thinwire.local_steps.runtime.pacer import route_of
from thinwire.local_steps.runtime.round import Round
from thinwire.local_steps.worker.connect import (
    Ranks,
    SiteGroup,
    find_site,
    ranks_across,
    ranks_within,
    transport_of,
    with_key,
)
from thinwire.local_steps.worker.machines import post_machine, posted_machines
from thinwire.local_steps.worker.membership import ON_SEAT, Membership, Seat
from thinwire.local_steps.worker.parameters import Given
from thinwire.local_steps.worker.settings import Settings
from thinwire.local_steps.worker.shared_link import add_up
from thinwire.local_steps.worker.site import Site
from thinwire.local_steps.worker.worker import Worker
from thinwire.local_steps.worker.writes import Change
from thinwire.transport.ranks import Alone, CommCoroutine, Paced, Private, Transport
from thinwire.transport.ranks.board import Impatient
from thinwire.transport.ranks.lines import LINES
from thinwire.transport.ranks.places import check_places, nothing_wrong
from thinwire.transport.ranks.private import NO_SUMS
from thinwire.transport.ranks.waits import Watchdog


def as_group(given: Ranks | Group) -> Group:
    """Returns the group for what a program has passed as `group=`.

    Raises:
        ConfigError: a group that has its own connections is wrapped in `Private` or `Paced`.
    """
    if isinstance(given, Group):
        return given
    inside: object = given
    while isinstance(inside, (Private, Paced)):
        inside = inside.group
    if isinstance(inside, Group):
        raise ConfigError(
            f"{type(given).__name__} wraps process groups, not {inside!r}: pass that as group= "
            "itself. To encrypt, give a Bucket or a Quorum key=, and a HubGroup authority="
        )
    return ProcessGroup(given)


class ProcessGroup(Group):
    """Workers that all take part in every round, and can ask each other between rounds.

    Args:
        ranks: as `LocalSGD` takes them.
    """

    can_cap_link = True

    def __init__(self, ranks: Ranks) -> None:
        self._ranks, self.needs_others = ranks, True
        self._site: SiteGroup = None
        self._waited: dict[int, float] = {}
        self._awaits_group = self._stepped = False
        self.watchdog = Watchdog(0, Deadline(), lambda: None)

    def connect(self, given: Given, site: SiteGroup, settings: Settings) -> Membership:
        ranks, watch = self._ranks, settings.watch
        deadline = watch.deadline if isinstance(watch, Watch) else Deadline()
        members, across, within, look = Membership(None), ranks_across(ranks), [0], nothing_wrong
        with members.keeping_problem():
            within = ranks_within(given, site)
        with nullcontext() if across is None else LINES.starting(dist.get_rank()):
            if across is not None:
                store = default_store()
                store = store if deadline.hard is None else Impatient(store, deadline.hard)
                post_machine(store, dist.get_rank())
                if not (isinstance(site, Site) and site.formed):
                    # Else all ranks have divided themselves by one rule.
                    look = check_places(store, across, within)
            members.transport = transport = transport_of(ranks, deadline.hard, look)
            if across is not None:
                members.machines = posted_machines(store, across)
        if isinstance(ranks, Seat):
            members.rank, members.N = ranks.rank, ranks.N
        elif transport is not None:
            members.rank, members.N = transport.rank, transport.size
        members.size = members.N
        with members.keeping_problem():
            members.check()
            seated = isinstance(ranks, Seat) and not isinstance(site, Seat)
            own = ranks if seated and isinstance(ranks, Seat) else site
            find_site(members, given, own, across, deadline.hard, look)
        awaited, near = (partial(getattr, t, "awaited", None) for t in (transport, members.inside))
        self.watchdog = Watchdog(members.rank, deadline, awaited, inside=near)
        self.global_ranks, self._site = across or (), site
        # Without a process group this worker trains alone, unless the program creates one before
        # the first step.
        self._awaits_group = ranks is None and isinstance(transport, Alone)
        return members

    def share(self) -> None:
        """Returns None: samplers and trainers know the ranks of a process group."""

    def check(self, worker: Worker) -> None:
        exchange = worker.settings.exchange
        if isinstance(with_key(self._ranks), Private) and isinstance(exchange, AllReduce):
            raise ConfigError(NO_SUMS.format(repr(exchange)))
        ranks = self._ranks.group if isinstance(self._ranks, Private) else self._ranks
        for own in (exchange, ranks):
            if bandwidth_limit() is not None and isinstance(own, (AllReduce, Paced, Transport)):
                raise ConfigError(
                    f"`thinwire run --max-bandwidth` cannot cap {type(own).__name__}, which sends "
                    "by itself. Leave out the option, or take the default exchange and group"
                )

    def join(self, worker: Worker) -> None:
        if not worker.members.is_simulated:
            worker.run_coroutine(join(worker))

    def run(self, round: Round) -> CommCoroutine[None]:
        worker, members = round.worker, round.worker.members
        if worker.round != round.number:
            raise TransportError(
                f"round {round.number} did not run, since round {worker.round} before it failed"
            )
        yield from compare_copies(worker, round.copies())
        if members.is_simulated or members.N < 2:
            yield from round.attempt()
        else:
            keys = self._post_first(round)
            with self.watchdog.over(round.number):
                report = yield from round.attempt()
            took = self.watchdog.past[-1]
            round.set_report(replace(report, took=took, waited=took))
            if keys and members.is_first:
                _compare_first(keys)
        yield from compare_at_times(worker)

    def probe(self, worker: Worker, note: list[int]) -> tuple[Wait | None, list[int]]:
        system = self.system
        probe = probe_links(worker, note, system.monotonic, system.random_bytes)
        link, noted = worker.run_coroutine(probe)
        route = route_of(worker, self.route_kind)
        return Wait(link.latency, link.per_byte * route.busiest), noted

    def waited_for(self, worker: Worker) -> str:
        machines = worker.members.machines
        total: dict[int, float] = dict(getattr(worker.members.transport, "waited", {}))
        since = {rank: seconds - self._waited.get(rank, 0.0) for rank, seconds in total.items()}
        self._waited, rank = total, max(since, key=since.__getitem__, default=ALL)
        if rank == ALL:
            return super().waited_for(worker)
        name = f"rank {self.global_ranks[rank] if self.global_ranks else rank}"
        return f"machine {machines[rank]} ({name})" if len({*machines}) > 1 else name

    def _post_first(self, round: Round) -> list[str]:
        """Writes the checksum of a first update to torch's store; returns the keys of all ranks."""
        members = round.worker.members
        if not self.global_ranks or members.site.rank:
            return []
        if (checksum := self.first_checksum(round)) is None:
            return []
        keys = [f"thinwire/first/{members.run}/{rank}" for rank in self.global_ranks]
        # The rank that runs the store may belong to another group, and have ended.
        with suppress(RuntimeError):
            store = default_store()
            store.set(keys[members.rank], str(checksum))
            # `set` waits for no answer. After this one, rank 0 finds the key. On a long line that
            # would cost a trip, and the key is there long before the frames that follow it.
            if not getattr(members.transport, "far", False):
                store.check([keys[members.rank]])
        return keys

    def before_step(self, worker: Worker) -> None:
        """Joins a process group that was created late; warns once where LocalSGD saves nothing.

        Raises:
            ConfigError: this worker sits on a `Seat`; its `LockStep` steps it.
        """
        if worker.members.is_simulated:
            raise ConfigError(ON_SEAT)
        if self._awaits_group and dist.is_available() and dist.is_initialized():
            self._awaits_group = False
            if self._stepped:
                warn(
                    "no-rounds",
                    "init_process_group() was called after this LocalSGD had taken steps, so it "
                    "continues to train alone. Call it before the first step",
                )
            else:
                self._enter_again(worker)
        if self._stepped:
            return
        self._stepped = True
        if self._awaits_group and _launched_with_others():
            warn(
                "no-rounds",
                "this program was launched with other ranks, but no process group exists: each "
                "rank trains alone. Call torch.distributed.init_process_group() first",
            )
        self._warn_of_gradients(worker)

    def _enter_again(self, worker: Worker) -> None:
        members = self.connect(worker.given, self._site, worker.settings)
        with members.keeping_problem():
            members.check()
            worker.start(members)
        self._join_or_refuse(members, None if members.problem else worker)

    def _warn_of_gradients(self, worker: Worker) -> None:
        members = worker.members
        if not members.is_first or len(self.global_ranks) < 2:
            return
        if gradient_senders([p for _, p in worker.named], self.global_ranks):
            way_out = (
                "Use the module without DistributedDataParallel (model.module)"
                if members.site.size == 1
                else "Give it only the ranks of one site: process_group=mesh['gpus'].get_group()"
            )
            worker.stats.claim_nothing()
            self.skip_first_checksum()
            warn(
                "extra-traffic",
                "DistributedDataParallel wraps this model over the same ranks: it sends whole "
                f"gradients at every step, so LocalSGD saves nothing. {way_out}",
            )

    def model_changed(self, worker: Worker, change: Change, fresh: bool) -> None:
        """A single worker continues from the change. One among others reports it in the next round.

        That round then fails on all ranks, and they compare their changes; see `follow_changes`.
        """
        settings, what = worker.settings, change.described(worker.spans.names)
        other, alone = change.names != worker.spans.names, not worker.members.has_peers
        if other and not alone and not settings.in_step:
            raise ConfigError(
                f"{what} since LocalSGD was made, which workers of {settings.exchange!r} cannot "
                "take over during a run: make a new LocalSGD on all ranks, between two rounds"
            )
        if other and settings.ledger is not None:
            raise ConfigError(
                f"{what} since LocalSGD was made, but its Ledger covers only the tensors it "
                "started with: make a new LocalSGD on all ranks"
            )
        # With H="auto" the runner has applied the round that was on its way.
        if settings.state_in_parts and not settings.stages and worker.ahead and not alone:
            raise ConfigError(
                f"{what} while rounds were on their way or fragments took turns: call "
                "optimizer.sync() on all ranks first"
            )
        if alone:
            worker.take_change(change)
        elif settings.in_step:
            worker.note_change(change)
        elif fresh:
            # Nothing was sent yet. The new run number has ranks refuse frames from other weights.
            worker.take_change(change)
            starts = digests(change.start, worker.spans).encode()
            worker.members.run = crc32(starts, worker.members.run)

    def keep_written(self, worker: Worker, written: bool) -> bool:
        if not worker.has_others:
            return super().keep_written(worker, written)
        if not worker.settings.in_step:
            return False
        taken = worker.run_coroutine(take_written(worker, written, worker.members.place))
        if taken:
            worker.run_coroutine(add_up(worker.members, worker.stats, worker.round))
        return taken

    def leave(self, worker: Worker) -> None:
        if callable(goodbye := getattr(worker.members.transport, "leave", None)):
            goodbye()


def _compare_first(keys: list[str]) -> None:
    """Warns if the checksums under these keys show identical updates, once all are there."""
    with suppress(RuntimeError):
        store = default_store()
        if store.check(keys):
            warn_of_twins(dict(enumerate(store.multi_get(keys))))


def _launched_with_others() -> bool:
    """Returns whether a launcher such as torchrun has started this as the first of many ranks."""
    return os.environ.get("RANK") == "0" and os.environ.get("WORLD_SIZE", "1") not in ("", "1")
