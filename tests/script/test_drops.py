"""Frames show a machine that has missed a step, and the log names the true cause."""

from types import SimpleNamespace

import pytest

from thinwire.script.join_mode.synchronous import drops
from thinwire.sync.reducer.frames import BatchLabel, Frames, StepFrame, StepHeader

USUAL = BatchLabel(place=(0, 8), batches=1, step=8, may_drop=True)


def frames_with(second: BatchLabel, is_newcomer=False) -> Frames:
    headers = StepHeader(batch=USUAL), StepHeader(batch=second, is_newcomer=is_newcomer)
    return Frames(dict(enumerate(map(StepFrame, headers))))


@pytest.mark.parametrize(
    ("second", "is_newcomer", "missed"),
    [
        (USUAL, False, {}),
        (USUAL._replace(step=7), False, {1: 1}),
        (USUAL._replace(step=10), False, {0: 2}),
        (USUAL._replace(step=7), True, {}),
        (USUAL._replace(step=7, place=(0, 7)), False, {}),
        (USUAL._replace(step=7, is_empty=True), False, {}),
    ],
)
def test_only_fewer_steps_at_the_same_batch_are_missed_steps(second, is_newcomer, missed) -> None:
    assert frames_with(second, is_newcomer).missed_steps() == missed


@pytest.mark.parametrize("is_repeat", [False, True])
def test_a_further_backward_pass_is_not_called_a_skipped_batch(is_repeat, monkeypatch) -> None:
    logged = []
    monkeypatch.setattr(drops, "log_warning", lambda _, text, *more: logged.append(text))
    frames = frames_with(USUAL._replace(place=(0, 7), step=7, is_repeat=is_repeat))
    data = SimpleNamespace(splitter=None, activity=None)
    assert drops.BatchDrops(data, None).furthest_in(frames, 8) == USUAL
    assert logged == ([] if is_repeat else [drops.DROPPED])
