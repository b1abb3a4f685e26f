"""`Round`: one round of one worker, from the model as it was when the round began.

    round = Round.of(worker, number)     which tensors, and what they held
    yield from round.attempt(place)      exchanges updates, and stores the result; a group runs it
    round.apply()                        adds the local steps since to the result, in the model

If local steps wait for the round, it reads and writes the model itself, and copies no parameters. A
late round reads copies, for the model changes meanwhile. When it is applied, the local steps taken
since are added to its result, the new anchor A':

    p = A' + (p - p when it began)

They are part of the next pseudo-gradient, so nothing is lost. With `Evened`, a late round first
evens out its update, since the worker continues from a share of that; see replica/lead.py.

The ranks of a site first `meet`. If they are alike, they divide the evening. Ranks with whole
copies and an engine of their own also keep only their rows of a late round, and apply it together.

A round that fails leaves the worker's state as it was. A group may attempt it more than once.

Source: Streaming DiLoCo (arXiv 2501.18512), with tau = late and alpha = 0.
Differs: training continues from the new anchor plus the steps since; the paper mixes models.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from thinwire.algorithm import in_place
from thinwire.algorithm.evening import LocalSteps
from thinwire.algorithm.fragments import Fragment
from thinwire.algorithm.ledger import Entry, recorded
from thinwire.algorithm.nonfinite import apply_policy, reset_nonfinite_state
from thinwire.algorithm.one_round import Exchanged, RoundState, exchange_updates
from thinwire.algorithm.stats import HeldBack, RoundReport
from thinwire.base import flat, host
from thinwire.base.flat import ALL, Difference
from thinwire.base.host import Bytes
from thinwire.base.schedules import Timed
from thinwire.base.streams import Context, has_streams
from thinwire.base.units import format_size
from thinwire.errors import FrameError, NonFiniteError
from thinwire.exchange import Exchange, RoundContext
from thinwire.exchange.base import ExcludingRanks
from thinwire.exchange.beside import largest_of, note_beside
from thinwire.exchange.chain import average
from thinwire.exchange.consensus import decide, first_problem
from thinwire.exchange.failure import ModelChanged
from thinwire.internals.torch import zero_each
from thinwire.outer import Evened
from thinwire.replica.drift import drift_beside
from thinwire.replica.membership import Place
from thinwire.replica.news import share_changes
from thinwire.replica.shared_link import added, of_machine
from thinwire.replica.site import Named, all_in_site, is_sharded, local
from thinwire.replica.statistics import Statistics
from thinwire.replica.worker import Worker
from thinwire.runtime.clock import Stopwatch
from thinwire.runtime.consistency import compares_copies, fingerprint, follow_changes
from thinwire.runtime.evened import full_gains, plan_of, update_of
from thinwire.transport import CommCoroutine
from thinwire.transport.work import Work
from thinwire.wire.frame import WATCH_PART

LOG = logging.getLogger("thinwire")


@dataclass(frozen=True, eq=False)
class PendingRound:
    """A finished round that is not committed yet, and can still be dropped.

    Args:
        began: the state of the part that the round moves, before the round.
        exchanged: what the round has received. None if it is skipped: a value was not finite, so
            no worker's update is applied.
        shared: (b,) float32, the agreed values of the model's shared buffers; None if the ranks
            could not agree on them.
        cleared: whether the residual was cleared before the round.
        entry: what the round adds to the ledger, if there is one.
        dropped: the ranks whose updates were left out, because they were not finite.
        held: the workers whose updates were scaled down; see `RoundReport`.
        noted: the largest of the numbers in the notes of this rank and its counterparts.
        drifts: each worker's frame for `Drift`.
    """

    began: RoundState
    exchanged: Exchanged | None = None
    shared: Tensor | None = None
    cleared: bool = False
    entry: Entry | None = None
    dropped: tuple[int, ...] = ()
    held: HeldBack = ()
    noted: list[int] | None = None
    drifts: Sequence[Bytes] = ()

    @property
    def skipped(self) -> bool:
        """Whether no worker's update is applied."""
        return self.exchanged is None


@dataclass(eq=False)
class Round:
    """A round that has begun.

    Args:
        worker: the worker that runs it.
        number: the round's number.
        local_steps: local steps since the round before.
        called: whether `sync()` started it, and not the H-th local step.
        left: local steps until it is applied; above 0 only if it is late.
        lr: the learning rate when it began.
        begun: this rank's values of each of `tensors` then; empty if local steps wait.
        shared: (b,) float32, the shared buffers then; None if the round may read the model.

    Attributes:
        params: if it is late, copies of the parameters that it reads; at its end, its result.
        whole: if it is late, the result for each of `tensors`, without the local steps since.
        in_rows: whether `begun` and `whole` have only this rank's rows.
        earlier: the late rounds that were still on their way when it began.
        taken: local steps since it began.
        took: the time from its start to its end.
        coding: the part of that in which it did not wait for other workers.
        place: this worker's place in the last attempt.
        steps: what has happened to the model, if this worker evens out its update.
        large: identities of the tensors to which the program has made a large write.
        edited: whether the program writes to the model in one round after another.
        has_gradient: False if the last step's gradients are known to be zero.
        update: the evened update of a late round, until the round has used it.
        drift: this rank's frame for `Drift`, if it sends one.
        note: numbers that this rank sends to all others with its update; None for none.
        has_times: whether the note begins with the times of a `Pacer`.
        disturbed: whether it has waited for a worker or a store that was away. Its time then says
            nothing about the line.
        noted: the largest of all ranks' numbers, once the round has ended.
        report: the round's report; None if the others ran the round without this worker.
        work: its communication, which may run beside local steps.
    """

    worker: Worker
    number: int
    local_steps: int
    called: bool = False
    left: int = 0
    lr: float = 0.0
    begun: list[Tensor] = field(default_factory=list)
    shared: Tensor | None = None
    params: list[Tensor] = field(default_factory=list)
    whole: list[Tensor] = field(default_factory=list)
    in_rows: bool = False
    earlier: list[Round] = field(default_factory=list)
    taken: int = 0
    took: Stopwatch = field(default_factory=Stopwatch)
    coding: Stopwatch = field(default_factory=Stopwatch)
    place: Place | None = None
    steps: LocalSteps | None = None
    large: list[int] = field(default_factory=list)
    edited: bool = False
    has_gradient: bool = True
    update: Tensor | None = None
    drift: bytes = b""
    note: list[int] | None = None
    has_times: bool = False
    disturbed: bool = False
    noted: list[int] | None = None
    report: RoundReport | None = None
    work: Work[RoundReport | None] = field(init=False)
    _views_anchor: bool = field(default=False, init=False)
    _exact: list[int] = field(default_factory=list, init=False)
    _divided: bool = field(default=False, init=False)
    _sums: Named = field(default=(), init=False)
    _restored: bool = field(default=False, init=False)

    @staticmethod
    def of(
        worker: Worker, number: int, local_steps: int, late: int, called: bool, meets: bool = False
    ) -> Round:
        """Begins a round: keeps copies of what it reads, if local steps continue meanwhile.

        With `meets`, the ranks of this site `meet` first if the round is late.
        """
        round = Round(worker, number, local_steps, called, late, worker.learning_rate())
        named = worker.named[round.part.tensors]
        written, large, round.edited = worker.edits.take(named)
        round.large = large if worker.agrees_on_edits else []
        if isinstance(worker.settings.outer, Evened):
            round.steps = LocalSteps(worker.inner_watch.take_decays(named), written)
        if round.part is worker.parts[-1] and worker.corrects_drift:
            round.drift = worker.drift.frame(round._whole_ctx())
        if isinstance(shared := worker.shared, Statistics):
            round.shared = shared.read()
            if worker.has_others and worker.change is None:
                shared.look_at_others(can_average=worker.members.fixed and worker.settings.in_step)
        elif late:
            round.shared = shared.read()
        if late and meets:
            worker.run_coroutine(round.meet())
            late = round.left
        if late and round.steps is not None:
            with (
                in_place.uninterrupted(),
                round.took.running(),
                round.coding.running(),
                worker.moving(named),
            ):
                round.update = round._evened(round.part.tensors, leads=True)
            worker.tracked.written()
        if round.in_rows:
            round.begun = [rows.to(worker.device, copy=True) for rows in worker.params]
            round.params = list(round.begun)
        elif late:
            tensors = round.tensors
            round.begun = [local(t).detach().to(worker.device, copy=True) for _, t in tensors]
            read = zip(round.trained, round.begun, strict=False)
            round.params = [worker.site.piece(p, own) for (_, p), own in read]
        return round

    def meet(self) -> CommCoroutine[None]:
        """Finds out whether this site's ranks can divide its work; no round may be on its way."""
        worker, site, params = self.worker, self.worker.site, [p for _, p in self.worker.named]
        assert self.steps is not None
        plain = worker.change is None and not self.large
        kept = all(getattr(worker.copies.of(p), "dtype", None) == local(p).dtype for p in params)
        rows = kept and site.all_hold(params) and len(worker.parts) == 1 and not self.moves_buffers
        engine = site.can_use_engine(params)
        own = {"round": [self.left, plain, rows, engine, plan_of(worker, self.number, self.steps)]}
        infos = yield from all_in_site(own | {"lacks": worker.lead.released}, site, worker.at_site)
        if any(info["lacks"] for info in infos):
            yield from worker.share_residual()
        self._divided = plain and all(info["round"] == own["round"] for info in infos)
        # One rank alone may have found a write, as after its own score. If the others were late
        # and it were not, their copies would differ from then on.
        self.left = min(info["round"][0] for info in infos)
        self.in_rows = self._divided and self.left > 0 and rows and engine
        if self.in_rows and compares_copies(self.number):
            sums = ((name, int(fingerprint(local(p)), 16)) for name, p in worker.named)
            self._sums = [(name, host.ints([each])) for name, each in sums]

    def _evened(self, tensors: slice, leads: bool = False) -> Tensor | None:
        assert self.steps is not None
        # Only once: not all ranks of a site need the update again in a further attempt.
        divided, self._divided = self._divided, False
        return update_of(self.worker, self.number, tensors, self.steps, self.begun, leads, divided)

    def own_stream(self) -> Context | None:
        """Returns the stream for a late round; None if it has to share that of the local steps."""
        worker, state = self.worker, self.worker.state
        # Other rounds make and free further tensors that local steps use meanwhile.
        simple = len(worker.parts) == 1 and worker.settings.ledger is None
        if not (simple and has_streams(worker.device)) or self.moves_buffers:
            return None
        held = (self.update, state.anchor, *state.exchange_state.values(), *state.outer.values())
        return worker.lock.second_stream(worker.device, (t for t in held if t is not None))

    # What it reads and writes.

    @property
    def is_late(self) -> bool:
        """Whether local steps continue meanwhile."""
        return bool(self.begun)

    @property
    def part(self) -> Fragment:
        """The part of the model that it moves."""
        return self.worker.parts[self.number % len(self.worker.parts)]

    @property
    def shares_buffers(self) -> bool:
        """Whether it also exchanges the model's shared buffers.

        Once for all fragments is often enough. But a worker that catches up receives all that the
        others have.
        """
        return self.part is self.worker.parts[-1] or self.worker.members.catches_up

    @property
    def statistics(self) -> Statistics | None:
        """The model's running statistics, if it has any and this round exchanges them."""
        shared = self.worker.shared
        return shared if isinstance(shared, Statistics) and shared and self.shares_buffers else None

    @property
    def moves_buffers(self) -> bool:
        """Whether it treats buffers as it does parameters, as "average" and "broadcast" ask."""
        return self.shares_buffers and self.worker.settings.shares_all_buffers

    @property
    def tensors(self) -> Named:
        """The parameters that it writes to, then the buffers that it moves."""
        shared = self.worker.shared
        buffers = zip(shared.spans.names, shared.whole, strict=True) if self.moves_buffers else ()
        return [*self.trained, *buffers]

    @property
    def trained(self) -> Named:
        """Those of `tensors` that are parameters."""
        named = self.worker.named
        return named if self.worker.members.catches_up else named[self.part.tensors]

    @property
    def replaced(self) -> slice:
        """Those of the worker's tensors for which it has a result."""
        return ALL if self._restored else self.part.tensors

    @property
    def read(self) -> list[Tensor]:
        """This rank's parts of the parameters that it moves, as they were when it began."""
        if not self.is_late:
            return self.worker.site.pieces(self.worker.named[self.part.tensors])
        # If the worker may catch up, `params` holds all that it may receive.
        return self.params[self.part.tensors] if self.worker.members.catches_up else self.params

    @property
    def weight(self) -> float:
        """The factor on this worker's update in this round; see `Timed`."""
        H = self.worker.settings.H
        return H.weight(self.local_steps) if isinstance(H, Timed) else 1.0

    def ctx(self) -> RoundContext:
        """Returns the round's context: this worker's rank and key, and the agreed settings."""
        return self.worker.ctx(self.part, self.called, self.place)

    def _whole_ctx(self) -> RoundContext:
        """Returns its context for all tensors, also while earlier rounds are on their way."""
        ctx = self.worker.ctx(called=self.called)
        return replace(ctx, round=self.number, key=self.worker.key(self.number))

    def copies(self) -> Named:
        """Returns its parameters of which each rank of this site holds a copy, or checksums."""
        if self.in_rows:
            return self._sums
        now = self.begun or [local(p) for _, p in self.trained]
        pairs = zip(self.trained, now, strict=False)
        return [(name, held) for (name, p), held in pairs if not is_sharded(p)]

    def learned(self) -> Difference:
        """Returns what local steps had changed in all parameters when the round began."""
        worker, update = self.worker, self.update
        lacks = update is None or len(worker.parts) > 1
        if self.steps is not None and lacks and not self.in_rows:
            update = self._evened(ALL)
            if update is not None and self.update is not None:
                update[self.part.entries] = self.update
        params = self.params if self.is_late else worker.params
        return Difference(worker.anchor, params, self.weight, update)

    # Its communication, which may run in another thread than the local steps.

    def attempt(
        self,
        place: Place | None = None,
        exchange: Exchange | None = None,
        confirm: Callable[[PendingRound], CommCoroutine[PendingRound]] | None = None,
        share: float = 1.0,
        replays: bool = False,
    ) -> CommCoroutine[RoundReport]:
        """Exchanges updates, commits the result to the worker's state, and returns the report.

        Args:
            place: this worker's place among those that take part; None for its usual one.
            exchange: used in place of the agreed exchange.
            confirm: runs between exchange and commit, and returns what to commit. If it raises an
                error, the worker stays as it was.
            share: a factor on the direction that the outer step gets.
            replays: whether it applies a round that the worker has missed. Each rank of a site
                then gets only its own entries; `broadcast_in_site` must follow the last of many.

        Raises:
            ConfigError: programs have changed their models since the last round, and differently.
        """
        self.place = place
        before, exchange = self.worker.stats.counters(), exchange or self.worker.settings.exchange
        pending = yield from self.coding.between_requests(self._exchange_or_skip(exchange))
        if pending is None:
            # All ranks have first taken over what the program has changed in the model.
            pending = yield from self._exchange_or_skip(exchange)
        assert pending is not None
        if confirm is not None:
            pending = yield from confirm(pending)
        with self.coding.running():
            self.report = yield from self._conclude(pending, share, before, replays)
        return self.report

    def _conclude(
        self, pending: PendingRound, share: float, before: tuple[int, ...], replays: bool
    ) -> CommCoroutine[RoundReport]:
        """Commits the round, and shares its result and its report inside this site."""
        # A program that catches Ctrl-C and saves must not find half of a round applied.
        with in_place.uninterrupted(), self.worker.lock:
            report = self._commit(pending, share, before)
        if not replays:
            yield from self.broadcast_in_site()
        yield from self._watch(report.round)
        if pending.drifts:
            yield from self._take_drifts(pending.drifts)
        report = yield from self.report_of_site(report)
        if pending.noted is not None:
            site, at = self.worker.site, replace(self.worker.at_site, round=report.round)
            infos = yield from all_in_site({"noted": pending.noted}, site, at)
            self.noted = largest_of([info["noted"] for info in infos])
        return report

    def _take_drifts(self, frames: Sequence[Bytes]) -> CommCoroutine[None]:
        worker, at = self.worker, replace(self.worker.at_site, round=self.number)
        begins = yield from worker.drift.take(frames, self._whole_ctx(), at)
        if begins and worker.members.is_first:
            LOG.info(
                "round %d: the workers' data differs, and with %s they would pull against each "
                "other. From now on each corrects its gradients, and sends a second update to all "
                "others. To save these bytes, shuffle the data across workers",
                self.number, type(worker.inner).__name__,
            )  # fmt: skip

    def _watch(self, number: int) -> CommCoroutine[None]:
        """Shows the new anchor to the brake, and logs if the run diverges."""
        worker, at = self.worker, replace(self.worker.at_site, round=number)
        settings, full = worker.settings, full_gains(worker, number)
        found = yield from worker.monitor.after_round(
            worker.anchor, full, settings, worker.site, at
        )
        # On every machine, since its owner may see no other log.
        if found and worker.site.rank == 0:
            LOG.warning("rank %d, round %d: %s", self.ctx().rank, number, found)

    def _exchange_or_skip(self, exchange: Exchange) -> CommCoroutine[PendingRound | None]:
        """Runs the round; if a value is not finite, does what `Watch` is set to do.

        Returns:
            None if the ranks first had to take over a program's change of its model: run it again.
        """
        worker, settings = self.worker, self.worker.settings
        began, cleared = self._cleared_at_drop()
        shared = unsent = None
        statistics = self.statistics
        try:
            shared = yield from worker.fail_together(self._share_buffers())
            pending = yield from worker.fail_together(self._exchange(began, exchange))
            if statistics is not None and pending.shared is not None:
                shared = yield from statistics.in_site(pending.shared, worker.at_site)
            worker.count_round(refused=False)
        except ModelChanged:
            drift, self._divided = worker.drift, False
            differ, exact = yield from follow_changes(worker, self.large, self.is_late)
            self.large, self.drift = [], self.drift if worker.drift is drift else b""
            if differ:
                # The update is the way to other weights, and must arrive as it is.
                self.steps = None
            yield from worker.fail_together(self._take_mean(exact))
            return None
        except NonFiniteError as error:
            unsent = None if settings.ledger is None else self._delta(began)[:]
            pending = yield from self._without_nonfinite(error, began, exchange, shared is not None)
            if statistics is not None and not pending.skipped:
                own = None if self.ctx().rank in pending.dropped else self.shared
                shared = yield from statistics.alone(own, self.ctx(), worker.at_site)
        if settings.ledger is not None:
            entry = pending.entry or Entry.nothing(len(began.anchor))
            if unsent is not None and (pending.skipped or self.ctx().rank in pending.dropped):
                entry = entry.with_unsent(unsent)
            entry = entry.after_reset(self.part.of(worker.state).exchange_state if cleared else {})
            if settings.state_in_parts:
                entry = entry.at(self.part.entries, worker.spans.d)
            pending = replace(pending, entry=entry)
        held = () if pending.skipped else worker.stats.held_back()
        return replace(pending, shared=shared, cleared=cleared, held=held)

    def _take_mean(self, exact: set[int]) -> CommCoroutine[None]:
        """Makes the workers' exact mean of these tensors their anchor, with nothing left to send.

        Compressed, a large write would take dozens of rounds to arrive.
        """
        worker, part = self.worker, self.part
        named, read = worker.named[part.tensors], self.read
        anchors = flat.pieces(worker.anchor[part.entries], read)
        chosen = [t for t, (_, p) in enumerate(named) if id(p) in exact and read[t].numel()]
        if not chosen:
            return
        mean = flat.read([read[t] for t in chosen], device=worker.device)
        spans = flat.Spans.of_tensors([(named[t][0], read[t]) for t in chosen])
        try:
            yield from average(mean, replace(self.ctx(), spans=spans))
        except NonFiniteError:
            return  # The round finds it again, and does what `Watch` says.
        residuals, self._exact = worker.residuals()[part.tensors], chosen
        with in_place.uninterrupted(), worker.lock:
            self._before_overwriting()
            flat.write(mean, [anchors[t] for t in chosen])
            for t in chosen:
                if (residual := residuals[t]) is not None:
                    residual.zero_()
                if self.is_late:
                    self.params[t] = anchors[t].clone()
                else:
                    flat.write(anchors[t].view(-1), [read[t]])
        if worker.members.is_first:
            LOG.info(
                "round %d: the program has rewritten %r%s, so the workers exchange that "
                "uncompressed (%s)", self.number, flat.unwrapped_name(spans.names[0]),
                f" and {len(chosen) - 1} more tensors" * (len(chosen) > 1),
                format_size(mean.nbytes * worker.site.size),
            )  # fmt: skip

    def _exchange(self, began: RoundState, exchange: Exchange) -> CommCoroutine[PendingRound]:
        worker, settings, ctx = self.worker, self.worker.settings, self.ctx()
        updates = self._updates(began, exchange)
        if self.drift:
            updates = self._with_drift(updates)
        if self.note is not None:
            updates = self._with_note(updates, self.note)
        if (statistics := self.statistics) is None:
            pending = yield from updates
        else:
            pending, agreed = yield from statistics.beside(updates, self.shared, ctx)
            pending = replace(pending, shared=agreed)
        if min(worker.site.size, ctx.N) > 1 and settings.exchange.sync_mode == "synchronous":
            # A rank that has received all frames cannot know whether the others have. If one has
            # not, no rank applies the round.
            verdict = yield from decide({}, first_problem, ctx.address(ctx.rank, WATCH_PART), ctx.N)
            if verdict["problem"] is not None:
                raise FrameError(verdict["problem"])
        return pending

    def _with_drift(self, updates: CommCoroutine[PendingRound]) -> CommCoroutine[PendingRound]:
        pending, frames = yield from drift_beside(updates, self.drift, self._whole_ctx())
        return replace(pending, drifts=frames)

    def _with_note(
        self, updates: CommCoroutine[PendingRound], note: list[int]
    ) -> CommCoroutine[PendingRound]:
        if not self.worker.members.fixed:
            # Workers that come and go decide alone, each with the ranks of its site.
            return replace((yield from updates), noted=note)
        pending, noted = yield from note_beside(updates, note, self.ctx())
        return replace(pending, noted=noted)

    def _delta(self, began: RoundState) -> Difference:
        update = self.update
        if self.steps is not None and not self.is_late:
            update = self._evened(self.part.tensors)
        elif update is not None and any(other._restored for other in self.earlier):
            # When that round caught up, it put these local steps into the residual.
            update.zero_()
        if update is not None and self._exact:
            pieces = flat.pieces(update, self.read)
            zero_each([pieces[t] for t in self._exact])
        return Difference(began.anchor, self.read, self.weight, update)

    def _updates(self, began: RoundState, exchange: Exchange) -> CommCoroutine[PendingRound]:
        settings, ctx = self.worker.settings, self.ctx()
        if self.worker.change is None and not self.large:
            delta = self._delta(began)
        else:
            # The program may train other tensors now, so this rank sends no update of them.
            ctx, delta = replace(ctx, changed=True), Difference(began.anchor, [began.anchor])
        given = began, delta, exchange, settings.outer, ctx
        if settings.ledger is None:
            return PendingRound(began, (yield from exchange_updates(*given)))
        exchanged, entry = yield from recorded(*given)
        return PendingRound(began, exchanged, entry=entry)

    def _without_nonfinite(
        self, error: NonFiniteError, began: RoundState, exchange: Exchange, can_exclude: bool
    ) -> CommCoroutine[PendingRound]:
        """Repeats the round without the ranks that hold a NaN or an infinity, or skips it."""
        worker, ctx, settings = self.worker, self.ctx(), self.worker.settings
        worker.count_round(refused=True)
        excluded = yield from apply_policy(
            error, settings.watch, worker.refused, can_exclude, self._reset_inner, ctx
        )
        if excluded:
            if ctx.rank in excluded:
                self._write(began.anchor)
            without = self._updates(began, ExcludingRanks(exchange, excluded))
            try:
                return replace((yield from worker.fail_together(without)), dropped=excluded)
            except NonFiniteError as again:
                if worker.site.rank == 0:
                    LOG.warning("rank %d: %s. The round is skipped", ctx.rank, again)
        return PendingRound(began)

    def _reset_inner(self) -> int:
        # While local steps continue, `apply` does this once the round is applied.
        return 0 if self.is_late else reset_nonfinite_state(self.worker.inner)

    def _share_buffers(self) -> CommCoroutine[Tensor]:
        """Returns the values that the ranks agree on for the buffers that it moves."""
        worker = self.worker
        if not self.moves_buffers:
            return worker.shared.agreed
        mend = worker.settings.watch.nonfinite != "raise"
        return (yield from worker.shared.round(self.ctx(), mend, self.shared))

    def _cleared_at_drop(self) -> tuple[RoundState, bool]:
        """Returns the state to begin with, and whether its residual was cleared for this round."""
        state, before = self.part.of(self.worker.state), self.worker.lr
        fraction = self.worker.settings.clear_residual_at_drop
        dropped = fraction is not None and self.lr < before and self.lr <= fraction * before
        if not dropped or "residual" not in state.exchange_state:
            return state, False
        return _without_residual(state), True

    # Its result.

    def _commit(self, pending: PendingRound, share: float, counted: tuple[int, ...]) -> RoundReport:
        """Stores the round's result in the worker's state, and returns the round's report.

        Local steps that have waited find it in the model; those that have not, after `apply`.
        """
        worker, before = self.worker, self.worker.state
        self._before_overwriting()
        worker.monitor.before_round(before.anchor)
        if pending.exchanged is None:
            after = replace(pending.began, round=pending.began.round + 1)
        else:
            after = pending.exchanged.apply(share, to_params=not self.is_late)
            if worker.settings.state_in_parts and not pending.exchanged.in_place:
                # The new state may hold views of the old one, which `into` is about to overwrite.
                held, outer = (
                    {name: value.clone() for name, value in each.items()}
                    for each in (after.exchange_state, after.outer)
                )
                after = replace(after, exchange_state=held, outer=outer)
        if self.is_late or pending.skipped or worker.change is not None:
            self._write(after.anchor)
        else:
            self._holds_anchor()
        if pending.shared is not None and self.shares_buffers:
            if self.is_late:
                worker.shared.keep(pending.shared)
            else:
                worker.shared.write(pending.shared)
            if (statistics := self.statistics) is not None and not pending.skipped:
                statistics.sent()
        if pending.cleared:
            if not self.is_late:
                # Other fragments would else send their lead as something learned.
                worker.lead.give_up([p for _, p in worker.named], worker.residuals())
            before = _without_residual(before)
        worker.store(self.part.into(before, after), self.lr)
        if worker.settings.ledger is not None and pending.entry is not None:
            worker.settings.ledger.book(pending.entry)
        # The group may go on with rounds that have no further steps of this worker.
        local_steps, self.local_steps = self.local_steps, 0
        uplink, sent, received, lost, repairs, mended = (
            b - a for a, b in zip(counted, worker.stats.counters(), strict=True)
        )
        return RoundReport(
            before.round, local_steps, uplink, sent, received, pending.cleared, lost,
            repairs > 0, mended, pending.skipped, pending.dropped, held=pending.held,
        )  # fmt: skip

    def _write(self, anchor: Tensor) -> None:
        """Writes the anchor of its part into the parameters, or where a late round keeps them."""
        if self.is_late:
            moved = self.part.tensors if self.worker.members.catches_up else ALL
            # Views: a copy is made only if another round overwrites the anchor before `apply`.
            self.params[moved], self._views_anchor = flat.pieces(anchor, self.read), True
        else:
            flat.write(anchor, self.read)
        self._holds_anchor()

    def _holds_anchor(self) -> None:
        """Marks its update as used, so that a further attempt sends none."""
        self.steps = self.update = None
        if not self.is_late:
            self._written()

    def _written(self) -> None:
        """Notes that the model holds its result."""
        self.worker.lead.drop([p for _, p in self.worker.named[self.replaced]])
        self.worker.tracked.written()

    def _before_overwriting(self) -> None:
        """Copies the results of earlier rounds that still wait in the anchor to be applied."""
        for other in self.earlier:
            if other._views_anchor and (other.part is self.part or self.worker.members.catches_up):
                pairs = zip(other.whole, other.begun, strict=True)
                other.whole = [came if came is begun else came.clone() for came, begun in pairs]
                other.params, other._views_anchor = [], False

    def restore(self, read: Callable[[], RoundState], buffers: Tensor) -> None:
        """Takes the state of a worker that is ahead as this round's result.

        Args:
            read: returns that state; it may use the memory of this worker's own.
            buffers: (b,) float32, the model's shared buffers.
        """
        self._before_overwriting()
        self._restored = True
        self._holds_anchor()
        if not self.is_late:
            self.worker.restore(read(), buffers)
            return
        # Local steps continue; they are added to this state when the round is applied.
        self.worker.store(state := read())
        self.params, self._views_anchor = flat.pieces(state.anchor, self.params), True
        self.worker.shared.keep(buffers)

    def broadcast_in_site(self) -> CommCoroutine[None]:
        """Copies the part that each rank of this site has written to the site's other ranks."""
        site, at = self.worker.site, self.worker.at_site
        tensors = self.tensors
        if self.in_rows:
            self.whole = self.params
            writes = yield from share_changes(site, self._agreed_copies(), self.whole, at)
            self.worker.copies.unwritten.extend(writes)
            return
        yield from self.worker.share_residual(self.replaced)
        if not self.is_late:
            if site.size > 1:
                yield from site.broadcast_in_site([t for _, t in tensors], at)
                self._keep_copies([local(t) for _, t in tensors])
                self.worker.tracked.written()
            return
        came = self.params
        if self.moves_buffers:
            came = [*came, *flat.pieces(self.worker.shared.agreed, self.worker.shared.tensors)]
        self.whole = came
        if site.size > 1:
            self._views_anchor = False
            self.whole = [torch.empty_like(own, dtype=torch.float32) for own in self.begun]
            for (_, t), own, piece in zip(tensors, self.whole, came, strict=True):
                site.piece(t, own).copy_(piece)
            yield from site.broadcast_in_site([t for _, t in tensors], at, self.whole)
            self._keep_copies(self.whole)

    def _agreed_copies(self) -> list[tuple[Tensor, Tensor]]:
        of = self.worker.copies.memory_of
        return [(p, held) for _, p in self.trained if (held := of(p)) is not None]

    def _keep_copies(self, values: list[Tensor]) -> None:
        """Keeps these values of `tensors` as agreed, but not other fragments' local steps."""
        named = self.worker.named
        others = {id(p) for _, p in named} - {id(p) for _, p in named[self.replaced]}
        for (_, tensor), value in zip(self.tensors, values, strict=True):
            if id(tensor) not in others:
                self.worker.copies.keep([tensor], [value])

    def report_of_site(self, report: RoundReport) -> CommCoroutine[RoundReport]:
        """Returns one report for all ranks of this site together, the same on each of them.

        It also adds up the bytes of the ranks that share a link.

        Cost: 2 steps of about a hundred bytes inside the site, and 2 among a machine's workers.
        """
        worker = self.worker
        crossed = yield from of_machine(worker.members, worker.stats, report.round)
        # Sent under the finished round's number, so that nobody takes it for one of the next round.
        at = replace(worker.at_site, round=report.round)
        own = {**report.counts(), "crossed": crossed}
        infos = yield from all_in_site(own, worker.site, at)
        if any(info.keys() != own.keys() for info in infos):
            raise FrameError(f"in this site, round {report.round}: a rank's counts cannot be read")
        worker.stats.count_link(added(infos))
        return report.of_all(infos)

    def apply_in_site(self) -> CommCoroutine[None]:
        """Like `apply`, for a round `in_rows`; all ranks of this site run it."""
        worker, site, at = self.worker, self.worker.site, self.worker.at_site
        yield from worker.share_residual()
        # Whole rows also mend a copy that a program has written to on one rank.
        tensors, copies = zip(*self._agreed_copies(), strict=True)
        yield from site.broadcast_in_site(tensors, at, copies)
        worker.copies.unwritten.clear()
        with in_place.uninterrupted(), worker.moving():
            self.apply()
            yield from site.broadcast_in_site(tensors, at)
            worker.tracked.written()

    def apply(self) -> None:
        """Adds the local steps since it began to the round's result, in the model."""
        if self.part is self.worker.parts[-1]:
            self.worker.drift.apply()
        if not self.is_late:
            return
        worker, report = self.worker, self.report
        mend = report is not None and (report.skipped or bool(report.dropped))
        if mend:
            reset_nonfinite_state(worker.inner)
        # Under the lock, since a later round in the other thread may be about to overwrite `whole`.
        with in_place.uninterrupted(), worker.lock, worker.moving(self.trained):
            for (_, p), came, begun in zip(self.tensors, self.whole, self.begun, strict=True):
                if came is not begun:
                    flat.carry(
                        worker.site.piece(p) if self.in_rows else local(p), came, begun, mend
                    )
            self._views_anchor = False
            self._written()
        # Later rounds still refer to this one, and must not keep its copies alive.
        self.begun[:] = [copy.new_empty(0) for copy in self.begun]
        self.params, self.whole, self.earlier = [], [], []


def _without_residual(state: RoundState) -> RoundState:
    """Returns a state with zeros in place of its residual."""
    zeros = torch.zeros_like(state.exchange_state["residual"])
    return replace(state, exchange_state={**state.exchange_state, "residual": zeros})
