"""The log names a script that has left the machines with different models, and its true cause."""

from types import SimpleNamespace

import pytest

from thinwire.script.joined.synchronous import drops
from thinwire.sync.reducer.frames import BatchLabel, StepFrame, StepHeader

USUAL = BatchLabel(place=(0, 8), batches=1, step=8, may_drop=True)


@pytest.fixture
def logged(monkeypatch) -> list[tuple]:
    found = []
    monkeypatch.setattr(drops, "log_warning", lambda _, *given: found.append(given))
    return found


def follower() -> drops.BatchDrops:
    data = SimpleNamespace(splitter=None, has_trainer=False)
    return drops.BatchDrops(data, SimpleNamespace(trained={0: None}))


def frames_with(second: BatchLabel, is_newcomer=False) -> dict[int, StepFrame]:
    headers = StepHeader(batch=USUAL), StepHeader(batch=second, is_newcomer=is_newcomer)
    return dict(enumerate(map(StepFrame, headers)))


def test_a_step_that_one_machine_has_left_out_is_named_once(logged) -> None:
    watch = follower()
    watch.check_same_step(frames_with(USUAL))
    watch.check_same_step(frames_with(USUAL._replace(step=7), is_newcomer=True))
    assert not logged
    for _ in range(2):
        watch.check_same_step(frames_with(USUAL._replace(step=7)))
    assert logged == [(drops.OTHER_STEPS, [1])]


@pytest.mark.parametrize("batches", [0, 1])
def test_a_further_backward_pass_is_not_called_a_skipped_batch(batches, logged) -> None:
    behind = USUAL._replace(place=(0, 7), batches=batches, step=7)
    assert follower().furthest_in(frames_with(behind), 8) == USUAL
    assert [given[0] for given in logged] == [drops.DROPPED if batches else drops.OTHER_PASSES]
