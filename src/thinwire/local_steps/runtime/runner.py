"""RoundRunner: when the rounds of a worker begin and end between its local steps.

    local steps   ....|....|....|....        late=2: a round is applied two steps after it began
    on the wire        ==a   ==b   ==a       fragments=2: parts a and b take turns

    LocalSGD.step() -> local_step_done() -> steps_beside() -> _begin(), which makes a `Round`

By default local steps wait for each round. A late round runs in a thread. The coroutines here yield
messages to send and to receive, and pieces of work; transport/ranks/run.py and
transport/ranks/work.py execute them.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace

from thinwire.algorithm.outer import Evened
from thinwire.algorithm.stats import RoundReport, Stats
from thinwire.base.schedules import Timed
from thinwire.errors import ConfigError, TransportError
from thinwire.local_steps.runtime.clock import RoundClock
from thinwire.local_steps.runtime.group import Group
from thinwire.local_steps.runtime.pacer import NUMBERS, Pacer
from thinwire.local_steps.runtime.placement import choose_placement
from thinwire.local_steps.runtime.position import Position, steps_of
from thinwire.local_steps.runtime.progress import Progress
from thinwire.local_steps.runtime.round import Round
from thinwire.local_steps.runtime.update import take_lead
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine
from thinwire.transport.ranks.work import Await, Begin, WorkCoroutine, WorkThread, inline

ENDLESS = 1 << 40
"""A script that plans at least this many steps, as with `range(sys.maxsize)`, has no known end."""


class RoundRunner:
    """Begins and applies the rounds of one worker between its local steps.

    `LocalSGD` owns one. The code that steps the inner optimizer calls `local_step_done` afterwards.
    Only the runner's methods assign its attributes; other code may append to its lists of hooks.
    `StateSaver` saves it, and `RunResumer` loads it.

    Args:
        worker: a worker that has entered its group.
        group: that group.
        on_round: the script's hook, called with a `RoundReport` after each round.

    Attributes:
        on_begin: hooks that are called before each round.
        on_applied: hooks that are called with each `RoundReport`, before `on_round`.
        on_wait: hooks that are called with a round's number before the script waits for it.
        on_meeting: hooks that are called at a meeting: a local step at which the ranks of a site
            need each other, to begin a round or to apply one together.
        on_peer_lost: hooks that are called with a `TransportError`, before it is raised.
        since_meeting: the number of local steps since the last meeting.
        local: the number of local steps since the last round began.
        counted: the number of rounds begun so far, and their total number of local steps.
        on_way: the rounds that have begun and are not applied yet, oldest first.
        clock: measures the time since the last round, for `Timed`.
        pacer: measures steps and rounds, for `H="auto"` and `late="auto"`.
        progress: adds up bytes and waits, and logs them now and then.
    """

    def __init__(
        self, worker: Worker, group: Group, on_round: Callable[[RoundReport], None] | None
    ) -> None:
        self.worker, self.group, self.on_round = worker, group, on_round
        self.on_begin: list[Callable[[], None]] = []
        self.on_applied: list[Callable[[RoundReport], None]] = []
        self.on_wait: list[Callable[[int], None]] = []
        self.on_meeting: list[Callable[[], None]] = []
        self.on_peer_lost: list[Callable[[Exception], None]] = []
        self._note: Callable[[int], list[int] | None] | None = None
        self._noted: list[int] | None = None
        self.local = self.since_meeting = 0
        self._extra_steps = 0
        now = group.system.monotonic
        self.clock = RoundClock(now)
        self.pacer = Pacer(worker, now, group.route_kind)
        group.use_pacer(self.pacer)
        self.progress = Progress(worker, group, now)
        self.on_way: deque[Round] = deque()
        self.counted, self._in_rows = Position(), False
        # Neither function refers to this object. A reference cycle would keep the runner and its
        # connections from being freed at once.
        self._thread = WorkThread(worker.run_coroutine, worker.abort, group.system)

    # Setters for other code.

    def report_to(self, on_round: Callable[[RoundReport], None] | None) -> None:
        """Replaces the script's `on_round` hook."""
        self.on_round = on_round

    def use_clock(self, now: Callable[[], float]) -> None:
        """Times rounds by this clock, as a simulation does; `now` returns seconds."""
        self.clock = RoundClock(now)

    def send_notes(self, note: Callable[[int], list[int] | None]) -> None:
        """Sends numbers to all ranks with each round's update; all ranks must call this.

        Args:
            note: returns the numbers for a round, or None. All ranks must return None in the same
                rounds.
        """
        self._note, self._noted = note, None

    def take_noted(self) -> list[int] | None:
        """Returns the elementwise maximum of all ranks' newest notes, and clears it."""
        noted, self._noted = self._noted, None
        return noted

    def set_local_steps(self, steps: int) -> None:
        """Continues as if this many local steps had been taken since the last round began."""
        self.local = steps

    def lengthen_round(self, steps: int) -> None:
        """Adds `steps` local steps to the next round's H; a negative number shortens the round."""
        self._extra_steps = steps

    def count_from(self, rounds: int, steps: int, pace: int = 0) -> None:
        """Continues as if the run's first `rounds` rounds had had `steps` local steps in all."""
        self.counted = Position(rounds, steps, pace)

    def expect_end(self, steps: float) -> None:
        """Tells `H="auto"` after how many more steps the script ends; inf if unknown."""
        self.pacer.last_step = self.position + int(steps) if steps < ENDLESS else 0

    def replace_on_way(self, rounds: Iterable[Round]) -> None:
        """Replaces the rounds in flight with rounds from a checkpoint."""
        self.on_way.clear()  # First, so that the new copies can use the memory of the old ones.
        self.on_way.extend(rounds)
        self._in_rows = False

    # Local steps, and the rounds that begin and end between them.

    def run_coroutine[R](self, coroutine: CommCoroutine[R]) -> R:
        """Runs a coroutine of this worker, after the rounds that have begun."""
        return self._run(coroutine)

    def _run[R](self, coroutine: WorkCoroutine[R]) -> R:
        worker = self.worker
        try:
            return worker.members.run_coroutine(self._thread.beside(coroutine), worker.stats)
        except TransportError as error:
            if worker.summary is not None:
                worker.summary.lost_after = worker.stats.rounds
            for call in self.on_peer_lost:
                call(error)
            raise

    def announce_wait(self, round: int) -> None:
        """Tells the `on_wait` hooks that the script will now wait for other ranks."""
        for call in self.on_wait:
            call(round)

    def notice_changes(self, compare_start: Callable[[], None]) -> None:
        """Tells the group about the script's changes to the model since the last local step.

        Args:
            compare_start: `RunResumer.compare_start`, for a round that a checkpoint has restored.

        Raises:
            ConfigError: the workers of this group cannot adopt the change, or not now.
        """
        worker, writes, fresh = self.worker, self.worker.writes, self.worker.tracked.fresh
        # Only before a blocking round: the ranks of a site may not all find a change in their rows.
        edited = {}
        if not worker.ahead and writes.expects_edits(worker.settings) and not self._late_now():
            before = (p for _, p in worker.named if id(p) in writes.edits.last)
            edited = {id(p): worker.copies.of(p) for p in before}
        change = writes.find_change(
            worker.settings, worker.state, worker.ahead, worker.change, edited
        )
        if change is None or change is worker.change:
            return
        if self.on_way and worker.settings.stages:
            # The script has not asked for overlap, and cannot know that a round is in flight.
            worker.tracked.look_again()
            if self.applies_in_site:
                compare_start()  # After a resume, this rank alone may know of the round.
            if self.on_way:
                self._run(self._apply_oldest())
            self.notice_changes(compare_start)
            return
        try:
            self.group.model_changed(worker, change, fresh)
        except ConfigError:
            # Otherwise a script that catches the error would send its change as an update.
            worker.tracked.look_again()
            raise

    def drop_local_steps(self) -> None:
        """Forgets that the model holds local steps, after other weights have replaced them."""
        self._thread.finish()  # The other workers still need this rank's part of late rounds.
        self._forget_on_way()
        self.worker.all_sent()
        self.worker.tracked.look_again()

    def _forget_on_way(self) -> None:
        """Counts the late rounds that have run, and that no local step will apply."""
        for round in self.on_way:
            if round.report is not None:
                self._count(round.report)
        self.on_way.clear()

    def _count(self, report: RoundReport) -> None:
        worker = self.worker
        if worker.summary is not None:
            worker.summary.most_workers = max(worker.summary.most_workers, worker.present)
        N = worker.members.N if worker.members.fixed else 0
        worker.stats.count_round(worker.spans.d, N, report.local_steps, worker.dense_bytes())

    def return_to_agreed(self) -> None:
        """Writes the global model into the parameters, so the next round sends no local step."""
        self.finish_begun()  # The global model is the result of the newest round.
        for round in self.on_way:
            round.late.mark_applied()
        self.worker.write_agreed()
        self.worker.lead.shares.clear()

    def count_local_step(self, new: float = math.inf) -> bool:
        """Counts a local step; returns whether a round is due.

        Args:
            new: the first round that began during this step, and so has had no time to run.
        """
        worker, due = self.worker, self.worker.settings.due
        self.local += 1
        worker.shared.follow_assigned()
        worker.stepped()
        for round in self.on_way:
            round.count_step(has_run=round.number < new)
        over = self.clock.is_over(worker)
        over = over or (due is not None and due(self.local))
        return over or self.local >= self._steps_of_round()

    def local_step_done(self, worth: int = 1, is_idle: bool = False) -> None:
        """Counts a local step, applies rounds that are over, and begins those that are due.

        Args:
            worth: the number of steps that this step counts as, which is the number that the
                fastest worker takes in the same time.
            is_idle: whether the step was not actually taken, so that its duration is meaningless.
        """
        if not is_idle:
            self.pacer.step_ends()
        self.progress.step_ends()
        new = self.begun
        for _ in range(worth):
            over = self.count_local_step(new)
            self.since_meeting += 1
            if over or any(round.in_rows and round.left <= 0 for round in self.on_way):
                for call in self.on_meeting:
                    call()
                self.since_meeting = 0
            self._run(self.steps_beside(over))
        self.pacer.step_begins()

    def steps_beside(self, over: bool) -> WorkCoroutine[None]:
        """Applies the rounds that are over, and begins those that are due.

        Args:
            over: whether a round is due.
        """
        worker = self.worker
        if self.on_way and isinstance(worker.settings.H, Timed):
            # The step that applies a round never begins the next. Otherwise a loop that ends at a
            # round count would end with one more round in flight on some ranks, but not on others.
            if over or self._applies_timed_round():
                yield from self._apply_oldest()
            return
        # A round that began during a long step may have steps left when the next one is due.
        while self.on_way and (self.on_way[0].left <= 0 or (over and self.on_way[0].is_delayed)):
            yield from self._apply_oldest()
        if self._extra_steps > 0:  # A round that was just applied may have lengthened the next.
            over = over and self.local >= self._steps_of_round()
        take_lead(worker, self.applied, [round.part for round in self.on_way])
        if not over and worker.settings.exchange.sync_mode == "scheduled":
            state = worker.state
            served = worker.settings.exchange.serve_step(
                state.anchor, state.exchange_state, worker.ctx()
            )
            worker.store(replace(state, exchange_state=(yield from served)))
        while over:
            yield from self._begin(self._late_now())
            # If H is less than the number of fragments, several of them are due at one step.
            over = len(worker.parts) > 1 and self.local >= self._steps_of_round()
        if self._in_rows:
            worker.lead.release()

    def sync(self) -> None:
        """Applies the rounds in flight, then runs one round for each fragment."""
        self._run(self._sync(called=True))

    def sync_coroutine(self, called: bool = True) -> CommCoroutine[None]:
        """Like `sync`, as a coroutine.

        Args:
            called: whether `sync()` started this round, and not the H-th local step.
        """
        return inline(self._sync(called))

    def _sync(self, called: bool) -> WorkCoroutine[None]:
        self.worker.shared.follow_assigned()
        while self.on_way:
            yield from self._apply_oldest()
        for _ in self.worker.parts:
            yield from self._begin(0, called)
        self.worker.all_sent()

    def finish(self, written: bool) -> None:
        """Finishes the remaining rounds, so that all ranks end with the same model.

        Args:
            written: whether the script has put other weights into the model since the last step.
        """
        self.finish_begun()  # The group may exchange weights now, over the same connections.
        with self.worker.moving():
            kept = self.group.keep_written(self.worker, written)
        if not kept:
            if self.worker.ahead:
                self.sync()
            return
        if any(round.in_rows for round in self.on_way):
            self.run_coroutine(self.worker.gather_residual_in_site())
        # The results of late rounds are older than these weights.
        self._forget_on_way()
        self.counted.steps += self.local
        self.local = 0
        if self.worker.summary is not None:
            self.worker.summary.forget_start()

    @property
    def is_exchanging(self) -> bool:
        """Whether a late round is still on the wire."""
        return any(not round.work.is_completed() for round in self.on_way)

    @property
    def applies_in_site(self) -> bool:
        """Whether a round is in flight that all ranks of this site must apply together."""
        return any(round.in_rows for round in self.on_way)

    @property
    def until_meeting(self) -> int:
        """The number of local steps up to and including the next meeting."""
        applies = [round.left for round in self.on_way if round.in_rows]
        return max(1, min([self._steps_of_round() - self.local, *applies]))

    def finish_begun(self, announce: bool = True) -> None:
        """Waits for the rounds in flight to end; later local steps apply them as usual.

        Args:
            announce: whether to tell the `on_wait` hooks.
        """
        if announce and self.is_exchanging:
            self.announce_wait(self.begun - 1)
        self._thread.finish()

    def leave(self) -> None:
        """Leaves the group, once the rounds in flight have ended."""
        self._thread.finish()  # The other workers wait for this rank's frames.
        self.group.leave(self.worker)
        self.group.release()

    @property
    def applied(self) -> int:
        """The number of rounds whose result is in the model."""
        return self.on_way[0].number if self.on_way else self.worker.round

    @property
    def begun(self) -> int:
        """The number of rounds that this worker has begun."""
        return self.on_way[-1].number + 1 if self.on_way else self.worker.round

    @property
    def run_rounds(self) -> int:
        """The number of rounds that the run has begun, with or without this worker."""
        return self.begun + self.group.rounds_ahead(self.worker)

    @property
    def position(self) -> int:
        """The number of local steps that the run has taken; see `LocalSGD.position`."""
        return self.counted.reach(self.run_rounds, self.worker) + self.local

    def position_after(self, rounds: int) -> list[int]:
        """Returns the "position" entry of a state that was saved after `rounds` rounds."""
        counted = self.counted
        rounds = min(rounds, counted.rounds)
        later = steps_of(range(rounds, counted.rounds), self.worker)
        return [rounds, max(counted.steps - later, 0), counted.pace]

    def _steps_of_round(self) -> int:
        """Returns the local steps after which the next round is due."""
        return steps_of(range(self.begun, self.begun + 1), self.worker) + self._extra_steps

    def _applies_timed_round(self) -> bool:
        """Whether to apply the round now: it has ended, or the next step reaches `at_most`."""
        return self.on_way[0].work.is_completed() or self.local + 1 >= self._steps_of_round()

    def _late_now(self) -> int:
        if not self.worker.may_overlap or self.group.is_alone():
            return 0
        if self.worker.change is not None:
            # All ranks must first adopt the script's change, without overlapping local steps.
            return 0
        H, late = self.worker.settings.H, self.worker.settings.late
        if isinstance(H, Timed) and late:
            # A late round needs two steps: one that begins it, and one that applies it.
            return H.at_most if H.at_most >= 2 * self.worker.settings.fragments else 0
        return self.pacer.late_at(self.begun)

    def _begin(self, late: int, called: bool = False) -> WorkCoroutine[None]:
        """Begins a round; if `late` is 0, also finishes and applies it."""
        worker = self.worker
        worker.writes.check_frozen(worker.settings, worker.round, agreed=not worker.ahead)
        self.pacer.round_begins()
        if worker.placement.budget.is_measuring:
            # These bytes are not counted, so that a resumed run's counts match an unbroken run's.
            worker.members.run_coroutine(choose_placement(worker), Stats())
        if self.pacer.awaits_probe:
            self._take_probe(called)
            late = 0 if called else self._late_now()
        meets = self._site_meets(late)
        round = Round.of(worker, self.begun, self.local, late, called, meets, self.group.system)
        self._in_rows = round.in_rows
        self.group.round_begins(round)
        if round.edited:
            # Only a blocking round lets the next write reach the global model.
            self.pacer.overlaps = self.pacer.overlaps and not worker.settings.stages
            worker.writes.log_edits()
        times = self.pacer.note(round.number, self.position)
        others = self._note and self._note(round.number)
        run = self._communicate(round, meets and not late)
        round.schedule(run, self.on_way, times, others or ())
        self.counted.reach(self.run_rounds, worker)
        self.counted.count(self.local, called)
        self.local = 0
        self._extra_steps = 0
        self.on_way.append(round)
        for call in tuple(self.on_begin):
            call()
        if round.is_late:
            self.clock.restart()
            yield Begin(round.work, round.own_stream())
            return
        try:
            self.announce_wait(round.number)
            with worker.moving():
                yield from round.work.inline()
        except BaseException:
            # The script was interrupted, or another worker of a simulation has failed.
            self._drop(round)
            raise
        yield from self._apply_oldest()

    def _take_probe(self, called: bool) -> None:
        """Gives the pacer the group's probe of its links; a new run begins with stages that fit."""
        worker = self.worker
        pacer = self.pacer
        self.announce_wait(self.begun)
        # `sync()` and `finish()` expect their round to carry all local progress.
        note = pacer.first_note(self.position, is_last=called)
        pacer.take_probe(*self.group.probe(worker, note))
        if self.begun == 0:
            may_choose = called or pacer.knows_run
            pacer.begin_with(self.group.agree_on_stages(worker, pacer.first_stages(), may_choose))

    def _site_meets(self, late: int) -> bool:
        """Returns whether the ranks of this site `Round.meet`; all give the same answer."""
        worker, settings = self.worker, self.worker.settings
        if worker.members.inside is None or not isinstance(settings.outer, Evened):
            return False
        # A meeting's messages would queue behind other rounds. With `Timed`, steps may differ.
        if self.on_way or (settings.timed and settings.late):
            return False
        # A late round orthogonalizes its update at once, before its group can change anything.
        return bool(late) or self.group.divides_evening(worker)

    def _drop(self, failed: Round) -> None:
        """Drops the rounds in flight after one has failed, since the later ones fail, too.

        The local steps are still in the model. If they waited for the round, it is due again.
        With `Evened`, a late round that fails loses the part of its update beyond the lead.
        """
        self.on_way.clear()
        if not failed.is_late:
            self.local += failed.local_steps
            self.counted.steps -= failed.local_steps

    def _communicate(self, round: Round, meets: bool) -> CommCoroutine[RoundReport | None]:
        with round.took.running():
            if meets:
                yield from round.meet()
            elif self.worker.lead.released and not round.is_late:
                yield from self.worker.gather_residual_in_site()
            yield from self.group.run(round)
        return round.report

    def _apply_oldest(self) -> WorkCoroutine[None]:
        """Waits for the oldest round in flight, and applies it with the local steps since."""
        worker, round = self.worker, self.on_way[0]
        waited = self._thread.waited
        if not round.work.is_completed():
            self.announce_wait(round.number)
        yield Await(round.work)  # A further local step would make the round later than agreed.
        try:
            report = round.work.wait()
        except BaseException:
            self._drop(round)
            raise
        self.on_way.popleft()
        self.group.round_is_over(worker)
        noted, times = round.noted or [], NUMBERS * round.has_times
        round.set_report(report)  # A round from a checkpoint has none yet.
        self._noted = noted[times:] or self._noted
        if not round.in_rows:
            round.apply()
        elif worker.members.is_simulated:
            yield from round.late.apply_in_site(worker, round.apply)
        else:
            # Not `yield from`: this coroutine would flush its sends only at its end, when the next
            # round has begun.
            worker.run_coroutine(round.late.apply_in_site(worker, round.apply))
        usual = report is not None and not (report.skipped or report.dropped or round.disturbed)
        if usual and round.has_times:
            coding = round.coding.seconds
            on_link = round.took.seconds - coding
            self.pacer.round_ended(round.number, coding, on_link, round.transferred)
        if noted[:times]:
            # The local steps of the next round have begun, unless they have waited for this one.
            self.pacer.decide(noted[:times], round.number, self.begun + round.is_late)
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
