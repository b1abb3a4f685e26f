r"""Runs rounds in a group whose workers fail, return and join, retrying until an attempt counts.

    quorum -> meet -> workers at the same round, local steps done: exchange -> all done? -> commit
                 \-> the others: wait, then receive the state of one of them

Start reading at `rounds` and `_in_quorum`. Like all rounds they are coroutines, so a simulation can
run this same code and interrupt it at every yield.

An attempt counts as soon as one worker has committed it. No worker commits before all participants
have confirmed that they have the result, so every participant knows which update it sent. That
update is subtracted from the worker's residual exactly in the attempts that count, so each update
counts once. A worker that loses its connections right after committing may find that the others,
unaware of the commit, have repeated the round. It then adds its update back to its residual.

The most advanced worker leads: the one with the most rounds, then with the latest quorum on that
history. A new or lagging worker receives the state after the round that the others are running, so
that it has the same local steps ahead of it. With the state from before that round, it would lag
again by the time it was ready.

A site, whose ranks hold one replica together, is one worker. Each rank runs the coroutines for its
part of the model, with its counterparts in the other sites, and a failure on one rank fails the
whole site. So the ranks of a site ask for a quorum together, reach the same decision, and commit a
round or receive a state together.

A round needs more than half of the configured N, and each worker checks this itself. If exactly
half were enough, a half that loses the lighthouse during a round would finish the round, while the
lighthouse forms a new quorum from the other half. Both halves would continue.

torchft's own vote covers one worker, and its checkpoints are pickles over HTTP. Neither is used.
"""

from __future__ import annotations

import logging
from abc import abstractmethod
from dataclasses import replace
from typing import Any, Literal

from torch import Tensor

from thinwire.algorithm.exchange import AllReduce, Server
from thinwire.algorithm.exchange.consensus import mismatch
from thinwire.algorithm.one_round import RoundState
from thinwire.algorithm.serialization.frame import HEADER, Address, Kind, seal, unseal
from thinwire.base import flat, host
from thinwire.base.arguments import of_kind, one_of, whole
from thinwire.base.warning import log_warning
from thinwire.elastic.history import Attempt, AttemptLog, History, Sent, TermId
from thinwire.elastic.meet import (
    DONE_PART,
    Decision,
    ElasticCoroutine,
    QuorumRank,
    QuorumRequest,
    decide,
    forget_frames,
    merged,
    on_subgroup,
    quorum_handshake,
)
from thinwire.errors import ConfigError, DivergedError, FrameError, TransportError
from thinwire.local_steps.runtime.catch_up import (
    ReceivedState,
    StateTransfer,
    booked,
    catch_up,
    resumed,
)
from thinwire.local_steps.runtime.consistency import compare_at_times, compare_copies
from thinwire.local_steps.runtime.finish import take_written
from thinwire.local_steps.runtime.group import GROUP, Group, warn_of_twins
from thinwire.local_steps.runtime.handshake import handshake, join_site
from thinwire.local_steps.runtime.round import PendingRound, Round
from thinwire.local_steps.worker.connect import SiteGroup, find_site
from thinwire.local_steps.worker.membership import Membership, RankInGroup
from thinwire.local_steps.worker.parameters import Given, check_finite
from thinwire.local_steps.worker.settings import Settings
from thinwire.local_steps.worker.site import all_in_site, first_error
from thinwire.local_steps.worker.worker import Worker
from thinwire.local_steps.worker.writes import Change
from thinwire.transport.ranks import Alone, CommCoroutine
from thinwire.transport.ranks.base import Recv, Send, sendrecv

LOG = logging.getLogger("thinwire")
Mean = Literal["quorum", "configured"]
FRAMES_REFUSED = 5
"""The number of consecutive corrupt frames that rules out chance, so that the error is raised."""


class Elastic(Group):
    """One worker's membership in a group whose workers can join and leave.

    This class provides the coroutines for rounds. A subclass serves their requests in `drive`.

    Args:
        N: the maximum number of workers. A site of several ranks counts as one worker.
        min_replicas: the minimum number of workers in a round. It must exceed half of N, so that at
            most one side of a network partition continues. Defaults to the smallest such number.
        mean: "quorum", the default, averages over the n workers that took part in a round, each
            with weight 1/n. "configured" averages over N: each worker keeps the weight 1/N, so a
            round with few workers moves the global model less.
        name: this worker's name, which must be unique in the group and the same when it returns.

    Raises:
        ConfigError: with this min_replicas both halves of a split network could continue.
    """

    def __init__(
        self,
        N: int,
        name: str,
        min_replicas: int | None = None,
        mean: Mean = "quorum",
    ) -> None:
        whole(self, "N", N, 1, 65535)
        of_kind(self, "name", name, str)
        one_of(self, "mean", mean, ("quorum", "configured"))
        majority = N // 2 + 1
        if min_replicas is not None and not majority <= min_replicas <= N:
            raise ConfigError(
                f"min_replicas={min_replicas!r} of N={N}: it must lie in [{majority}, {N}]; with "
                "half of the workers or fewer, both halves of a split network would continue"
            )
        self.N, self.name, self.mean = N, name, mean
        self.min_replicas = majority if min_replicas is None else min_replicas
        self.standing = AttemptLog()
        self._generation: TermId = (0, 0)
        self._names: tuple[str, ...] = ()
        self._met = False
        self._notes: list[str] = []
        self.broken: Exception | None = None
        self._changed, self._ends, self._joined = "", False, False
        self.needs_others = self.min_replicas > 1

    def __repr__(self) -> str:
        return f"{type(self).__name__}(N={self.N}, name={self.name!r})"

    @abstractmethod
    def drive(self, coroutine: ElasticCoroutine[Any], worker: Worker) -> None:
        """Runs one of this worker's coroutines to completion, serving its requests."""

    def connect(self, given: Given, site: SiteGroup, settings: Settings) -> Membership:
        members = Membership(Alone(), size=self.N, fixed=False, catches_up=True)
        with members.keeping_problem():
            # No deadline inside the site: a rank that waits for another site gives up by the
            # group's own deadline, and then the ranks of its site do, too.
            find_site(members, given, site)
        return members

    def join(self, worker: Worker) -> None:
        """Waits for a quorum and adds this worker to it."""
        if self._joined:
            # This is another optimizer, which begins at round 0 like a new worker.
            self.standing, self._met, self._changed = AttemptLog(), False, ""
            self.broken = TransportError("it joins again")
        self._joined = True
        self.drive(self.joining(worker), worker)
        host.make_room()  # Rounds do not need the memory in which the model was received.

    def run(self, round: Round) -> CommCoroutine[None]:
        # Each quorum has its own connections, so the worker's own transport carries nothing.
        self.drive(self.rounds(round.worker, round), round.worker)
        yield from ()

    def leave(self, worker: Worker) -> None:
        """Meets the others once more, so that workers that are behind receive the final state."""
        if not self._changed:
            self.drive(self.leaving(worker), worker)

    def model_changed(self, worker: Worker, change: Change, fresh: bool) -> None:
        """Adopts weights that the program has loaded; the next quorum compares workers' models."""
        if change.names != worker.spans.names:
            super().model_changed(worker, change, fresh)
        self._note_change(change.described(worker.spans.names))
        worker.take_change(change)

    def _note_change(self, what: str) -> None:
        self._changed = what
        # Workers compare their models only when they meet in a new quorum.
        self.broken = self.broken or TransportError("the program has changed its model")

    def keep_written(self, worker: Worker, written: bool) -> bool:
        """Averages loaded weights exactly with the next quorum's workers that also loaded some."""
        infos = [{"any": written}]
        if worker.site.size > 1:
            infos = worker.run_coroutine(all_in_site(infos[0], worker.site, worker.at_site))
        if not any(info["any"] for info in infos):
            return False
        check_finite(worker.named)
        anchor = flat.read(worker.params, device=worker.device)
        worker.restore(replace(worker.state, anchor=anchor), worker.shared.read())
        worker.shared.loaded()
        self._note_change("other weights were loaded before finish()")
        self._ends = True
        try:
            self.drive(self._until_done(worker, None, leaving=True), worker)
        finally:
            self._ends = False
            self._note_change(self._changed)
        return True

    def check(self, worker: Worker) -> None:
        """Raises a ConfigError unless workers can join and leave this worker's exchange."""
        exchange = worker.settings.exchange
        why = None
        if not exchange.replicates:
            why = (
                "each worker has its own model, which no other worker could restore when it rejoins"
            )
        elif exchange.sync_mode != "synchronous":
            why = "its workers send at their own times, so no quorum could meet"
        elif isinstance(exchange, AllReduce):
            why = "it sums over all ranks of the group, but a worker that just came skips a round"
        elif isinstance(exchange, Server) and exchange.downlink is not None:
            why = "the master's residual would be lost with the master"
        elif isinstance(exchange, Server) and exchange.root:
            why = "the master's rank may be missing; use root=0, the first of each quorum"
        if (policy := worker.settings.watch.nonfinite) != "raise":
            raise ConfigError(
                f"nonfinite={policy!r} does not work in an elastic group, which "
                "could not undo what it skips or drops when it repeats a round; use 'raise'"
            )
        if why:
            raise ConfigError(f"{exchange!r} cannot be elastic: {why}. Use the default, Auto()")

    def record(self, worker: Worker) -> StateTransfer:
        """Returns the complete state that a lagging worker needs in order to catch up."""
        return StateTransfer.of(worker, self.standing.history.to_json())

    def adopt(
        self, worker: Worker, record: ReceivedState, round: Round | None
    ) -> CommCoroutine[None]:
        """Adopts the group's state; an update that no round has committed goes into the residual.

        Args:
            worker: the lagging or new worker.
            record: the group's state.
            round: the worker's round, whose update no other worker has received; or None.
        """
        history, books = History.from_json(record.history), worker.settings.ledger

        def settle(residual: Tensor | None) -> None:
            if self._is_stale(history) and residual is not None:
                log_warning(
                    "partial-resume",
                    "%s: its residual is of an older round and is dropped",
                    self.name,
                )
                if books is not None:
                    books.forget(residual)
                residual.zero_()
            self.standing = self.standing.move(history, residual, books)

        LOG.info(
            "%s: continues in round %d with the state of another worker",
            self.name, history.round,
        )  # fmt: skip
        if self._changed:
            log_warning(
                "missed-round",
                "%s: %s, but the others have trained on meanwhile: it continues from their model",
                self.name, self._changed,
            )  # fmt: skip
        self._changed = ""
        yield from catch_up(worker, round, record, history.round, settle)

    def _is_stale(self, history: History) -> bool:
        # The residual is stale if another process with this name has sent updates since it was
        # saved, because those updates already contain part of it.
        last = history.last_of(self.name)
        known = [t for t in self.standing.attempts if t.round == last]
        took_part = any(t.generation == history.decided(last) for t in known)
        return last >= self.standing.history.round and not took_part

    def attempt(self, round: Round, tried: PendingRound) -> Attempt:
        """Returns the record of the update that this worker sent in an uncommitted attempt."""
        assert tried.exchanged is not None  # An elastic group skips no round.
        sent = Sent.of(tried.exchanged, round.part.entries, round.worker.settings.exchange)
        return Attempt(round.worker.round, self._generation, sent, tried.entry)

    def save(self) -> dict[str, Any]:
        """Returns this worker's place in the group's history of rounds, as plain data."""
        return {"name": self.name, **self.standing.history.to_json()}

    def resume(self, worker: Worker, state: RoundState, saved: dict[str, Any]) -> RoundState:
        """Returns the state from which a worker that has just joined continues after a restart.

        If the group has reached the saved round, this is the group's state, with the saved residual
        if this worker has sent nothing since. If the group is behind, its next quorum continues
        from the most advanced worker.

        Args:
            worker: a worker that has taken no local step since it joined.
            state: the worker's saved round state.
            saved: the worker's whole saved `state_dict`.
        """
        was, now = History.from_json(saved[GROUP]), self.standing.history
        if was.round > now.round:
            self.standing = AttemptLog(was)
            self.broken = TransportError("it resumes from a snapshot")
            return booked(worker, state)
        sent_nothing = saved[GROUP]["name"] == self.name and now.last_of(self.name) < was.round
        same = now.decided(was.round - 1) == was.last
        return resumed(worker, state, not (sent_nothing and same), self.name)

    def settings(self) -> dict[str, Any]:
        """Returns the settings that must be equal on all workers of the group, as plain data."""
        return {"N": self.N, "min_replicas": self.min_replicas, "mean": self.mean}

    def joining(self, worker: Worker) -> ElasticCoroutine[None]:
        """Adds a worker: it then holds the quorum's state, and takes part from the next round."""
        yield from on_subgroup(join_site(worker), ())
        yield from self._agree_in_site(worker)
        yield from self._until_done(worker, None)

    def rounds(self, worker: Worker, round: Round) -> ElasticCoroutine[None]:
        """Tries the worker's round until an attempt counts, or the others are past that round.

        Args:
            worker: a worker whose local steps are done.
            round: its round, which has begun.

        Raises:
            NonFiniteError: a worker's update holds a NaN or an infinity; nothing is applied.
            ConfigError: this worker's settings do not fit this quorum.
            DivergedError: workers with the same history of rounds hold different bits.
        """
        yield from on_subgroup(compare_copies(worker, round.copies()), ())
        yield from self._until_done(worker, round)

    def leaving(self, worker: Worker) -> ElasticCoroutine[None]:
        """Meets the others once more, so that workers that are behind receive the final state."""
        # Ask for a new quorum, since in the current one the others could consider this one ready.
        self.broken = self.broken or TransportError("it is leaving")
        yield from self._until_done(worker, None, leaving=True)

    def _until_done(
        self, worker: Worker, round: Round | None, leaving: bool = False
    ) -> ElasticCoroutine[None]:
        failed, self.broken = self.broken, None
        waiting, refused, done = False, 0, False
        while not done:
            try:
                place = yield from self._ask(worker, QuorumRequest(failed, waiting, leaving))
            except TransportError as error:
                log_warning(
                    "missed-round", "%s: round %d again: %s", self.name, worker.round, error
                )
                failed = error
                continue
            if leaving and place.size < self.min_replicas:
                return
            if not place.size:
                continue
            try:
                done = yield from self._in_quorum(worker, place, round)
                failed, waiting = None, not done
            except (TransportError, FrameError) as error:
                refused = refused + 1 if isinstance(error, FrameError) else 0
                if refused >= FRAMES_REFUSED:
                    raise
                log_warning(
                    "missed-round", "%s: round %d again: %s", self.name, worker.round, error
                )
                failed, waiting = error, False
            except BaseException as error:
                # After any error, the others may still be exchanging messages with this worker, so
                # the next quorum needs new connections.
                self.broken = error if isinstance(error, Exception) else None
                raise

    def _agree_in_site(self, worker: Worker) -> ElasticCoroutine[None]:
        """Raises a ConfigError on all ranks of a site if their group settings differ."""
        if worker.site.size == 1:
            return
        own = {"name": self.name, **self.settings()}
        infos = yield from on_subgroup(all_in_site(own, worker.site, worker.at_site), ())
        for rank, info in enumerate(infos):
            if found := mismatch({"settings": infos[0]}, {"settings": info}):
                raise ConfigError(
                    f"in one site, rank {rank} differs from rank 0 in {found.name}: "
                    f"{found.theirs} against {found.mine}; a site is one worker of an elastic "
                    "group, so all its ranks need the same settings"
                )

    def _ask(self, worker: Worker, ask: QuorumRequest) -> ElasticCoroutine[QuorumRank]:
        """Requests a quorum, and returns this worker's rank in it, which its whole site shares.

        Raises:
            TransportError: a rank of this site could not connect.
        """
        site, history = worker.site, self.standing.history
        if site.size == 1:
            place = yield ask
            assert isinstance(place, QuorumRank)
            return place
        at = replace(worker.at_site, round=0)
        # Detect a lost rank of this site now, since the other sites would wait for it.
        own = {"round": history.round, "stamp": history.stamp, "last": _listed(history.last)}
        infos = yield from on_subgroup(all_in_site(own, site, at), ())
        for rank, info in enumerate(infos):
            if info != infos[0]:
                raise ConfigError(
                    f"rank {rank} of this site resumes from {info}, and rank 0 from {infos[0]}: "
                    "start all ranks of a site from the same snapshot, or all without one"
                )
        failed = yield from on_subgroup(first_error(ask.failed, site, at), ())
        if ask.failed is not None:
            forget_frames(ask.failed)
        own = {"place": None}
        try:
            place = yield replace(ask, failed=failed)
            assert isinstance(place, QuorumRank)
            own = {"place": [place.rank, place.size, place.fresh]}
        except TransportError as error:
            LOG.info("%s: %s", self.name, error)
        infos = yield from on_subgroup(all_in_site(own, site, at), ())
        places = [info["place"] for info in infos]
        if None in places:
            raise TransportError(
                f"rank {places.index(None)} of this site could not connect to its counterparts in "
                f"other sites. If this happens again, check that each site has {site.size} ranks"
            )
        if any(size == 0 for _, size, _ in places):
            return QuorumRank(0, 0, False)
        if places != places[:1] * site.size:
            raise TransportError(f"the ranks of this site are in several quorums: {places}")
        return QuorumRank(*places[0])

    def _in_quorum(
        self, worker: Worker, place: QuorumRank, round: Round | None
    ) -> ElasticCoroutine[bool]:
        if place.size < self.min_replicas:
            log_warning(
                "too-few-workers",
                "%s: no quorum: %d of %d workers are here, and a round needs %d; waiting",
                self.name, place.size, self.N, self.min_replicas,
            )  # fmt: skip
            return False
        everyone = tuple(range(place.size))
        members, leader = everyone, 0
        behind: tuple[int, ...] = ()
        if place.fresh or not self._met:
            self._met = False
            decision = yield from self._meet(worker, place, round is not None)
            if decision.problems:
                return False
            if decision.ending:
                return (yield from self._end_together(worker, decision.ending, place.rank))
            members, leader = decision.members, decision.leader
            behind = tuple(r for r in everyone if r not in decision.up_to_date)
        if len(members) < self.min_replicas:
            # Too few are ready. Workers that are behind catch up now, and are ready the next time.
            if place.rank in behind:
                yield from self._receive_state(worker, leader, round)
            elif place.rank == leader:
                yield from self._send_state(worker, place.rank, behind)
            return place.rank not in members
        if place.rank in members:
            assert round is not None  # Only workers whose local steps are done take part.
            yield from self._try(round, members, place.rank)
            try:
                if place.rank == members[0]:
                    rest = tuple(r for r in everyone if r not in members)
                    yield from self._send_state(worker, place.rank, rest)
            except (TransportError, FrameError) as error:
                # This worker's round is done; the others catch up in the next quorum.
                self.broken = error
        else:
            yield from self._receive_state(worker, members[0], round)
        self._met = True
        return True

    def _end_together(
        self, worker: Worker, ending: tuple[int, ...], rank: int
    ) -> ElasticCoroutine[bool]:
        """Averages the loaded weights of the `ending` workers; returns whether `rank` is one."""
        if rank in ending:
            place = RankInGroup(ending.index(rank), len(ending), self._generation[1])
            yield from on_subgroup(take_written(worker, True, place), ending)
        return rank in ending

    def _meet(self, worker: Worker, place: QuorumRank, ready: bool) -> ElasticCoroutine[Decision]:
        history = self.standing.history
        own = handshake(worker)
        settings = {**own.get("settings", {}), "elastic": self.settings()}
        tensors = [*own.get("tensors", []), *own.pop("still", [])]
        own = {
            **own, "settings": settings, "tensors": tensors, "name": self.name, "ready": ready,
            "round": history.round, "stamp": history.stamp, "last": _listed(history.last),
            "changed": self._changed, "ends": self._ends,
        }  # fmt: skip
        everyone = range(place.size)
        hellos, fingerprint = yield from on_subgroup(
            worker.fail_together(quorum_handshake(own, place.rank, place.size)), everyone
        )
        decision = decide(hellos, fingerprint, self.N)
        if worker.site.size > 1:
            # Each rank has only received its counterparts' hellos, so the decisions for other parts
            # of the model may differ.
            all_of_site = all_in_site(decision.to_json(), worker.site, worker.at_site)
            decision = merged((yield from on_subgroup(all_of_site, everyone)))
        if place.rank in decision.problems:
            if worker.resume_as(hellos[decision.leader].get("settings", {})):
                raise TransportError("it joins again, with the method of the others")
            raise ConfigError(decision.problems[place.rank])
        for rank, why in decision.problems.items():
            log_warning(
                "missed-round", "%s: %s is left out: %s", self.name, decision.names[rank], why
            )
        if decision.diverged:
            raise DivergedError(list(decision.diverged), "the anchor", history.round)
        self._generation, self._names = decision.generation, decision.names
        if place.rank in decision.up_to_date and not (decision.problems or decision.ending):
            self.standing = replace(
                self.standing, history=replace(history, stamp=decision.generation[0])
            )
        return decision

    def _try(self, round: Round, members: tuple[int, ...], rank: int) -> ElasticCoroutine[None]:
        worker = round.worker
        place = RankInGroup(members.index(rank), len(members), self._generation[1])
        names = tuple(self._names[r] for r in members)
        share = place.N / self.N if self.mean == "configured" else 1.0
        if (notes := worker.notes_for(place.N)) != self._notes and worker.members.is_first:
            self._notes = notes
            for note in notes:
                LOG.info(note)
        self.note_workers(worker, place.N)
        yield from on_subgroup(compare_at_times(worker, place), members)
        first = self.first_checksum(round)

        def confirm(tried: PendingRound) -> CommCoroutine[PendingRound]:
            self.standing = self.standing.add(self.attempt(round, tried))
            firsts = yield from worker.fail_together(_all_done(worker.round, place, first))
            # All participants have confirmed that they have the result, so this attempt counts.
            self.standing, self._changed = self.standing.commit(self._generation, names), ""
            if worker.members.is_first:
                warn_of_twins({names[other]: checksum for other, checksum in firsts.items()})
            return tried

        yield from on_subgroup(round.attempt(place, confirm=confirm, share=share), members)

    def _send_state(
        self, worker: Worker, rank: int, behind: tuple[int, ...]
    ) -> ElasticCoroutine[None]:
        if behind:
            record = self.record(worker)
            frame = record.seal(self._generation[1], rank)
            sends = tuple(Send(other, frame, record.max_bytes) for other in behind)
            yield from on_subgroup(worker.fail_together(sendrecv(sends)), range(max(behind) + 1))

    def _receive_state(
        self, worker: Worker, giver: int, round: Round | None
    ) -> ElasticCoroutine[None]:
        receiving = receive_state(self.record(worker), self._generation[1], giver)
        record = yield from on_subgroup(worker.fail_together(receiving), range(giver + 1))
        yield from on_subgroup(self.adopt(worker, record, round), ())


def receive_state(like: StateTransfer, run: int, giver: int) -> CommCoroutine[ReceivedState]:
    """Receives the state from worker `giver`, with the shapes of `like`."""
    host.make_room()
    (frame,) = yield from sendrecv((), (Recv(giver, like.max_bytes),))
    return like.unseal(frame, run, giver)


def _all_done(round: int, place: RankInGroup, first: int | None) -> CommCoroutine[dict[int, bytes]]:
    """Waits until every worker of an attempt has confirmed that it has the result.

    Args:
        round: the round's number.
        place: this worker's rank and group size in the attempt.
        first: the checksum of this worker's update if this is its first update, else None.

    Returns:
        The checksums of the workers' first updates, by rank.
    """
    (rank, n, run), most = place, HEADER + 4
    others = [other for other in range(n) if other != rank]
    bodies = {rank: b"" if first is None else first.to_bytes(4, "little")}
    sent = seal(Kind.SILENCE, Address(run, round, rank, DONE_PART), bodies[rank])
    sends = tuple(Send(other, sent, most) for other in others)
    frames = yield from sendrecv(sends, tuple(Recv(other, most) for other in others))
    for other, frame in zip(others, frames, strict=True):
        bodies[other] = bytes(unseal(frame, Address(run, round, other, DONE_PART), Kind.SILENCE)[1])
    return {other: body for other, body in sorted(bodies.items()) if body}


def _listed(generation: TermId | None) -> list[int] | None:
    return None if generation is None else list(generation)
