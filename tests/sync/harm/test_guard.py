"""The guard starts safely, earns fewer bits, and gives them up at once."""

from itertools import groupby, pairwise

import pytest

from thinwire.sync.harm.guard import Guard
from thinwire.sync.reducer.frames import HarmReading


def widths_of(reading_at, steps=400):
    """Returns the width of each step on a link on which the fewest bits are fastest."""
    guard = Guard()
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


def test_a_job_that_loses_nothing_earns_each_width_after_its_patience() -> None:
    assert runs_of(widths_of(lambda *_: HarmReading())) == [(4, 34), (1, 34), (0.5, 332)]


def test_a_harmful_width_is_given_up_at_once_and_tried_ever_more_rarely() -> None:
    runs = runs_of(widths_of(lambda bits, _: HarmReading(3.0 * (bits < 3)), steps=2000))
    assert [steps for bits, steps in runs if bits == 1] == [4] * 3
    waits = [steps for bits, steps in runs if bits == 3]
    assert all(later > 3 * earlier for earlier, later in pairwise(waits[:-1]))


def test_harm_that_begins_late_ends_a_width_within_a_dozen_steps() -> None:
    widths = widths_of(lambda bits, index: HarmReading(0.001 + (bits < 3 and index > 200)))
    assert (widths[200], widths[212]) == (1, 3)


def test_one_outlier_changes_nothing() -> None:
    widths = widths_of(lambda _, index: HarmReading(1e6 if index == 96 else 0.001))
    assert set(widths[34:]) == {1}


def test_large_readings_of_either_sign_earn_nothing() -> None:
    assert set(widths_of(lambda _, index: HarmReading(0.01 * (-1) ** (index // 8)))) == {4}


def test_gradients_that_cancel_out_get_more_than_four_bits() -> None:
    assert widths_of(lambda *_: HarmReading(energy=10.0))[10:] == [8] * 390


def test_gradients_that_cancel_out_still_leave_a_width_that_costs_too_much() -> None:
    widths = widths_of(lambda bits, _: HarmReading(cost=0.1 * (bits < 16), energy=10.0))
    assert set(widths[20:]) == {16}


@pytest.mark.parametrize("first", [0, 100])
def test_a_job_that_cannot_be_judged_has_four_bits(first) -> None:
    widths = widths_of(lambda _, index: HarmReading(is_known=index < first))
    assert set(widths[first + 10 :]) == {4}


def test_prospects_name_the_step_of_each_width_until_the_job_has_had_its_chance() -> None:
    assert Guard().prospects(4, 0) == {3: 34, 1: 34, 0.5: 68}
    assert Guard(readings=6).prospects(4, 30) == {3: 4, 1: 4, 0.5: 38}
    assert Guard(readings=9).prospects(4, 34) == {}
    assert Guard(readings=0).prospects(4, 10) == {}
    assert Guard(floor=3, patience=128).prospects(3, 0) == {}
