"""The log of synchronous steps claims no more than holds."""

from types import SimpleNamespace

import pytest

from thinwire.algorithm.step_report import StepReport
from thinwire.coordination.machine.channel import CompressionStatus
from thinwire.coordination.plans.timer import StepTimes
from thinwire.script.join_mode.synchronous.session import DATA_ADVICE
from thinwire.script.join_mode.synchronous.support import differences_to_one_machine
from thinwire.sync.costs.controller import Controller
from thinwire.sync.costs.timings import Timings
from thinwire.sync.harm.guard import Guard
from thinwire.sync.reducer.frames import (
    Frames,
    ReplicaCheck,
    Report,
    StepFrame,
    StepHeader,
    StepSample,
)
from thinwire.sync.stepper import summary, width_log
from thinwire.sync.stepper.width_log import WidthLog


@pytest.mark.parametrize("has_batch_norm", [False, True])
def test_the_log_names_what_differs_from_one_machine(has_batch_norm) -> None:
    assert ("BatchNorm" in differences_to_one_machine(has_batch_norm)) == has_batch_norm


def test_the_log_says_why_the_width_changes_and_counts_its_steps(monkeypatch) -> None:
    logged = []
    monkeypatch.setattr(width_log, "detail", lambda text, *values: logged.append(text % values))
    widths = WidthLog()
    for bits, floor in (4, 4), (1, 1), (3, 3), (3, 3):
        widths.exchange_ends(bits, is_step=True)
        widths.log_choice(bits, Guard(floor))
    assert logged == [
        "switching to 1-bit gradients, which are faster on this link, and cost this job little",
        "switching to 3-bit gradients, since fewer may raise the loss",
    ]
    status = CompressionStatus.of(widths.status().numbers())
    assert str(status) == "1 step at 4 bits, 2 at 3 bits, 1 at 1 bit"


@pytest.mark.parametrize("is_current", [True, False])
def test_a_speedup_is_logged_only_against_a_current_whole_step(monkeypatch, is_current) -> None:
    logged = []
    monkeypatch.setattr(summary.LOG, "info", lambda text, *values: logged.append(text % values))
    steps = summary.StepSummary(StepTimes(), "")
    reviewer = SimpleNamespace(controller=Controller(Timings(4)))
    for index in range(20):
        steps.step_ends(now=float(index))
        steps.add_sample(StepSample(index, 0, 0.75, 0.25, 0.5))
        step = StepReport(0, 0.75, 0.5, 1.5, True, span=steps.span())
        steps.review_ends(
            dict.fromkeys((0, 1), Report(step, is_whole_current=is_current)), 0, reviewer
        )
    steps.log_end(sent=0, received=0, is_complete=True)
    assert ("1.50 times as fast" in logged[-1]) == is_current
    assert ("A step took 1 s, 25% of it waiting" in logged[-1]) != is_current


def test_the_optimizers_of_one_batch_count_as_one_step(monkeypatch) -> None:
    logged = []
    monkeypatch.setattr(summary.LOG, "info", lambda text, *values: logged.append(text % values))
    steps = summary.StepSummary(StepTimes(), "")
    for index in range(3):
        steps.step_ends(now=1.0 + index)
        for optimizer in range(2):
            steps.count_step(optimizer, (0, index))
    steps.log_end(sent=0, received=0, is_complete=True)
    assert logged[-1].startswith("finished 3 synchronous steps")


def test_data_that_differ_get_the_hint_of_a_seed(monkeypatch) -> None:
    logged = []
    monkeypatch.setattr(summary, "log_warning", lambda _, text, *of: logged.append(text % of))
    headers = (StepHeader(check=ReplicaCheck(data=checksum)) for checksum in (1, 2))
    frames = Frames(dict(enumerate(map(StepFrame, headers))))
    summary.StepSummary(StepTimes(), DATA_ADVICE).compare_data(frames)
    assert ["a seed may be missing" in text for text in logged] == [True]
