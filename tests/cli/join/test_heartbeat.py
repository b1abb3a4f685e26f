"""A record of another machine is data, and what follows from the records of all."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from thinwire.cli.join.heartbeat import LIMIT, MAX_REASON, Heartbeat
from thinwire.cli.join.history import Point, read_history
from thinwire.cli.join.peer_log import find_outliers
from thinwire.cli.join.registry import finisher
from thinwire.cli.overview import Overview

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=9),
    lambda inner: st.lists(inner, max_size=7),
    max_leaves=9,
)


def test_a_record_reads_back_also_with_fields_of_a_later_release() -> None:
    record = Heartbeat("failed", "why", step=7, losses=[0.5], holds=["/phase-1"])
    assert Heartbeat.read(record.to_bytes()) == record
    assert Heartbeat.read(record.to_bytes()[:-1] + b',"later":1}') == record


def test_the_largest_record_that_a_launcher_writes_is_within_the_limit() -> None:
    text, holds = "\U0001f600" * MAX_REASON, ["/optimizer-99999/phase-99999"] * 16
    assert Heartbeat.read(Heartbeat("failed", text, text, holds=holds).to_bytes()).reason == text


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"[]",
        b'{"state":"x"}',
        b'{"step":"7"}',
        b'{"speed":NaN}',
        b"[" * 9000,
        b"{}".ljust(LIMIT + 1),
    ],
    ids=range(7),
)
def test_a_damaged_or_large_record_is_none(data: bytes) -> None:
    assert Heartbeat.read(data) is None


@settings(derandomize=True, max_examples=100, deadline=None, database=None)
@given(st.dictionaries(st.sampled_from(sorted(vars(Heartbeat()))), JSON, max_size=3), JSON)
def test_whatever_is_read_can_be_shown(held, history) -> None:
    usual = {"state": "training", "step": 5, "steps": 9, "speed": 1.0}
    if record := Heartbeat.read(json.dumps(usual | held).encode()):
        now = Overview("run", 1, {0: record}, {0: 1.0}, False)
        assert all(line.isascii() <= line.isprintable() for line in now.lines())
        json.dumps(now.to_json(), allow_nan=False)
    assert all(type(p) is Point for p in read_history(json.dumps([history]).encode()))


def ended(state: str, step: int) -> Heartbeat:
    return Heartbeat(state, step=step, reached=step)


def test_a_run_is_done_when_the_furthest_script_has_finished() -> None:
    assert finisher({0: ended("stopped", 17), 1: ended("finished", 200)}, True) == 1
    assert finisher({0: ended("silent", 201), 1: ended("finished", 200)}, False) == 1
    assert finisher({0: ended("stopped", 200)}, True) is None
    assert finisher({0: ended("stopped", 300), 1: ended("finished", 100)}, True) is None
    assert finisher({0: ended("stopped", 1), 1: ended("finished", 0)}, True) is None
    assert [finisher({0: ended("finished", 0)}, trained) for trained in (False, True)] == [None, 0]


@pytest.mark.parametrize(
    ("losses", "far"),
    [
        ([1.0, 1.1, 2.0], [2]),
        ([1.0, 2.0], [1]),
        ([0.1, 1.0, 1.1], [0]),
        ([-3.0, -3.1, -1.0], [2]),
        ([1.0, 1.1, 1.2], []),
        ([2.0], []),
    ],
)
def test_a_loss_that_stays_far_is_found(losses, far) -> None:
    records = {m: Heartbeat("training", losses=[loss] * 6) for m, loss in enumerate(losses)}
    assert find_outliers(records) == far


@pytest.mark.parametrize(("share", "far"), [(0.0, []), (0.25, [1])])
def test_the_old_losses_of_a_machine_that_stands_by_do_not_count(share, far) -> None:
    slow = Heartbeat("training", losses=[2.0] * 6, shares=[[0, 0.5], [90, share]])
    assert find_outliers({0: Heartbeat("training", losses=[1.0] * 6), 1: slow}) == far


@pytest.mark.parametrize("losses", [[2.0] * 5, [2.0, 1.0] + [2.0] * 4])
def test_a_loss_that_is_far_for_a_moment_is_not(losses) -> None:
    records = {0: Heartbeat("training", losses=[1.0] * 6), 1: Heartbeat("training", losses=losses)}
    assert find_outliers(records) == []
