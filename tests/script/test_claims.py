"""The log of synchronous steps claims no more than holds."""

import pytest

from thinwire.coordination.plans.timer import StepTimes
from thinwire.script.join_mode.synchronous.session import ADVICE
from thinwire.script.join_mode.synchronous.support import differences_to_one_machine
from thinwire.sync.reducer.frames import Frames, ReplicaCheck, StepFrame, StepHeader
from thinwire.sync.stepper import summary


@pytest.mark.parametrize("has_batch_norm", [False, True])
def test_the_log_names_what_differs_from_one_machine(has_batch_norm) -> None:
    assert ("BatchNorm" in differences_to_one_machine(has_batch_norm)) == has_batch_norm


def test_the_log_names_each_cost_of_few_bits_once(monkeypatch) -> None:
    logged = []
    monkeypatch.setattr(summary.LOG, "info", lambda text, *values: logged.append(text % values))
    steps = summary.StepSummary(StepTimes(), summary.Advice())
    for bits in (4, 2, 1, 2, 0.5):
        steps.exchange_begins(bits)
    assert ["So few bits" in text for text in logged] == [False, True, False, False, False]
    assert ["low-rank" in text for text in logged] == [False, False, True, False, False]


def test_the_optimizers_of_one_batch_count_as_one_step(monkeypatch) -> None:
    logged = []
    monkeypatch.setattr(summary.LOG, "info", lambda text, *values: logged.append(text % values))
    steps = summary.StepSummary(StepTimes(), summary.Advice())
    for index in range(3):
        steps.step_ends(now=1.0 + index)
        for optimizer in range(2):
            steps.count_step(optimizer, (0, index))
    steps.log_end(sent=0, received=0)
    assert logged[-1].startswith("finished 3 synchronous steps")


def test_data_that_differ_get_the_hint_of_a_seed(monkeypatch) -> None:
    logged = []
    monkeypatch.setattr(summary, "log_warning", lambda _, text, *of: logged.append(text % of))
    headers = (StepHeader(check=ReplicaCheck(data=checksum)) for checksum in (1, 2))
    frames = Frames(dict(enumerate(map(StepFrame, headers))))
    summary.StepSummary(StepTimes(), ADVICE).compare_data(frames)
    assert ["a seed may be missing" in text for text in logged] == [True]
