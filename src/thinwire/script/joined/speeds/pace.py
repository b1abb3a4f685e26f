"""Counts one optimizer's steps by the run's plan."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from fractions import Fraction
from threading import current_thread, main_thread

from thinwire.base.schedules import H_at
from thinwire.base.warning import log_warning
from thinwire.bucket.metadata import RoundMetadata
from thinwire.script.joined.data.loaders import MachineData, OpenPass
from thinwire.script.joined.loops import counts_epochs
from thinwire.script.joined.phases import open_driver
from thinwire.script.joined.protocol import JoinProtocol
from thinwire.script.joined.speeds.review import Review
from thinwire.script.rounds import ScriptRounds
from thinwire.trainers.follow import StepSkipper


class Pace:
    """Tells the rounds what a step of this machine counts, in steps of the fastest.

    A script that counts epochs ends with the others, so its own count is scaled to theirs. Any
    other is behind them, as after a return. A trainer then skips to the run's step.

    Args:
        data: this process's, which has the plans.
        machine: the group of the rounds.
        rounds: the optimizer's.

    Attributes:
        last_step: at which a trainer has said that it ends, by its own count; else 0.
        in_block: whether the script has been inside a `join()` block.
    """

    def __init__(self, data: MachineData, machine: JoinProtocol, rounds: ScriptRounds) -> None:
        self._data, self._machine, self._rounds = data, machine, rounds
        self._review = Review(data, lambda coroutine: open_driver().drive(coroutine))
        self.last_step, self.in_block = 0, False
        self._steps: tuple[int, ...] = ()
        # What earlier steps have not counted yet, in parts of a step; and this epoch's count.
        self._rest = self._counted = 0
        # How often so many batches have come between two steps.
        self._batches: Counter[int] = Counter()
        self._fetched = 0
        self._unread: list[int] = []
        # Copies, since a late round runs in a thread, and ends at another step on each rank.
        self._why_fixed, self._last_of_fastest = "", 0
        machine.on_metadata.append(self._take_notes)
        data.on_epoch_end.append(self._epoch_ends)
        rounds.on_detach.callback(data.on_epoch_end.remove, self._epoch_ends)
        self._follow_plan()

    @property
    def speed(self) -> Fraction:
        """This machine's steps for each of the fastest; 0 if it takes no part."""
        return Fraction(self._steps[self._data.machine], max(self._steps))

    @property
    def scale(self) -> Fraction | None:
        """What a step of the script is in the run's count; None while a trainer cannot know."""
        data = self._data
        if self.speed in (0, 1):
            return Fraction(1)
        if self.last_step:
            # Not by the speed: its last step may be a number, or come from the length of a loader.
            return Fraction(self._last_of_fastest, self.last_step) or None
        return 1 / self.speed if data.counts_epochs and data.divides_all else Fraction(1)

    def lead(self, skipper: StepSkipper, last_step: float) -> None:
        """Tells a trainer's skipper where the run is by its count, which ends at `last_step`."""
        self.last_step = int(last_step) if 0 < last_step < math.inf else 0
        skipper.follow(self.scale, math.ceil(2 / self.speed) if 0 < self.speed < 1 else 0)

    def count_step(self) -> tuple[int, int]:
        """Returns what a step counts for the rounds, and what for the script's progress."""
        data = self._data
        if data.counts_epochs is None:
            data.counts_epochs = counts_epochs()
        if (latest := data.latest()) is not None:
            fetched = latest.batches_given
            self._batches[fetched - self._fetched] += 0 < self._fetched <= fetched
            self._fetched = fetched
        self._follow_plan()
        runner, own = self._rounds.runner, self._steps[data.machine]
        if not own:
            return runner.until_meeting, 1  # It waits in that round until the run has ended.
        self._rest += max(self._steps)
        worth = max(1, self._rest // own)
        self._rest, self._counted = self._rest - worth * own, self._counted + worth
        if runner.until_meeting <= worth:  # Later, the pass may no longer exist.
            self._unread = self._first_unread(latest)
        return worth, worth if (self.scale or 1) > 1 else 1

    def _follow_plan(self) -> None:
        data, steps = self._data, self._data.plan.steps
        if steps == self._steps:
            return
        # Rounded up: a machine that is ahead in its count cannot end before the others.
        self._steps, self._rest = steps, max(0, steps[data.machine] - 1)
        self._rounds.runner.pacer.follow_ratio(steps, steps[data.machine])

    def _epoch_ends(self, ended: OpenPass) -> None:
        """Evens out the steps that machines round differently, if a step takes several batches."""
        rounds, batches = self._rounds, self._batches_a_step
        # A trainer's epochs have whole steps, and a thread of the script must not begin a round.
        is_uneven = batches > 1 and 0 < self.speed < 1 and not self.last_step
        if not is_uneven or current_thread() is not main_thread():
            self._counted = 0
            return
        coming = int(ended.role.reads_ahead / self.speed)
        ahead = self._counted + coming - math.ceil(ended.batches_of_fastest() / batches)
        # More than two steps apart, the epoch was resumed, or this optimizer has not had all of it.
        ahead = ahead if abs(ahead) <= 2 / self.speed else 0
        self._counted = max(0, ahead) - coming
        self._rest -= max(0, ahead) * self._steps[self._data.machine]
        if ahead < 0 and not (rounds.state_keeper.run_has_ended or rounds.is_stepping):
            rounds.pass_over(-ahead)

    @property
    def _batches_a_step(self) -> int:
        return max(self._batches, key=self._batches.__getitem__, default=1) or 1

    # What the machines tell each other.

    def _hindrance(self) -> str:
        """Returns why the plan cannot change; "" if it can."""
        data = self._data
        if data.plans[0].how == "typed":
            return "The speeds were typed"
        if data.H:
            return "With a fixed H all machines take equally many steps, unless speeds are typed"
        if self.in_block or (data.counts_epochs and not data.divides_all):
            return "Each machine reads all its data, unless speeds are typed"
        if data.has_promised_length or sum(each.trains for each in data.open_passes()) > 1:
            return "The script's epochs cannot change their length; its next run remembers this"
        return ""

    def _first_unread(self, latest: OpenPass | None) -> list[int]:
        """Returns the epoch and the position from which another plan could divide the data."""
        if latest is None or not latest.is_divided:
            return [] if self._data.lines else [0, 0]
        rounds = self._rounds
        begun = rounds.runner.begun
        # It reads on until it has the round's result.
        steps = H_at(rounds.H, begun) / 4 + 1.5 * rounds.runner.pacer.late_at(begun)
        return latest.unread(steps * float(self.speed) * self._batches_a_step)

    def _weight(self, samples: int) -> int:
        """Returns what this machine's update counts, given its samples.

        A slower machine's is shorter, and has fewer samples. If its data is of its own kind, the
        others would so outvote it twice. It then counts as if it had taken all steps.
        """
        data, worker, speed = self._data, self._rounds.worker, self.speed
        if not (speed and worker.monitor.data_differs):
            return samples
        power = 1 if data.lines else -1
        speeds = [Fraction(own, max(self._steps)) for own in self._steps]
        each = [(n * s**power, s) for n, s in zip(data.work().samples, speeds, strict=True) if s]
        mean = sum(weight * s for weight, s in each) / sum(weight for weight, _ in each)
        worker.drift.stretch = float(mean / speed)
        return round(samples * speed ** (power - 1))

    def completed(self, note: RoundMetadata) -> RoundMetadata:
        """Returns this machine's note with what it says of its speed."""
        unread, self._unread = self._unread, []
        strain, is_slower, self._why_fixed = self._review.strain, self.speed < 1, self._hindrance()
        return replace(
            note,
            samples=self._weight(note.samples),
            plan=len(self._data.plans) - 1,
            slower=2 * max(self._steps) * is_slower,
            last=self.last_step * (not is_slower and len(set(self._steps)) > 1),
            strain=[*strain] if strain.rounds else [],
            unread=[] if self._why_fixed or self._data.machines == 1 else unread,
        )

    def _take_notes(self, notes: Mapping[int, RoundMetadata]) -> None:
        rounds = self._rounds
        state = self._machine.state
        H = H_at(rounds.H, rounds.worker.round - 1)
        plans = self._review.take(notes, H, self._why_fixed)
        if len(plans) > 1:
            state.plans = list(plans)
        if last := max((note.last for note in notes.values()), default=0):
            state.last_step = last

    def take_news(self) -> None:
        """Takes what the last round has decided; on all ranks of the machine at the same step."""
        data = self._data
        state = self._machine.state
        for plan in state.plans[len(data.plans) :]:
            data.add_plan(plan)
        self._last_of_fastest = state.last_step
        # At once, since machines may come to the plan's first batch in different rounds.
        self._machine.left_out = {m for m, own in enumerate(data.plans[-1].steps) if not own}

    def check_checkpoint(self, saved: list[int]) -> None:
        """Warns if a checkpoint has counted steps at another speed; it has `Fraction(*saved)`."""
        data, speed = self._data, Fraction(*saved)
        if speed != self.speed and data.has_promised_length and self._rounds.worker.site.rank == 0:
            log_warning(
                "slow-machine",
                "%s has loaded a checkpoint from a run in which its speed was %.3g, and here it is "
                "%.3g. So its epochs have another length, and its count of steps does not fit "
                "them. Start a new run with --speed %.3g on this machine",
                self._machine.name, speed, self.speed, speed,
            )  # fmt: skip
