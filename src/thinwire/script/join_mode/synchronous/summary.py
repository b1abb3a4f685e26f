"""Logs what synchronous steps do: their bits, a forecast, and what they have gained."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from statistics import median

from thinwire.base.log import LOG
from thinwire.base.units import format_seconds, format_size
from thinwire.base.warning import log_warning
from thinwire.coordination.plans.streak import MIN_SPEEDUP
from thinwire.coordination.plans.timer import StepTimes
from thinwire.script.join_mode.optimizers.speed_up import Clock, SpeedUp
from thinwire.script.join_mode.synchronous.support import warn_of_unused_settings
from thinwire.script.join_mode.watch.advice import SEED_HINT
from thinwire.sync.reducer.frames import StepFrame

FORECAST_STEPS = 8
"""A forecast is made once so many steps in a row have had the same plan and bits."""


MAX_WHOLE_STEPS = 64
MIN_WHOLE_STEPS = 12
MAX_WHOLE_SECONDS = 30.0
"""So many whole steps in a row are no longer those that a loader has read ahead. If they take so
many seconds, the smaller number suffices."""


class StepSummary:
    """Follows the exchanges of a machine's first rank, whose steps have these `times`."""

    def __init__(self, times: StepTimes) -> None:
        self._times = times
        self._speed_up = SpeedUp()
        self._bits = 0
        self._steps = 0
        self._script_steps = 0
        # The batch of the script's last step, and the optimizers that have stepped in it.
        self._place: object = None
        self._stepped: set[int] = set()
        self._steady: tuple[object, ...] = ()
        self._steady_times: list[float] = []
        self._whole_steps = 0
        self._whole_since = 0.0
        self._has_forecast = False
        self._has_warned_of_data = False

    def exchange_begins(self, bits: int) -> None:
        """Logs the way of training, and other bits than before."""
        if not self._bits:
            LOG.info("the machines take synchronous steps with %d-bit gradients", bits)
            warn_of_unused_settings()
        elif bits != self._bits:
            LOG.info("the gradients now have %d bits, to suit the measured link", bits)
        self._bits = bits

    def step_ends(self, frames: Mapping[int, StepFrame], plan: int, now: float) -> None:
        """Takes the first exchange of a step with other machines."""
        self._steps += 1
        self._speed_up.step_ends(Clock(self._steps, now, self._times.paused, self._times.shared))
        self._speed_up.take_reports({m: frame.header.report for m, frame in frames.items()})
        if (plan, self._bits) != self._steady:
            self._steady = (plan, self._bits)
            self._steady_times = []
        if not self._has_forecast and self._speed_up.whole:
            self._steady_times.append(now)
            self._forecast()

    def count_step(self, optimizer: int, place: object) -> None:
        """Takes a step with other machines. Those of a GAN's optimizers on one batch are one."""
        if optimizer in self._stepped or place != self._place:
            self._script_steps += 1
            self._place = place
            self._stepped = set()
        self._stepped.add(optimizer)

    def why_no_gain(self, frames: Mapping[int, StepFrame], now: float) -> str:
        """Returns a reason once all machines have long computed whole steps; else ""."""
        if not all(frame.header.gradient.is_whole for frame in frames.values()):
            self._whole_steps = 0
            return ""
        self._whole_steps += 1
        if self._whole_steps == 1:
            self._whole_since = now
        is_long = now - self._whole_since > MAX_WHOLE_SECONDS
        if self._whole_steps < (MIN_WHOLE_STEPS if is_long else MAX_WHOLE_STEPS):
            return ""
        return f"the last {self._whole_steps} steps have had no batch that could be cut"

    def is_alone(self) -> None:
        """Notes a step without other machines, which says nothing of the speed-up."""
        self._speed_up.is_alone()

    def span(self) -> tuple[float, ...]:
        """Returns `StepReport.span`."""
        return self._speed_up.span()

    def _forecast(self) -> None:
        if len(self._steady_times) <= FORECAST_STEPS:
            return
        self._has_forecast = True
        seconds = median(later - earlier for earlier, later in pairwise(self._steady_times))
        speed_up = self._speed_up.whole / seconds
        text = self._speed_up.ratio_in_words(speed_up)
        if speed_up >= MIN_SPEEDUP:
            LOG.info("forecast: %s, at %s per step", text, format_seconds(seconds))
        else:
            log_warning(
                "slow-rounds",
                "forecast: this run will not pay, since it is %s. A step takes %s, and one machine "
                "needs %s for all its samples. To gain, take larger steps",
                text, format_seconds(seconds), format_seconds(self._speed_up.whole),
            )  # fmt: skip

    def compare_data(self, frames: Mapping[int, StepFrame]) -> None:
        """Warns once if the checks in these frames show other data."""
        checksums = {m: f.header.check.data for m, f in frames.items() if f.header.check.data}
        if len({*checksums.values()}) > 1 and not self._has_warned_of_data:
            self._has_warned_of_data = True
            log_warning(
                "machines-differ",
                "machines %s have other data, or read it in other orders, so their parts of a step "
                "overlap. Copy the same data to all. %s", sorted(checksums), SEED_HINT,
            )  # fmt: skip

    def log_end(self, sent: int, received: int) -> None:
        """Logs the bytes, and the speed-up of the steps that were shared."""
        if self._steps > 1:
            gain = self._speed_up.in_words()
            LOG.info(
                "after %s synchronous steps, this machine has sent %s and received %s%s",
                f"{self._script_steps:,}", format_size(sent), format_size(received),
                f". {gain}" if gain else "",
            )  # fmt: skip
        self._speed_up = SpeedUp()
        self._steps = 0
        self._script_steps = 0
