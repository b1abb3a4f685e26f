"""Speed, waiting and pauses follow from a script's counts."""

import json
from dataclasses import replace

import pytest

from thinwire.cli.join.heartbeat import Heartbeat
from thinwire.cli.join.history import HISTORY_LIMIT, read_events, read_history
from thinwire.cli.join.meter import MAX_HISTORY_POINTS, History, Meter, event_between
from thinwire.coordination.machine.channel import Status


def after(meter: Meter, seconds: int, every: float) -> tuple[Heartbeat, Status]:
    """Takes a step every so many seconds, with a loss of 2, and waits a quarter of the time."""
    record = Heartbeat()
    for tenth in range(1, 10 * seconds + 1):
        n = int(tenth / 10 / every)
        status = Status(0, 100 + n, 0, n, rounds=n, loss_sum=2.0 * n, losses=n, waited=tenth / 40)
        record = meter.update_heartbeat(record, status, tenth / 10)
    return record, status


def test_a_steady_script_has_its_speed_its_loss_and_its_waiting() -> None:
    record, _ = after(Meter(), 100, 0.2)
    assert (record.step, record.losses, record.idle_at) == (600, [2.0] * 6, 0)
    assert (record.speed, record.waiting) == pytest.approx((5, 0.25), rel=0.01)


def test_a_machine_that_stands_by_keeps_only_its_last_loss() -> None:
    record, status = after(meter := Meter(), 100, 0.2)
    status.share = 0.0
    assert meter.update_heartbeat(record, status, 101.0).losses == [2.0]


def test_without_rounds_the_speed_is_that_of_the_last_minute() -> None:
    meter = Meter()
    record = Heartbeat()
    for second in range(1, 701):
        steps = second + 4 * max(0, second - 600)
        record = meter.update_heartbeat(record, Status(0, steps, 0, steps), second)
    assert record.speed == 5


def test_synchronous_steps_count_as_taking_part() -> None:
    arrives = Heartbeat(state="training", start=2, trains=["0"])
    steps = replace(arrives, since_step=0)
    assert event_between(arrives, steps) == "takes part again"
    assert not replace(steps, alone=["0"]).takes_part


@pytest.mark.parametrize(
    ("every", "pause", "is_idle"), [(0.2, 4, 0), (0.2, 6, 1), (20, 30, 0), (20, 120, 1)]
)
def test_a_pause_is_long_beside_the_scripts_own_steps(every, pause, is_idle) -> None:
    record, status = after(meter := Meter(), 100, every)
    assert meter.update_heartbeat(record, status, 100 + pause).idle_at == record.step * is_idle


def test_a_wait_for_a_round_is_no_pause() -> None:
    record, status = after(meter := Meter(), 100, 0.2)
    status.waits_since = 100.0
    record = meter.update_heartbeat(record, status, 130.0)
    assert (record.idle_at, record.waited) == (0, 55.0)


def test_long_steps_are_no_pauses_after_one_that_has_ended_with_a_wait() -> None:
    record, status = after(meter := Meter(), 100, 20)
    status.waits_since = 119.0
    meter.update_heartbeat(record, status, 149.9)
    status.waits_since, status.waited, status.taken = 0.0, status.waited + 31, status.taken + 1
    meter.update_heartbeat(record, status, 150.0)
    assert meter.update_heartbeat(record, status, 169.0).idle_at == 0


def test_a_script_whose_round_is_under_way_has_not_paused() -> None:
    record, status = after(meter := Meter(), 100, 0.2)
    status.has_open_round = True
    assert meter.update_heartbeat(record, status, 130.0).idle_at == 0


def test_the_history_of_a_week_stays_small_and_covers_it() -> None:
    history = History([], 2.0)
    for second in range(0, 7 * 86400, 20):
        history.add(Heartbeat(time=1.8e9 + second, step=second, losses=[1 / 3], speed=1.0))
    data = json.dumps(history.points).encode()
    assert MAX_HISTORY_POINTS / 2 <= len(points := read_history(data)) <= MAX_HISTORY_POINTS
    assert len(data) < HISTORY_LIMIT
    assert points[-1].time - points[0].time > 6.8 * 86400


def test_a_wait_that_the_launcher_has_not_seen_is_no_pause() -> None:
    record, status = after(meter := Meter(), 100, 0.2)
    status.waited += 28.0
    assert meter.update_heartbeat(record, status, 130.0).idle_at == 0


def test_many_restarts_leave_the_history_of_a_week() -> None:
    week = 7 * 86400
    history = History([], 2.0)
    for time in range(0, week, 600):
        history.add(Heartbeat(time=time))
    for start in range(1000):
        history = History(history.points, 2.0, history.events)
        heartbeat = Heartbeat(time=week + 10 * start, start=start)
        history.add(heartbeat)
        history.add_event(heartbeat, "has failed: " + "\N{FIRE}" * 400)
    assert sum(point.time < week for point in read_history(history.to_bytes())) > 100
    assert read_events(history.to_bytes()) == history.events
