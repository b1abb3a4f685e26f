"""Records synchronous steps in the file of `thinwire run --log`."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from thinwire.base.ending import ending_error
from thinwire.base.system import REAL
from thinwire.base.warning import LOGGED, log_warning
from thinwire.coordination.machine.channel import CompressionStatus, Status
from thinwire.errors import ConfigError
from thinwire.runs.command import GAP
from thinwire.runs.log import RunLog
from thinwire.sync.stepper.stepper import LoggedStep


class _Totals(NamedTuple):
    """A script's counters after some step. `link` is the bytes in the busier direction."""

    step: int = 0
    seconds: float = 0.0
    waited: float = 0.0
    loss_sum: float = 0.0
    losses: int = 0
    link: int = 0


class StepLog:
    """Writes a line for each step, and now and then a point of the report's curves.

    The file is opened after the first step: only then is it known where the run continues.
    """

    def __init__(self, file: Path, parameters: int) -> None:
        self._file = file
        self._parameters = parameters
        self._log: RunLog | None = None
        self._is_closed = False
        self._start_time = REAL.monotonic()
        self._latest = _Totals()
        self._last_point = _Totals()
        self._status = Status()
        self._gradient_bits: float | None = None
        self._written_warnings: set[str] = set()

    def step_ends(self, step: LoggedStep, status: Status) -> None:
        """Writes a step. If the file fails, it warns once, and training goes on."""
        if self._is_closed:
            return
        seconds = REAL.monotonic() - self._start_time
        link = max(status.traffic)
        self._latest = _Totals(
            status.step, seconds, status.waited, status.loss_sum, status.losses, link
        )
        self._status = status
        self._gradient_bits = step.gradient_bits
        try:
            log = self._log = self._log or self._open(status.step - 1)
            log.write("step", step=status.step, **step._asdict())
            # Points lie 5% of the elapsed time apart, and at most `GAP` seconds.
            if seconds - self._last_point.seconds >= min(GAP, seconds / 20):
                self._write_point(log)
        except (ConfigError, OSError) as error:
            self._is_closed = True
            log_warning(
                "cannot-write", "training continues without --log %s: %s", self._file, error
            )

    def close(self) -> None:
        """Closes the log, and records how the script has ended."""
        if self._log is not None and not self._is_closed:
            with suppress(OSError):  # A report then calls the run unfinished.
                if self._latest != self._last_point:
                    self._write_point(self._log)
                self._write_warnings(self._log)
                if self._status.compression:
                    text = str(CompressionStatus.of(self._status.compression))
                    self._log.write("note", text=f"compression: {text}")
                self._log.__exit__(None, ending_error(), None)
        self._is_closed = True

    def _open(self, step: int) -> RunLog:
        return RunLog(
            "run", None, {"sync": "gradients"}, self._file, task=Path(sys.argv[0]).name,
            method="synchronous steps", parameters=self._parameters, from_step=step or None,
        )  # fmt: skip

    def _write_warnings(self, log: RunLog) -> None:
        for name in [name for name in [*LOGGED] if name not in self._written_warnings]:
            self._written_warnings.add(name)
            log.write("note", text=f"warning: {LOGGED[name]} [{name}]")

    def _write_point(self, log: RunLog) -> None:
        previous = self._last_point
        latest = self._last_point = self._latest
        waiting = (latest.waited - previous.waited) / ((latest.seconds - previous.seconds) or 1.0)
        metrics = {}
        if losses := latest.losses - previous.losses:
            metrics["training_loss"] = (latest.loss_sum - previous.loss_sum) / losses
        if self._gradient_bits:
            metrics["gradient_bits"] = self._gradient_bits
        metrics["percent_of_time_waiting"] = round(100 * min(1.0, waiting), 1)
        self._write_warnings(log)
        seconds = round(latest.seconds, 3)
        log.write(
            "evaluation", step=latest.step, seconds=seconds, busiest_link=latest.link, **metrics
        )
