"""RoundRunner: when the rounds of a worker begin and end between its local steps.

    local steps   ....|....|....|....        late=2: a round is applied two steps after it began
    on the wire        ==a   ==b   ==a       fragments=2: parts a and b take turns

    LocalSGD.step() -> local_step_done() -> steps_beside() -> _begin(), which makes a `Round`

By default local steps wait for each round. A late one runs in a thread. The coroutines here yield
messages to send and to receive, and pieces of work; transport/run.py and transport/work.py carry
them out.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial
from typing import Any, TypeVar

from thinwire.algorithm.stats import RoundReport, Stats
from thinwire.base.log import LOG
from thinwire.base.schedules import Timed
from thinwire.errors import ConfigError, TransportError
from thinwire.exchange.consensus import Info
from thinwire.outer import Evened
from thinwire.replica.worker import Worker
from thinwire.runtime.clock import RoundClock
from thinwire.runtime.evened import take_lead
from thinwire.runtime.from_peer import name_counters, take_from_peer
from thinwire.runtime.group import Group
from thinwire.runtime.pacer import NUMBERS, Pacer
from thinwire.runtime.placement import place
from thinwire.runtime.position import Position, steps_of
from thinwire.runtime.progress import Progress
from thinwire.runtime.resume import MARK, Loaded, compare_loaded, keep_what_fits
from thinwire.runtime.round import Round
from thinwire.runtime.state_dict import (
    ORIGIN,
    cut_for_site,
    is_of_another_shard,
    is_plain,
    load,
    load_inner,
    origin_of,
    save,
    take_mark,
)
from thinwire.runtime.transfer import share_inner_in_site
from thinwire.transport import CommCoroutine
from thinwire.transport.work import Await, Begin, Work, WorkCoroutine, WorkThread, inline

R = TypeVar("R")
COMPARISON = -2
"""Given to `on_wait` in place of a round, before the ranks compare from where they continue."""
SAVED = ("lr", "local_steps", "left", "taken")
"""The numbers of a round on its way that `state_dict` holds, besides its own."""


class RoundRunner:
    """Runs the rounds of one worker between its local steps.

    `LocalSGD` has one. The code that steps the inner optimizer calls `local_step_done` after it.

    Args:
        worker: a worker that has joined its group.
        group: that group.
        on_round: called with a `RoundReport` after each round.

    Attributes:
        before_round: called before each round.
        on_begin: called then, too; `before_round` belongs to the program.
        on_applied: called with the `RoundReport`, too; `on_round` belongs to the program.
        on_wait: called with the number of a round before the program waits for it.
        on_meeting: called at a meeting: a local step at which the ranks of a site need each other,
            to begin a round or to apply one together.
        since_meeting: local steps since the last meeting.
        on_peer_lost: called with a `TransportError`, before it is raised.
        note: given a round's number, returns the numbers that travel with it to all ranks, or None.
            All ranks must set it, and return None in the same rounds.
        noted: the largest of all ranks' numbers in the last round that was applied with any.
        local: local steps since the last round began.
        clock: measures the time since then, for `Timed`.
        pacer: measures steps and rounds, for `H="auto"` and `late="auto"`.
        progress: adds up bytes and waits, and logs them now and then.
        loaded: what this rank has loaded, until the ranks have compared that.
    """

    def __init__(
        self, worker: Worker, group: Group, on_round: Callable[[RoundReport], None] | None
    ) -> None:
        self.worker, self.group, self.on_round = worker, group, on_round
        self.before_round: Callable[[], None] | None = None
        self.on_begin: list[Callable[[], None]] = []
        self.on_applied: list[Callable[[RoundReport], None]] = []
        self.on_wait: Callable[[int], None] = lambda round: None
        self.on_meeting: Callable[[], None] = lambda: None
        self.since_meeting = 0
        self.on_peer_lost: list[Callable[[Exception], None]] = []
        self.note: Callable[[int], list[int] | None] | None = None
        self.noted: list[int] | None = None
        self.local, self.clock, self.pacer = 0, RoundClock(), Pacer(worker)
        self.progress = Progress(worker, group)
        self._on_way: deque[Round] = deque()
        self._position, self._in_rows = Position(), False
        self.loaded: Loaded | None = None
        self._loaded = self._compared = self._lacks = self._trainer_counts = False
        self._origin = origin_of(worker) if worker.members.fixed else ""
        # Neither function refers to this object: else it, and its connections, would not be freed
        # at once.
        self._thread = WorkThread(worker.run_coroutine, worker.abort)

    # Local steps, and the rounds that begin and end between them.

    def run_coroutine(self, coroutine: CommCoroutine[R]) -> R:
        """Runs a coroutine of this worker, after the rounds that have begun."""
        return self._run(coroutine)

    def _run(self, coroutine: WorkCoroutine[R]) -> R:
        worker = self.worker
        try:
            return worker.members.run_coroutine(self._thread.beside(coroutine), worker.stats)
        except TransportError as error:
            if worker.summary is not None:
                worker.summary.lost_after = worker.stats.rounds
            for call in self.on_peer_lost:
                call(error)
            raise

    def notice_changes(self) -> None:
        """Finds what the program has changed in the model since the last local step.

        Raises:
            ConfigError: the workers of this group cannot take the change over, or not now.
        """
        worker, fresh = self.worker, self.worker.tracked.fresh
        if fresh or not worker.ahead or self._loaded:
            worker.check_frozen(agreed=True)
        self._loaded = False
        edits = worker.edits
        # Only before a round on time: the ranks of a site may not all find a change in their rows.
        looks = edits.last and edits.alike and worker.agrees_on_edits and not self._late_now()
        edited = edits.last if looks else ()
        change = worker.tracked.look(worker.state.anchor, not worker.ahead, worker.change, edited)
        if change is None or change is worker.change:
            return
        if self._on_way and worker.settings.stages:
            # The program has not asked for overlap, and cannot know that a round is on its way.
            worker.tracked.look_again()
            if self.applies_in_site:
                self.compare_start()  # After a resume, this rank alone may know of the round.
            if self._on_way:
                self._run(self._apply_oldest())
            self.notice_changes()
            return
        try:
            self.group.model_changed(worker, change, fresh)
        except ConfigError:
            # Else a program that catches the error would send its change as an update.
            worker.tracked.look_again()
            raise

    @property
    def must_compare(self) -> bool:
        """Whether `compare_start` would wait for the other ranks."""
        # A rank that has loaded nothing cannot know whether the others have.
        due = self.loaded is not None or (not self._compared and self.worker.has_others)
        return due and self.worker.members.fixed

    def compare_start(self) -> None:
        """Compares with all ranks from where they continue: at the start, and after a load.

        Raises:
            ConfigError: they have loaded different checkpoints; on every rank.
        """
        worker = self.worker
        if self.must_compare:
            self.on_wait(COMPARISON)
            # Not counted, so that a resumed run has the counts of one that never stopped.
            worker.members.run_coroutine(self.compare_coroutine(), Stats())
        self.loaded, self._compared = None, True

    def compare_coroutine(self) -> CommCoroutine[None]:
        """Like `compare_start`, as a coroutine; it always compares."""
        worker = self.worker
        verdict = yield from self._compare(self._lacks)
        if "mark" in verdict:
            worker.inner.param_groups[0][MARK] = verdict["mark"]
            self.resume_from_mark(self.loaded.why if self.loaded else "")
            verdict = yield from self._compare(False)
        if "chain" in verdict:
            save = partial(self.state_dict, copies=False)
            yield from take_from_peer(worker, verdict["chain"], save, self.load_state_dict)
            if not self._trainer_counts:
                name_counters(worker, verdict, self.begun, self.position)
            verdict = yield from self._compare(False)
        self._take_method(verdict.get("method", {}))
        loaded, self.loaded, self._compared, self._lacks = self.loaded, None, True, False
        if "lost" in verdict:
            yield from self._continue_after_loss(loaded, verdict["inner"])
        if worker.site.size > 1:
            # A rank's state has only its own rows of the agreed model and of the residual.
            yield from worker.share_agreed()
            yield from worker.share_residual()
            yield from worker.monitor.agree_in_site(worker.site, worker.at_site)

    def _continue_after_loss(self, loaded: Loaded | None, inner: bool) -> CommCoroutine[None]:
        """Continues although some rank lacks its own state.

        Args:
            loaded: what this rank has loaded.
            inner: whether some rank has loaded only the inner optimizer's state.
        """
        worker = self.worker
        if inner or worker.site.size > 1 or not worker.settings.in_step:
            # Not all ranks can keep local steps, so none does.
            self.drop_local_steps()
            if loaded is not None and loaded.kind != "inner" and worker.settings.in_step:
                worker.write_anchor()
            worker.edits.ignores_next = True
            yield from worker.broadcast_in_site()
            yield from share_inner_in_site(worker)
        keep_what_fits(worker)
        worker.drift.load_state_dict({}, ())
        if not worker.settings.in_step:
            self.local, self._position = 0, Position(0, self.position)

    def _compare(self, lacks: bool) -> CommCoroutine[Info]:
        steps = self.position - self.local
        return compare_loaded(self.worker, self.loaded, self.begun, self.local, steps, lacks)

    def _take_method(self, method: Info) -> None:
        """Continues with the settings and the schedule that the ranks have loaded."""
        self.worker.resume_as(method)
        if "stages" in method and (stages := self.worker.settings.auto_stages):
            self.worker.follow(stages.then(method["stages"]))
            self.count_from(self.begun, method["steps"])

    def trainer_resumes(self, lacks: bool) -> None:
        """Notes that a trainer resumes, with its own step, schedule and place in the data.

        Args:
            lacks: whether this rank has found no state of its rounds, and needs a peer's.
        """
        self._trainer_counts, self._lacks = True, lacks
        self._compared = self._compared and not lacks

    def drop_local_steps(self) -> None:
        """Forgets that the model holds local steps, after other weights have replaced them."""
        self._thread.finish()
        self._forget_on_way()
        self.worker.all_sent()
        self.worker.tracked.look_again()

    def _forget_on_way(self) -> None:
        """Counts the late rounds that have run, and that no local step will apply."""
        for round in self._on_way:
            if round.report is not None:
                self._count(round.report)
        self._on_way.clear()

    def _count(self, report: RoundReport) -> None:
        worker = self.worker
        N = worker.members.N if worker.members.fixed else 0
        worker.stats.count_round(worker.spans.d, N, report.local_steps, worker.dense_bytes())

    def return_to_agreed(self) -> None:
        """Puts the agreed model into the parameters, so that the next round sends no local step."""
        self.finish_begun()
        for round in self._on_way:
            round.begun[:] = round.whole
        self.worker.write_agreed()
        self.worker.lead.shares.clear()

    def count_local_step(self) -> bool:
        """Counts a local step; returns whether a round is due."""
        worker, due = self.worker, self.worker.settings.due
        self.local += 1
        worker.shared.follow_assigned()
        worker.stepped()
        for each in self._on_way:
            each.taken, each.left = each.taken + 1, each.left - 1
        over = self.clock.is_over(worker)
        over = over or (due is not None and due(self.local))
        return over or self.local >= self._steps_of_round()

    def local_step_done(self) -> None:
        """Counts a local step, applies rounds that are over, and begins those that are due."""
        self.pacer.step_ends()
        self.progress.step_ends()
        over = self.count_local_step()
        self.since_meeting += 1
        if over or any(round.in_rows and round.left <= 0 for round in self._on_way):
            self.on_meeting()
            self.since_meeting = 0
        self._run(self.steps_beside(over))
        self.pacer.step_begins()

    def steps_beside(self, over: bool) -> WorkCoroutine[None]:
        """Applies the rounds that are over, and begins those that are due.

        Args:
            over: whether a round is due.
        """
        worker = self.worker
        if self._on_way and isinstance(worker.settings.H, Timed):
            # The step that applies a round never begins the next. Else a loop that ends at a number
            # of rounds would end with one more on its way on some ranks, and not on others.
            if over or self._applies_timed_round():
                yield from self._apply_oldest()
            return
        while self._on_way and self._on_way[0].left <= 0:
            yield from self._apply_oldest()
        take_lead(worker, self.applied, [round.part for round in self._on_way])
        if not over and worker.settings.exchange.sync_mode == "scheduled":
            state = worker.state
            served = worker.settings.exchange.serve_step(
                state.anchor, state.exchange_state, worker.ctx()
            )
            worker.store(replace(state, exchange_state=(yield from served)))
        while over:
            yield from self._begin(self._late_now())
            # If H is less than the fragments, several of them are due at one step.
            over = len(worker.parts) > 1 and self.local >= self._steps_of_round()
        if self._in_rows:
            worker.lead.release()

    def sync(self) -> None:
        """Applies the rounds on their way, then runs one of each fragment."""
        self._run(self._sync(called=True))

    def sync_coroutine(self, called: bool = True) -> CommCoroutine[None]:
        """Like `sync`, as a coroutine.

        Args:
            called: whether `sync()` started this round, and not the H-th local step.
        """
        return inline(self._sync(called))

    def _sync(self, called: bool) -> WorkCoroutine[None]:
        self.worker.shared.follow_assigned()
        while self._on_way:
            yield from self._apply_oldest()
        for _ in self.worker.parts:
            yield from self._begin(0, called)
        self.worker.all_sent()

    def finish(self, written: bool) -> None:
        """Runs what is left to do, so that all ranks end with one model.

        Args:
            written: whether the program has put other weights into the model since the last step.
        """
        self.finish_begun()
        with self.worker.moving():
            kept = self.group.keep_written(self.worker, written)
        if not kept:
            if self.worker.ahead:
                self.sync()
            return
        if any(round.in_rows for round in self._on_way):
            self.run_coroutine(self.worker.share_residual())
        # The results of late rounds are older than these weights.
        self._forget_on_way()
        self._position.steps += self.local
        self.local = 0
        if self.worker.summary is not None:
            self.worker.summary.forget_start()

    @property
    def is_exchanging(self) -> bool:
        """Whether a late round is still on the wire."""
        return any(not round.work.is_completed() for round in self._on_way)

    @property
    def applies_in_site(self) -> bool:
        """Whether a round is on its way that all ranks of this site must apply together."""
        return any(round.in_rows for round in self._on_way)

    @property
    def until_meeting(self) -> int:
        """Local steps up to the next meeting, with that step itself."""
        applies = [round.left for round in self._on_way if round.in_rows]
        return max(1, min([self._steps_of_round() - self.local, *applies]))

    def finish_begun(self) -> None:
        """Waits for the rounds on their way to end; later local steps apply them as usual."""
        if self.is_exchanging:
            self.on_wait(self.begun - 1)
        self._thread.finish()

    def leave(self) -> None:
        """Leaves the group, once the rounds on their way have ended."""
        self._thread.finish()
        self.group.leave(self.worker)
        self.group.release()

    @property
    def applied(self) -> int:
        """Rounds whose result is in the model."""
        return self._on_way[0].number if self._on_way else self.worker.round

    @property
    def begun(self) -> int:
        """Rounds begun."""
        return self._on_way[-1].number + 1 if self._on_way else self.worker.round

    @property
    def run_rounds(self) -> int:
        """Rounds that the run has begun, with or without this worker."""
        return self.begun + self.group.rounds_ahead(self.worker)

    @property
    def position(self) -> int:
        """Local steps that the run has taken; see `LocalSGD.position`."""
        return self._position.reach(self.run_rounds, self.worker) + self.local

    def position_after(self, rounds: int) -> list[int]:
        """Returns the entry "position" of a state after so many rounds; later ones may be begun."""
        counted = self._position
        rounds = min(rounds, counted.rounds)
        later = steps_of(range(rounds, counted.rounds), self.worker)
        return [rounds, max(counted.steps - later, 0), counted.pace]

    def count_from(self, rounds: int, steps: int) -> None:
        """Counts the position as if the run had taken these steps in its first so many rounds."""
        self._position = Position(rounds, steps)

    def _steps_of_round(self) -> int:
        """Returns the local steps after which the next round is due."""
        return steps_of(range(self.begun, self.begun + 1), self.worker)

    def _applies_timed_round(self) -> bool:
        """Whether the round on its way has ended, or must because the next step is `at_most`."""
        return self._on_way[0].work.is_completed() or self.local + 1 >= self._steps_of_round()

    def _late_now(self) -> int:
        if self.worker.change is not None:
            # All ranks must first take over what the program has changed, without local steps.
            return 0
        H, late = self.worker.settings.H, self.worker.settings.late
        if isinstance(H, Timed) and late:
            # A late round needs two steps: one that begins it, and one that applies it.
            return H.at_most if H.at_most >= 2 * self.worker.settings.fragments else 0
        return self.pacer.late_at(self.begun)

    def _begin(self, late: int, called: bool = False) -> WorkCoroutine[None]:
        """Begins a round; if `late` is 0, also finishes and applies it."""
        self.worker.check_frozen(agreed=not self.worker.ahead)
        self.pacer.round_begins()
        if self.worker.room.is_open:
            # Not counted, so that a resumed run has the counts of one that never stopped.
            self.worker.members.run_coroutine(place(self.worker), Stats())
        meets = self._site_meets(late)
        round = Round.of(self.worker, self.begun, self.local, late, called, meets)
        self._in_rows = round.in_rows
        self.group.round_begins(round)
        if round.edited:
            # Only a round on time lets the next write reach the agreed model.
            self.pacer.overlaps = self.pacer.overlaps and not self.worker.settings.stages
            self.worker.name_edits()
        times, others = self.pacer.note(round.number), self.note and self.note(round.number)
        round.note, round.has_times = [*times, *(others or ())] or None, bool(times)
        round.work = Work(self._communicate(round, meets and not late))
        self._position.reach(self.run_rounds, self.worker)
        self._position.count(self.local, called)
        self.local = 0
        round.earlier = list(self._on_way)
        self._on_way.append(round)
        for call in filter(None, (*self.on_begin, self.before_round)):
            call()
        if round.is_late:
            self.clock.restart()
            yield Begin(round.work, round.own_stream())
            return
        try:
            self.on_wait(round.number)
            with self.worker.moving():
                yield from round.work.inline()
        except BaseException:
            # The program was interrupted, or another worker of a simulation has failed.
            self._drop(round)
            raise
        yield from self._apply_oldest()

    def _site_meets(self, late: int) -> bool:
        """Returns whether the ranks of this site `Round.meet`; all give the same answer."""
        worker, settings = self.worker, self.worker.settings
        if worker.members.inside is None or not isinstance(settings.outer, Evened):
            return False
        # Their messages would wait for the other rounds; and by the clock, steps may differ.
        if self._on_way or (settings.timed and settings.late):
            return False
        # A late round evens out its update at once, before its group can change anything.
        return bool(late) or self.group.divides_evening(worker)

    def _drop(self, failed: Round) -> None:
        """Forgets the rounds on their way after one has failed, for those after it fail, too.

        What local steps have learned is still in the model. If they waited, the round is due again.
        With `Evened`, a late round that fails loses the part of its update beyond the lead.
        """
        self._on_way.clear()
        if not failed.is_late:
            self.local += failed.local_steps
            self._position.steps -= failed.local_steps

    def _communicate(self, round: Round, meets: bool) -> CommCoroutine[RoundReport | None]:
        with round.took.running():
            if meets:
                yield from round.meet()
            elif self.worker.lead.released and not round.is_late:
                yield from self.worker.share_residual()
            yield from self.group.run(round)
        return round.report

    def _apply_oldest(self) -> WorkCoroutine[None]:
        """Waits for the oldest round on its way, and applies it with the local steps since."""
        worker, round = self.worker, self._on_way[0]
        waited = self._thread.waited
        if not round.work.is_completed():
            self.on_wait(round.number)
        yield Await(round.work)
        try:
            report = round.work.wait()
        except BaseException:
            self._drop(round)
            raise
        self._on_way.popleft()
        self.group.round_is_over(worker)
        noted, times = round.noted or [], NUMBERS * round.has_times
        round.report, self.noted = report, noted[times:] or self.noted
        if not round.in_rows:
            round.apply()
        elif worker.members.is_simulated:
            yield from round.apply_in_site()
        else:
            # By itself: a coroutine that sends flushes at its end, when the next round has begun.
            worker.run_coroutine(round.apply_in_site())
        usual = report is not None and not (report.skipped or report.dropped or round.disturbed)
        if usual and round.has_times:
            coding = round.coding.seconds
            self.pacer.round_ended(round.number, coding, round.took.seconds - coding)
        if noted[:times]:
            # The local steps of the next round have begun, unless they have waited for this one.
            self.pacer.decide(noted[:times], self.begun + round.is_late, self.position)
        took, members = round.took.seconds, worker.members
        if report and not report.took and members.has_peers and not members.is_simulated:
            report = replace(report, took=took, waited=took)  # Its group has no clock of its own.
        waited = self._thread.waited - waited if round.is_late else took - round.coding.seconds
        if round.is_late:
            report = report and replace(report, waited=waited)
            if len(worker.parts) == 1:
                worker.unsent.sent_all_but(round.taken)
        elif len(worker.parts) == 1:
            worker.all_sent()
        self.clock.restart()
        if report is not None:
            self._report(report, waited)

    def _report(self, report: RoundReport, waited: float) -> None:
        """Reports a round to the log and to `on_round`, once it is applied."""
        worker = self.worker
        self._count(report)
        if worker.site.rank == 0:
            report.log(worker.members.rank)
        if worker.members.speaks_for_machine:
            self.progress.round_ended(report, self.position, waited)
        for call in self.on_applied:
            call(report)
        if self.on_round is not None:
            self.on_round(report)

    # Its state, for programs that continue later.

    def state_dict(self, copies: bool = True) -> dict[str, Any]:
        """Returns this rank's state, with the rounds on their way, for which it first waits.

        Args:
            copies: False returns the worker's own tensors, which its next step or round overwrites.
        """
        self.finish_begun()
        saved = save(self.worker, self.group, self.local, copies)
        saved |= self.saved_origin
        counted = self._position
        if counted.steps != steps_of(range(counted.rounds), self.worker):
            # As after `sync()`, or by the clock. Else the number of rounds says as much.
            saved["position"] = [counted.rounds, counted.steps, counted.pace]
        if not (self.worker.settings.state_in_parts or self._on_way):
            return saved
        kept = self.worker.room.copier(saved, [(r.begun, r.whole) for r in self._on_way])
        on_way = [
            {
                **{name: getattr(round, name) for name in SAVED},
                "round": round.number,
                "report": (report := round.work.wait()) and asdict(report),
                "begun": [kept(t) if copies else t for t in round.begun],
                "whole": [kept(t) if copies else t for t in round.whole],
                **({"in_rows": True} if round.in_rows else {}),
            }
            for round in self._on_way
        ]
        return {**saved, "ahead": self.worker.ahead, "on_way": on_way}

    @property
    def saved_origin(self) -> dict[str, str]:
        """The entry of a state that tells its run from others."""
        return {ORIGIN: self._origin} if self._origin else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> Loaded | None:
        """Restores this rank, with the rounds that were on their way; load the model's, too.

        Returns:
            What it has restored; None if the state knows of no rounds.

        Raises:
            ConfigError: it was saved under other settings or for other tensors; nothing is changed.
        """
        self._thread.finish()
        worker, before = self.worker, self.worker.settings
        saved = state_dict.get("settings") if isinstance(state_dict, dict) else None
        former = isinstance(saved, dict) and worker.resume_as(saved)
        try:
            return self._load(state_dict)
        except ConfigError:
            if former:
                worker.take_settings(before)
            raise

    def _load(self, state_dict: dict[str, Any]) -> Loaded | None:
        worker = self.worker
        if is_of_another_shard(worker, state_dict):
            state_dict = cut_for_site(worker, state_dict) or state_dict
        if is_plain(state_dict) or is_of_another_shard(worker, state_dict):
            plain = {name: state_dict[name] for name in ("state", "param_groups")}
            has_mark = any(MARK in group for group in plain["param_groups"])
            load_inner(worker.inner, copy.deepcopy(plain))
            self.resume_from_mark()
            if self.loaded is not None and self.loaded.kind == "inner":
                worker.monitor.load_state_dict(state_dict)
            self.explain_loss("", state_dict.get(ORIGIN, ""))
            if not has_mark and worker.members.is_first:
                LOG.warning(
                    "this state holds the inner optimizer alone: the rounds restart, and updates "
                    "that were not sent yet are lost. To keep them, save each rank's "
                    "LocalSGD.state_dict(), or use thinwire.Snapshots"
                )
            return None
        self.loaded = loaded = load(worker, self.group, state_dict)
        take_mark(worker.inner)
        self.local, self._loaded, self._in_rows = loaded.local, True, False
        self._origin = self._origin and (loaded.origin or self._origin)
        self._position = Position(*state_dict.get("position", ()))
        self._on_way.clear()
        # A worker that the others do not wait for resumes from the agreed model, which has them.
        own = loaded.kind == "own" and worker.members.fixed
        for saved in state_dict.get("on_way", ()) if own else ():
            numbers = {name: saved[name] for name in SAVED}
            begun, whole = (
                [t.to(worker.device, copy=True) for t in saved[name]] for name in ("begun", "whole")
            )
            round = Round(self.worker, saved["round"], begun=begun, whole=whole, **numbers)
            round.in_rows = saved.get("in_rows", False)
            round.work = Work.ended(saved["report"] and RoundReport(**saved["report"]))
            self._on_way.append(round)
        return loaded

    def explain_loss(self, why: str, origin: str = "") -> None:
        """Sets the reason that the log gives, if only the inner optimizer's state was loaded.

        Args:
            why: the reason, as a sentence.
            origin: the run of the state whose rest was not loaded, if it is known.
        """
        if self.loaded is not None:
            self.loaded = replace(self.loaded, why=why, origin=origin)
            self._origin = origin or self._origin

    def resume_from_mark(self, why: str = "") -> None:
        """Starts at the round of a state that only the inner optimizer has loaded.

        Args:
            why: for the log: why the rest of the state was not loaded, and the way out.
        """
        worker, mark = self.worker, take_mark(self.worker.inner)
        # A run that has taken steps, or loaded a whole state, knows its round.
        begun = self._compared or (self.loaded is not None and self.loaded.kind != "inner")
        if mark is None or begun or not worker.members.fixed:
            return
        round, self.local = mark
        round = round if worker.settings.in_step else 0
        worker.store(replace(worker.first_state(worker.anchor), round=round))
        self._position, self._loaded = Position(), True
        self.loaded = Loaded("inner", self.local, why)
