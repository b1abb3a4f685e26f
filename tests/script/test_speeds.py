"""Machines of unequal speed take unequally many steps, divide the data so, and save one model."""

from __future__ import annotations

import math
import random
from collections import Counter
from itertools import islice

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.integration.groups.ways import Job, Run
from tests.script import speed_jobs as jobs
from tests.script.join_jobs import BATCH, ROWS
from thinwire.coordination.membership.rendezvous import SpeedInfo
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.planner import beginning_at
from thinwire.coordination.plans.ratio import MAX_SLOWDOWN, Workload, relative_times, step_ratio_for
from thinwire.coordination.plans.shards import Shard, shard_lengths, shards_by_start
from thinwire.coordination.plans.stored import parse_plan
from thinwire.script.join_mode.data.sampler import ShardingSampler
from thinwire.script.join_mode.process import probe

network, rare = pytest.mark.network, pytest.mark.exhaustive
QUARTER = (0.1, 0.4)


@pytest.fixture
def train(tmp_path):
    """Runs a job in a new run; machines keep their homes. All must save one model."""

    def run(job, seconds=QUARTER, warns=False, **given):
        (folder := tmp_path / f"run-{len([*tmp_path.glob('run-*')])}").mkdir()
        machines = Run("bucket", sum(given.get("sizes", [1] * len(seconds))), folder)
        ends = machines.values(job, seconds=seconds, **given)
        assert all(end["end"] == ends[0]["end"] for end in ends)
        assert warns or not any(word in machines.logs[0] for word in ("is slow", "own-data"))
        return ends, machines.logs

    return run


def each_once(ends, padding=0):
    for epoch in zip(*(end["seen"] for end in ends), strict=True):
        rows = [row for own in epoch for row in own]
        assert set(rows) == set(range(ROWS))
        assert len(rows) - ROWS <= padding * BATCH


# The ratio.


@given(st.lists(st.floats(0.001, 1), min_size=1, max_size=5))
def test_the_fastest_machine_hardly_waits_and_few_steps_are_lost(others) -> None:
    speeds = [1.0, *others]
    steps = step_ratio_for(speeds, Workload([8] * len(speeds)))
    # Rounds stop waiting for a machine that is too slow for any ratio.
    times = zip(relative_times(steps, speeds), speeds, strict=True)
    assert max(time for time, speed in times if speed * MAX_SLOWDOWN >= 1) <= 1.031
    assert min(steps) >= 1
    assert steps[0] == max(steps) <= MAX_SLOWDOWN
    assert sum(steps) / steps[0] >= 0.93 * sum(speeds) - len(others) / MAX_SLOWDOWN


def test_a_ratio_fits_a_fixed_H_and_pads_a_short_epoch_little() -> None:
    assert step_ratio_for([1, 0.34], Workload([8, 8])) == (3, 1)
    assert step_ratio_for([1, 0.34], Workload([8, 8], H=8)) == (4, 1)
    assert step_ratio_for([1, 0.1], Workload([8, 8], size=8 * 12)) == (11, 1)


@given(st.lists(st.integers(1, 3), min_size=2, max_size=4), st.integers(1, 90), st.integers(0, 99))
def test_plans_that_change_amid_an_epoch_cover_it_and_keep_machines_level(sizes, blocks, seed):
    draw, work, total = random.Random(seed), Workload(sizes), 6 * blocks
    ratios = [tuple(draw.randint(1, 4) for _ in sizes) for _ in range(3)]
    plans, rows, times = [Plan.of_all("batch", ratios[0])], Counter(), set()
    for steps in ratios[1:]:
        plans.append(beginning_at(plans[-1], steps, (0, draw.randint(1, total)), work))
    for machine, size in enumerate(sizes):
        splits, source = (
            shards_by_start(Shard(machine, (*sizes,)), (*plans,), 0),
            iter(range(total // size)),
        )
        sharding_sampler = ShardingSampler(
            lambda n, source=source: list(islice(source, n)),
            lambda read, splits=splits: [s for first, s in splits.items() if first <= read][-1],
            False, True,
        )  # fmt: skip
        sharding_sampler.confirm()
        own, lengths = list(sharding_sampler), list(shard_lengths(splits, total // size, False))
        assert len(own) == sum(n for _, n in lengths)
        times.add(sum(n * max(s.steps) / s.steps[machine] for s, n in lengths))
        rows.update(size * batch + n for batch in own for n in range(size))
    assert set(rows) == set(range(total))
    assert len(times) == 1


@given(st.binary(max_size=40) | st.sampled_from([b"[-1]", b"[NaN]", b'["x"]', b"{}", b"7"]))
def test_damaged_objects_say_nothing_of_a_speed(data) -> None:
    assert all(0 <= number < math.inf for number in SpeedInfo.read(data)[:2])


@pytest.mark.parametrize("steps", [[0, 0], [1], [1, -1], [1, 0.5], [1, 1000], "ab", None])
def test_a_damaged_plan_is_refused(steps) -> None:
    with pytest.raises((ValueError, TypeError)):
        parse_plan([steps, "typed", 0, 0], Workload([8, 8]))


@pytest.mark.exhaustive
def test_the_probe_names_this_hardware_and_its_speed() -> None:
    name, rate = probe.measured()
    assert name.startswith(probe.hardware())
    assert rate > 1e6


# Scripts that count epochs.


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize(
    ("given", "lengths"),
    [
        ({"seconds": (0.1, 0.2, 0.4, 0.8), "wire": 0.3}, [96, 48, 24, 12]),
        ({"seconds": (0.4, 0.1), "sizes": (2, 1), "skips": (1, 0, 8)}, [30, 30, 120]),
        ({"seconds": (0.1, 1.0), "wire": 0.3}, [165, 15]),
        ({"seconds": (0.2, 0.3), "H": 6}, [108, 72]),
    ],
    ids=str,
)
def test_typed_speeds_divide_an_epoch_and_all_score_one_model(train, given, lengths) -> None:
    ends, logs = train(jobs.epochs, typed=True, asks=True, **given)
    assert [end["length"] for end in ends] == lengths
    assert all([len(own) for own in end["seen"]] == [BATCH * end["length"]] * 3 for end in ends)
    assert all(end["models"] == ends[0]["models"] and not end["corrects"] for end in ends)
    each_once(ends, padding=7)
    assert logs[0].count("based on their given speeds") == 1
    if "wire" in given:
        assert ends[0]["stage"].late
        assert ends[0]["stage"].H % max(ends[0]["ratios"][0]) == 0


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize("wire", [1e-4, 0.3])
@pytest.mark.parametrize("data", ["shuffled", "workers", "stream"])
def test_without_a_length_the_data_is_divided_anew_amid_the_epoch(train, data, wire) -> None:
    ends, _ = train(jobs.epochs, data=data, wire=wire)
    assert ends[0]["ratios"] == ends[1]["ratios"] == [(1, 1), (4, 1)]
    each_once(ends, padding=4)
    assert [len(end["seen"][-1]) for end in ends] == [ROWS * 4 // 5, ROWS // 5]
    assert len(ends[1]["seen"][0]) < 0.3 * ROWS
    assert ends[0]["models"] == ends[1]["models"]
    assert data == "stream" or ends[0]["means"] == ends[1]["means"] == [1.0] * 3


@pytest.mark.exhaustive
@network
def test_a_wrong_estimate_costs_only_waiting_and_is_mended_in_the_next_run(train) -> None:
    ends, logs = train(jobs.epochs, asks=True, count=1, cards=(1.0, 2.0), warns=True)
    assert [end["length"] for end in ends] == [60, 120]
    each_once(ends)
    for log in logs:
        assert log.count("machine 1 is slow") == log.count("give --speed 0.25 on machine 1") == 1
    ends, logs = train(jobs.epochs, asks=True, count=1, cards=(1.0, 2.0))
    assert [end["length"] for end in ends] == [144, 36]
    assert "based on their remembered speeds, the machines take steps in the ratio 4:1" in logs[0]


@network
@rare
@pytest.mark.parametrize(
    "given",
    [{"seconds": (0.1, 0.107)}, {"H": 8, "warns": True}, {"own_data": True, "warns": True}],
    ids=str,
)
def test_equal_machines_a_fixed_H_and_epochs_of_own_data_keep_equal_steps(train, given) -> None:
    ends, logs = train(jobs.epochs, count=1, **given)
    assert len(ends[0]["seen"][0]) == len(ends[1]["seen"][0])
    assert ("--speed 0.25 on machine 1" in logs[0]) == ("warns" in given)


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize("accumulates", [5, 7, 8])
def test_steps_of_several_batches_end_with_one_model(train, accumulates) -> None:
    ends, logs = train(jobs.epochs, typed=True, asks=True, accumulates=accumulates, count=6)
    each_once(ends)
    assert "has finished at step" not in logs[0]


@network
@rare
def test_a_slower_machine_that_rounds_its_steps_up_does_not_drift_ahead(train) -> None:
    ends, _ = train(Job("tests.script.speed_jobs", "accelerated"), typed=True)
    each_once(ends)
    assert 0 <= ends[1]["position"] - ends[0]["position"] < 4


# Scripts that count steps.


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize("wire", [1e-4, 0.3])
@pytest.mark.parametrize("data", ["drawn", "loader"])
def test_a_slower_script_follows_the_rate_and_ends_with_the_run(train, data, wire) -> None:
    (fast, slow), _ = train(jobs.steps, data=data, wire=wire)
    assert len(fast["rates"]) == jobs.STEPS
    assert 40 <= len(slow["rates"]) <= 56
    for position, rate in slow["rates"][16:-4]:
        assert rate == pytest.approx(0.01 * (1 - position / jobs.STEPS), abs=0.01 * 20 / jobs.STEPS)
    if data == "loader":
        assert len({*fast["seen"], *slow["seen"]}) == ROWS


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize("typed", [False, True])
@pytest.mark.parametrize("job", [jobs.steps, jobs.epochs])
def test_a_machine_that_would_only_hold_up_the_run_gets_its_model(train, job, typed) -> None:
    ends, logs = train(job, seconds=(0.1, 5.0), typed=typed, warns=True)
    assert ends[0]["ratios"][-1] == ((1, 0) if typed else (16, 1))
    assert logs[0].count("it takes no part" if typed else "rounds do not wait for it") == 1
    assert "sent nothing in time" not in logs[0]
    if job is jobs.epochs and typed:
        assert sorted(ends[0]["seen"][-1]) == list(range(ROWS))


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize(
    ("name", "most", "lasts"),
    [
        ("Trainer", None, [120, 30]),
        ("Trainer", 64, [64, 64]),
        ("Lightning", None, [120, 30]),
        ("Lightning", 64, [64, 64]),
        ("Lightning", "len", [120, 30]),
    ],
)
def test_trainers_end_together_by_epochs_and_by_steps(train, name, most, lasts) -> None:
    job = Job("tests.script.speed_jobs", "trainer")
    (fast, slow), logs = train(job, typed=True, name=name, most=most)
    assert [fast["last"], slow["last"]] == lasts
    assert len(fast["seen"]) == 4 * len(slow["seen"]) == 4 * lasts[0]
    assert len({*fast["seen"], *slow["seen"]}) == 288
    assert logs[1].count("skips from step") <= 1
    assert name == "Lightning" or max(fast["rate"], slow["rate"]) < 0.001


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize("seconds", [(0.1, 0.1), QUARTER], ids=str)
def test_the_classes_of_all_machines_are_learned(train, seconds) -> None:
    ends, logs = train(jobs.own_classes, seconds=seconds)
    assert ends[0]["corrects"]
    assert all(log.count("data differs") == 1 for log in logs)
    assert ends[0]["loss"] < 0.35
