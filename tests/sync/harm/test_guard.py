"""The guard starts safely, earns fewer bits, and gives them up at once."""

from itertools import groupby, pairwise

import pytest

from thinwire.sync.harm.guard import LONG_PATIENCE, Guard
from thinwire.sync.reducer.frames import HarmReading


def widths_of(reading_at, steps=400, is_tolerant_kind=True):
    """Returns the width of each step on a link on which the fewest bits are fastest."""
    guard = Guard(is_tolerant_kind=is_tolerant_kind)
    widths = []
    reading = None
    for index in range(steps):
        bits = guard.floor
        widths.append(bits)
        is_due = guard.is_probe_due(index)
        if reading is not None:
            guard = guard.after([reading], bits, index)
        if guard.floor != bits:
            guard = guard.restarted(index + 1)
        reading = reading_at(bits, index) if is_due else None
    return widths


def runs_of(widths):
    return [(bits, len([*steps])) for bits, steps in groupby(widths)]


def test_a_job_that_loses_nothing_earns_each_width_after_a_few_steps() -> None:
    assert runs_of(widths_of(lambda *_: HarmReading())) == [(4, 8), (1, 8), (0.5, 384)]


def test_a_job_of_another_kind_is_measured_for_longer() -> None:
    widths = widths_of(lambda *_: HarmReading(), is_tolerant_kind=False)
    assert set(widths[:LONG_PATIENCE]) == {4}
    assert widths[-1] == 0.5


def test_a_harmful_width_is_given_up_at_once_and_tried_ever_more_rarely() -> None:
    runs = runs_of(widths_of(lambda bits, _: HarmReading(3.0 * (bits < 3)), steps=2000))
    assert [steps for bits, steps in runs if bits == 1] == [4] * 4
    waits = [steps for bits, steps in runs if bits == 3]
    assert all(later > 3 * earlier for earlier, later in pairwise(waits[:-1]))


def test_harm_that_begins_late_ends_a_width_within_a_dozen_steps() -> None:
    widths = widths_of(lambda bits, index: HarmReading(0.001 + (bits < 3 and index > 200)))
    assert (widths[200], widths[212]) == (1, 3)


def test_one_outlier_changes_nothing() -> None:
    widths = widths_of(lambda _, index: HarmReading(1e6 if index == 96 else 0.001))
    assert set(widths[8:]) == {1}


def test_large_readings_of_either_sign_earn_nothing() -> None:
    assert set(widths_of(lambda _, index: HarmReading(0.01 * (-1) ** (index // 8)))) == {4}


def test_gradients_that_cancel_out_get_more_than_four_bits() -> None:
    assert widths_of(lambda *_: HarmReading(energy=10.0))[10:] == [8] * 390


@pytest.mark.parametrize("first", [0, 100])
def test_a_job_that_cannot_be_judged_has_four_bits(first) -> None:
    widths = widths_of(lambda _, index: HarmReading(is_known=index < first))
    assert set(widths[first + 10 :]) == {4}
