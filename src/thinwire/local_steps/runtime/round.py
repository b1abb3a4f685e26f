"""`Round`: one round of one worker, from the model as it was when the round began.

    round = Round.of(worker, number)     selects the tensors, and records their values
    yield from round.attempt(place)      exchanges updates, and stores the result; a group runs it
    round.apply()                        writes the result plus any later local steps to the model

If local steps wait for the round, it reads and writes the model itself, and copies no parameters. A
late round overlaps local steps, so it works on `LateCopies`. With `Evened`, a late round first
orthogonalizes its update, since the worker continues from a fraction of it; see
local_steps/worker/lead.py.

The ranks of a site may first hold a `SiteMeeting`, to divide the round's work among them.

A round that fails leaves the worker's state as it was. A group may attempt it more than once.

Source: Streaming DiLoCo (arXiv 2501.18512), with tau = late and alpha = 0.
Differs: training continues from the new anchor plus the steps since; the paper mixes models.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from thinwire.algorithm import in_place
from thinwire.algorithm.default_method.update import LocalSteps
from thinwire.algorithm.exchange import Exchange, RoundContext
from thinwire.algorithm.exchange.base import ExcludingRanks
from thinwire.algorithm.exchange.beside import elementwise_max, note_beside
from thinwire.algorithm.exchange.chain import average
from thinwire.algorithm.exchange.consensus import decide, first_problem
from thinwire.algorithm.exchange.failure import ModelChanged
from thinwire.algorithm.exchange.outcome import Outcome
from thinwire.algorithm.fragments import Fragment
from thinwire.algorithm.ledger import Entry, recorded
from thinwire.algorithm.nonfinite import apply_policy, reset_nonfinite_state
from thinwire.algorithm.one_round import Exchanged, RoundState, exchange_updates
from thinwire.algorithm.outer import Evened
from thinwire.algorithm.serialization.frame import WATCH_PART
from thinwire.algorithm.stats import HeldBack, RoundReport
from thinwire.base import flat
from thinwire.base.flat import ALL, Difference
from thinwire.base.host import Bytes
from thinwire.base.private_apis.torch import is_sharded, zero_each
from thinwire.base.schedules import Timed
from thinwire.base.streams import Context, has_streams
from thinwire.base.system import REAL, System
from thinwire.base.units import format_size
from thinwire.base.warning import log_warning
from thinwire.errors import FrameError, NonFiniteError
from thinwire.local_steps.runtime.clock import Stopwatch
from thinwire.local_steps.runtime.consistency import follow_changes
from thinwire.local_steps.runtime.late_copies import LateCopies
from thinwire.local_steps.runtime.non_iid import follow_updates
from thinwire.local_steps.runtime.site_meeting import SiteMeeting, report_of_site
from thinwire.local_steps.runtime.update import update_of
from thinwire.local_steps.worker.drift import drift_beside
from thinwire.local_steps.worker.membership import RankInGroup
from thinwire.local_steps.worker.site import Named, all_in_site, local
from thinwire.local_steps.worker.statistics import Statistics
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine
from thinwire.transport.ranks.work import Work

LOG = logging.getLogger("thinwire")


@dataclass(frozen=True, eq=False)
class PendingRound:
    """A finished round that is not committed yet, and can still be dropped.

    Args:
        began: the state of the round's fragment before the round.
        exchanged: the result of the exchange. None if the round is skipped: a value was not finite,
            so no worker's update is applied.
        shared: (b,) float32, the global values of the model's shared buffers; None if the ranks
            could not agree on them.
        cleared: whether the residual was cleared before the round.
        entry: the round's ledger entry, if there is a ledger.
        dropped: the ranks whose updates were left out, because they were not finite.
        held: the workers whose updates were scaled down; see `RoundReport`.
        noted: the elementwise maximum of the notes of this rank and its counterparts.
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
    """A round that has begun: it exchanges one worker's update, and commits the result.

    Only its own methods assign its fields.

    Args:
        worker: the worker that runs the round.
        number: the round's number.
        local_steps: the number of local steps since the previous round.
        called: whether `sync()` started the round, rather than the H-th local step.
        left: the number of local steps until the round is applied; above 0 only if it is late.
        lr: the learning rate when the round began.
        taken: the number of local steps since the round began.
        late: the copies that a late round works on; empty if local steps wait for the round.
        work: the round's communication, which may overlap local steps.

    Attributes:
        shared: (b,) float32, the shared buffers when the round began; None to read the model.
        meeting: how the ranks of this site divide the round's work.
        earlier: the late rounds that were still in flight when this round began.
        took: the time from the round's start to its end.
        coding: the part of that time not spent waiting for other workers.
        transferred: the seconds of waiting that were spent moving updates to and from a store.
        place: this worker's rank in the last attempt.
        steps: the weight decay and the writes since the last round, if the update is
            orthogonalized.
        large: the ids of the tensors to which the script has made a large write.
        edited: whether the script wrote to the model before both this round and the previous one.
        has_gradient: False if the last step's gradients are known to be zero.
        update: the orthogonalized update of a late round, until the round has used it.
        drift: this rank's frame for `Drift`, if it sends one.
        lengths: the norms of the mean gradients, if this rank corrects them but sends no frame.
        note: numbers that this rank sends to all others with its update; None for none.
        has_times: whether the note begins with the times of a `Pacer`.
        disturbed: whether the round waited for an unavailable worker or store. Its duration then
            says nothing about the link.
        is_delayed: whether the round began during a step that counts as several.
        noted: the elementwise maximum of all ranks' notes, once the round has ended.
        report: the round's report; None if the others ran the round without this worker.
    """

    worker: Worker
    number: int
    local_steps: int
    called: bool = False
    left: int = 0
    lr: float = 0.0
    taken: int = 0
    late: LateCopies = field(default_factory=LateCopies)
    work: Work[RoundReport | None] = field(default_factory=lambda: Work.ended(None))
    shared: Tensor | None = None
    meeting: SiteMeeting = field(default_factory=SiteMeeting)
    earlier: list[Round] = field(default_factory=list)
    took: Stopwatch = field(default_factory=Stopwatch)
    coding: Stopwatch = field(default_factory=Stopwatch)
    transferred: float = 0.0
    place: RankInGroup | None = None
    steps: LocalSteps | None = None
    large: list[int] = field(default_factory=list)
    edited: bool = False
    has_gradient: bool = True
    update: Tensor | None = None
    drift: bytes = b""
    lengths: list[Tensor] = field(default_factory=list)
    note: list[int] | None = None
    has_times: bool = False
    disturbed: bool = False
    is_delayed: bool = False
    noted: list[int] | None = None
    report: RoundReport | None = None
    _exact: list[int] = field(default_factory=list, init=False)
    _restored: bool = field(default=False, init=False)

    @staticmethod
    def of(
        worker: Worker,
        number: int,
        local_steps: int,
        late: int,
        called: bool,
        meets: bool = False,
        system: System = REAL,
    ) -> Round:
        """Begins a round; a late round copies the tensors that it reads.

        With `meets`, the ranks of this site `meet` first if the round is late. The round is timed
        by the clock of `system`.
        """
        round = Round(worker, number, local_steps, called, late, worker.learning_rate())
        round.took = Stopwatch(system.monotonic)
        round.coding = Stopwatch(system.monotonic)
        named = worker.named[round.part.tensors]
        written, large, round.edited = worker.writes.edits.take(named)
        round.large = large if worker.writes.agrees_on_edits(worker.settings) else []
        if isinstance(worker.settings.outer, Evened):
            round.steps = LocalSteps(worker.inner_watch.take_decays(named), written)
        if round.part is worker.parts[-1] and worker.sends_gradients:
            round.drift = worker.drift.frame(round._whole_ctx())
        elif worker.drift.has_begun and round.part is worker.parts[-1]:
            round.lengths = worker.drift.gradient_lengths()
        if isinstance(shared := worker.shared, Statistics):
            round.shared = shared.read()
            if worker.has_others and worker.change is None:
                shared.look_at_others(can_average=worker.is_synchronous)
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
        if round.meeting.in_rows:
            round.late = LateCopies.of_rows(worker)
        elif late:
            round.late = LateCopies.of_tensors(worker, round.tensors, round.trained)
        return round

    def meet(self) -> CommCoroutine[None]:
        """Holds the site's meeting, which also decides how late the round is."""
        assert self.steps is not None
        self.left = yield from self.meeting.hold(
            self.worker, self.number, self.steps, self.left, bool(self.large),
            self.moves_buffers,
        )  # fmt: skip

    def _evened(self, tensors: slice, leads: bool = False) -> Tensor | None:
        assert self.steps is not None
        ends, divided = self.late.begun, self.meeting.end_division()
        return update_of(self.worker, self.number, tensors, self.steps, ends, leads, divided)

    # Methods that the runner and the group call.

    def schedule(
        self,
        run: CommCoroutine[RoundReport | None],
        earlier: Iterable[Round],
        times: Sequence[int],
        numbers: Sequence[int],
    ) -> None:
        """Sets the round's `work`, without starting it.

        Args:
            run: the coroutine in which the group runs this round.
            earlier: the late rounds that are still in flight.
            times: the measurements of a `Pacer` to send with the update.
            numbers: additional numbers to send with the update.
        """
        self.work, self.earlier = Work(run), list(earlier)
        self.note, self.has_times = [*times, *numbers] or None, bool(times)

    def count_step(self, has_run: bool = True) -> None:
        """Counts a local step since the round began.

        Args:
            has_run: False if the step took no time. It then does not decrease `left`.
        """
        self.taken, self.left = self.taken + 1, self.left - has_run
        self.is_delayed |= not has_run

    def check_gradient(self) -> None:
        """Sets `has_gradient`. On a GPU this synchronizes with the device."""
        grads = [p.grad for _, p in self.trained if p.grad is not None]
        self.has_gradient = not grads or any(g.is_sparse or local(g).any() for g in grads)

    def mark_disturbed(self) -> None:
        """Records that the round has waited for an unavailable worker or store."""
        self.disturbed = True

    def set_transferred(self, seconds: float) -> None:
        """Records the seconds spent transferring updates, as measured by a store's client."""
        self.transferred = seconds

    def forget_local_steps(self) -> None:
        """Omits the local steps from the round's report, after they were added to the residual."""
        self.local_steps = 0

    def set_report(self, report: RoundReport | None) -> None:
        """Replaces the report, for a group that knows more than `attempt` does."""
        self.report = report

    def own_stream(self) -> Context | None:
        """Returns the stream for a late round; None if it must use the local steps' stream."""
        worker, state = self.worker, self.worker.state
        # Other kinds of rounds allocate and free more tensors that local steps use meanwhile.
        simple = len(worker.parts) == 1 and worker.settings.ledger is None
        if not (simple and has_streams(worker.device)) or self.moves_buffers:
            return None
        held = (self.update, state.anchor, *state.exchange_state.values(), *state.outer.values())
        held += tuple(self.lengths[:1])  # They are views of one tensor.
        return worker.lock.second_stream(worker.device, (t for t in held if t is not None))

    # The tensors that the round reads and writes.

    @property
    def is_late(self) -> bool:
        """Whether the round overlaps local steps."""
        return bool(self.late.begun)

    @property
    def in_rows(self) -> bool:
        """Whether a site's ranks each hold only their rows, and must apply the round together."""
        return self.late.in_rows

    @property
    def part(self) -> Fragment:
        """The fragment of the model that this round exchanges."""
        return self.worker.parts[self.number % len(self.worker.parts)]

    @property
    def exchanges_buffers(self) -> bool:
        """Whether this round also exchanges the model's shared buffers.

        The last fragment's round does. If workers may catch up, every round does: a worker that
        catches up receives all buffers.
        """
        return self.part is self.worker.parts[-1] or self.worker.members.catches_up

    @property
    def statistics(self) -> Statistics | None:
        """The model's running statistics, if it has any and this round exchanges them."""
        shared = self.worker.shared
        return (
            shared if isinstance(shared, Statistics) and shared and self.exchanges_buffers else None
        )

    @property
    def moves_buffers(self) -> bool:
        """Whether the round treats buffers like parameters, for "average" and "broadcast"."""
        return self.exchanges_buffers and self.worker.settings.shares_all_buffers

    @property
    def tensors(self) -> Named:
        """The parameters that the round writes to, then the buffers that it exchanges."""
        shared = self.worker.shared
        buffers = zip(shared.spans.names, shared.whole, strict=True) if self.moves_buffers else ()
        return [*self.trained, *buffers]

    @property
    def trained(self) -> Named:
        """The parameters among `tensors`."""
        named = self.worker.named
        return named if self.worker.members.catches_up else named[self.part.tensors]

    @property
    def replaced(self) -> slice:
        """The slice of the worker's tensors for which the round has a result."""
        return ALL if self._restored else self.part.tensors

    @property
    def read(self) -> list[Tensor]:
        """This rank's parts of the fragment's parameters, as they were when the round began."""
        if not self.is_late:
            return self.worker.site.pieces(self.worker.named[self.part.tensors])
        # If the worker may catch up, the copies cover all fragments.
        params = self.late.params
        return params[self.part.tensors] if self.worker.members.catches_up else params

    @property
    def weight(self) -> float:
        """The factor on this worker's update in this round; see `Timed`."""
        H = self.worker.settings.H
        return H.weight(self.local_steps) if isinstance(H, Timed) else 1.0

    def ctx(self) -> RoundContext:
        """Returns the round's context: this worker's rank and key, and the agreed settings."""
        return self.worker.ctx(self.part, self.called, self.place)

    def _whole_ctx(self) -> RoundContext:
        """Returns the round's context for all tensors, even while earlier rounds are in flight."""
        ctx = self.worker.ctx(called=self.called)
        return replace(ctx, round=self.number, key=self.worker.key(self.number))

    def copies(self) -> Named:
        """Returns the parameters that must be equal on all ranks of this site, or checksums."""
        if self.in_rows:
            return self.meeting.checksums
        now = self.late.begun or [local(p) for _, p in self.trained]
        pairs = zip(self.trained, now, strict=False)
        return [(name, held) for (name, p), held in pairs if not is_sharded(p)]

    def learned(self) -> Difference:
        """Returns the local update of all parameters, as of the start of the round."""
        worker, update = self.worker, self.update
        lacks = update is None or len(worker.parts) > 1
        if self.steps is not None and lacks and not self.in_rows:
            update = self._evened(ALL)
            if update is not None and self.update is not None:
                update[self.part.entries] = self.update
        params = self.late.params if self.is_late else worker.params
        return Difference(worker.anchor, params, self.weight, update)

    # The round's communication, which may run in another thread than the local steps.

    def attempt(
        self,
        place: RankInGroup | None = None,
        exchange: Exchange | None = None,
        confirm: Callable[[PendingRound], CommCoroutine[PendingRound]] | None = None,
        share: float = 1.0,
        replays: bool = False,
    ) -> CommCoroutine[RoundReport]:
        """Exchanges updates, commits the result to the worker's state, and returns the report.

        Args:
            place: this worker's rank among the workers that take part; None for its usual one.
            exchange: an exchange to use instead of the one in the settings.
            confirm: runs between exchange and commit, and returns the round to commit. If it raises
                an error, the worker is left unchanged.
            share: the fraction of the direction that the outer step gets.
            replays: whether this applies a round that the worker has missed. Each rank of a site
                then gets only its own elements; call `broadcast_in_site` after the last replay.

        Raises:
            ConfigError: the ranks' scripts have made different changes since the last round.
        """
        self.place = place
        before, exchange = self.worker.stats.counters(), exchange or self.worker.settings.exchange
        pending = yield from self.coding.between_requests(self._exchange_or_skip(exchange))
        if pending is None:
            # All ranks have just adopted the script's change to the model, so run the round again.
            pending = yield from self._exchange_or_skip(exchange)
        assert pending is not None
        if confirm is not None:
            pending = yield from confirm(pending)
        with self.coding.running():
            self.report = yield from self._conclude(pending, share, before, replays)
            yield from self._follow_updates(pending)
        return self.report

    def _conclude(
        self, pending: PendingRound, share: float, before: tuple[int, ...], replays: bool
    ) -> CommCoroutine[RoundReport]:
        """Commits the round, and sends its result and its report to this site's other ranks."""
        # A script that catches Ctrl-C and saves must not find half of a round applied.
        with in_place.uninterrupted(), self.worker.lock:
            report = self._commit(pending, share, before)
        if not replays:
            yield from self.broadcast_in_site()
        yield from self._watch(report.round)
        if pending.drifts:
            yield from self._take_drifts(pending.drifts)
        report = yield from report_of_site(self.worker, report)
        if pending.noted is not None:
            site, at = self.worker.site, replace(self.worker.at_site, round=report.round)
            infos = yield from all_in_site({"noted": pending.noted}, site, at)
            self.noted = elementwise_max([info["noted"] for info in infos])
        return report

    def _follow_updates(self, pending: PendingRound) -> CommCoroutine[None]:
        worker, outcome = self.worker, pending.exchanged and pending.exchanged.result
        usable = len(worker.parts) == 1 and not pending.dropped and isinstance(outcome, Outcome)
        if usable and worker.compares_updates:
            assert isinstance(outcome, Outcome)
            at = replace(worker.at_site, round=pending.began.round)
            yield from follow_updates(worker, outcome, self.lengths, at)

    def _take_drifts(self, frames: Sequence[Bytes]) -> CommCoroutine[None]:
        worker, at = self.worker, replace(self.worker.at_site, round=self.number)
        yield from worker.drift.take(frames, self._whole_ctx(), at)

    def _watch(self, number: int) -> CommCoroutine[None]:
        """Updates the damping with the new anchor, and logs if the run diverges."""
        worker, at = self.worker, replace(self.worker.at_site, round=number)
        method = worker.method if worker.shapes_updates else None
        if method is not None and worker.site.size > 1 and not worker.members.fixed:
            # The ranks need equal step sizes, but only some may have received a new ratio so far.
            infos = yield from all_in_site({"ratio": method.step_ratio}, worker.site, at)
            method = replace(method, step_ratio=infos[0]["ratio"])
        found = yield from worker.monitor.after_round(
            worker.anchor, method, worker.settings, worker.site, at, self.lr
        )
        # Log on every machine, since its owner may see no other log.
        if found and worker.site.rank == 0:
            log_warning("diverging", "rank %d, round %d: %s", self.ctx().rank, number, found)

    def _exchange_or_skip(self, exchange: Exchange) -> CommCoroutine[PendingRound | None]:
        """Runs the exchange; if a value is not finite, applies the policy of `Watch`.

        Returns:
            None if the ranks first had to adopt a script's change to the model; call it again.
        """
        worker, settings = self.worker, self.worker.settings
        began, cleared = self._cleared_at_drop()
        shared = unsent = None
        statistics = self.statistics
        try:
            shared = yield from worker.fail_together(self._agree_on_buffers())
            pending = yield from worker.fail_together(self._exchange(began, exchange))
            if statistics is not None and pending.shared is not None:
                shared = yield from statistics.in_site(pending.shared, worker.at_site)
            worker.count_round(refused=False)
        except ModelChanged:
            drift = worker.drift
            self.meeting.end_division()
            differ, exact = yield from follow_changes(worker, self.large, self.is_late)
            self.large, self.drift = [], self.drift if worker.drift is drift else b""
            self.lengths = self.lengths if worker.drift is drift else []
            if differ:
                # The update leads to weights that the script chose, so it is not orthogonalized.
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
        """Sets the anchor of these tensors to the workers' exact mean, and clears their residual.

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
            return  # The exchange finds the value again, and applies the policy of `Watch`.
        residuals, self._exact = worker.residuals()[part.tensors], chosen
        with in_place.uninterrupted(), worker.lock:
            self._before_overwriting()
            flat.write(mean, [anchors[t] for t in chosen])
            for t in chosen:
                if (residual := residuals[t]) is not None:
                    residual.zero_()
                if self.is_late:
                    self.late.params[t] = anchors[t].clone()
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
        if self.worker.change is None and not (self.large or self.worker.announces_unlike_data):
            delta = self._delta(began)
        else:
            # The script may train other tensors now, so this rank sends no update for them.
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
                    log_warning("non-finite", "rank %d: %s. The round is skipped", ctx.rank, again)
        return PendingRound(began)

    def _reset_inner(self) -> int:
        # While local steps continue, `apply` does this once the round is applied.
        return 0 if self.is_late else reset_nonfinite_state(self.worker.inner)

    def _agree_on_buffers(self) -> CommCoroutine[Tensor]:
        """Exchanges the shared buffers if this round should, and returns their global values."""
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

    # The round's result.

    def _commit(self, pending: PendingRound, share: float, counted: tuple[int, ...]) -> RoundReport:
        """Stores the round's result in the worker's state, and returns the round's report.

        A blocking round also writes the result into the model. For a late round, `apply` does that.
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
        if pending.shared is not None and self.exchanges_buffers:
            if self.is_late:
                worker.shared.keep(pending.shared)
            else:
                worker.shared.write(pending.shared)
            if (statistics := self.statistics) is not None and not pending.skipped:
                statistics.sent()
        if pending.cleared:
            if not self.is_late:
                # Otherwise the other fragments would send their lead as a local update.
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
        """Writes the fragment's anchor into the parameters, or into a late round's copies."""
        if self.is_late:
            moved = self.part.tensors if self.worker.members.catches_up else ALL
            self.late.view_anchor(anchor, moved)
        else:
            flat.write(anchor, self.read)
        self._holds_anchor()

    def _holds_anchor(self) -> None:
        """Marks the round's update as used, so that another attempt sends no update."""
        self.steps = self.update = None
        if not self.is_late:
            self._written()

    def _written(self) -> None:
        """Records that the model holds the round's result."""
        self.worker.lead.drop([p for _, p in self.worker.named[self.replaced]])
        self.worker.tracked.written()

    def _before_overwriting(self) -> None:
        """Copies the results of earlier rounds that still wait in the anchor to be applied."""
        for other in self.earlier:
            if other.part is self.part or self.worker.members.catches_up:
                other.late.detach_from_anchor()

    def restore(self, read: Callable[[], RoundState], buffers: Tensor) -> None:
        """Adopts the state of a worker that is ahead as this round's result.

        Args:
            read: returns that state; it may reuse the memory of this worker's own state.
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
        self.late.view_restored(state.anchor)
        self.worker.shared.keep(buffers)

    def broadcast_in_site(self) -> CommCoroutine[None]:
        """Copies the part that each rank of this site has written to the site's other ranks."""
        worker, site, tensors = self.worker, self.worker.site, self.tensors
        if self.in_rows:
            yield from self.late.broadcast_rows(worker)
            return
        yield from worker.gather_residual_in_site(self.replaced)
        if self.is_late:
            yield from self.late.gather_result(worker, tensors, self.moves_buffers)
            if site.size > 1:
                self._keep_copies(self.late.whole)
        elif site.size > 1:
            yield from site.broadcast_in_site([t for _, t in tensors], worker.at_site)
            self._keep_copies([local(t) for _, t in tensors])
            worker.tracked.written()

    def _keep_copies(self, values: list[Tensor]) -> None:
        """Stores these values of `tensors` as global, except in fragments with local steps."""
        named = self.worker.named
        others = {id(p) for _, p in named} - {id(p) for _, p in named[self.replaced]}
        for (_, tensor), value in zip(self.tensors, values, strict=True):
            if id(tensor) not in others:
                self.worker.copies.keep([tensor], [value])

    def apply(self) -> None:
        """Writes the round's result, plus the local steps since it began, into the model."""
        if self.part is self.worker.parts[-1]:
            self.worker.drift.apply()
        if not self.is_late:
            return
        worker, report = self.worker, self.report
        mend = report is not None and (report.skipped or bool(report.dropped))
        if mend:
            reset_nonfinite_state(worker.inner)
        # This waits for the lock: a later round in the other thread may overwrite the result.
        with in_place.uninterrupted(), worker.lock, worker.moving(self.trained):
            self.late.add_to_model(self.tensors, worker.site, mend)
            self._written()
        # Later rounds still refer to this one, and must not keep its copies alive.
        self.late.free()
        self.earlier = []


def _without_residual(state: RoundState) -> RoundState:
    """Returns a state with zeros in place of its residual."""
    zeros = torch.zeros_like(state.exchange_state["residual"])
    return replace(state, exchange_state={**state.exchange_state, "residual": zeros})
