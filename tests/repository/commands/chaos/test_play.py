"""Scenarios end, at the accuracy of the baseline, with every update accounted for."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from bench.commands.chaos.hosts import check_allowed
from bench.commands.chaos.scenario import DEADLINE, Event, Scenario
from tests.repository.commands.chaos.chaos_cases import check, family, player, scenario
from thinwire.errors import ConfigError

SPREAD = 0.016
"""Baselines of sixteen seeds lie 1.7 to 2.5 percent apart, as their form may be."""
CHAOS = [sys.executable, "-m", "bench.commands", "chaos"]
Play = Callable[[Scenario], dict[str, Any]]


# It plays the scenarios of many tests, which are of one group for that.
@pytest.fixture(scope="module")
def play() -> Iterator[Play]:
    with player() as play:
        yield play


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("player")
@pytest.mark.parametrize("what", ["exit", "kill", "stop"])
@pytest.mark.parametrize("form", ["gather", "server", "ring"])
def test_one_of_four_dies_in_a_round_and_the_others_go_on_within_the_deadline(
    play: Play, form: str, what: str
) -> None:
    seconds = DEADLINE + 2 if what == "stop" else 0.0
    result = play(scenario("elastic", form, Event(what, 2, 20, 2, seconds)))
    print(f"{form}, {what}: held up {result['slowest_step']} s, deadline {DEADLINE} s")
    check(result, SPREAD)
    assert result["slowest_step"] < DEADLINE + 2


@pytest.mark.network
@pytest.mark.xdist_group("player")
@pytest.mark.parametrize(
    ("kind", "form"),
    [("sync", "gather"), ("sync", "server"), ("ring", "two-phase"), ("gossip", "gossip")],
)
@pytest.mark.exhaustive
def test_a_group_that_is_restarted_ends_in_the_bits_of_its_baseline(
    play: Play, kind: str, form: str
) -> None:
    harm = (Event("kill", 1, 9, 1), Event("flip", 2, 21, 3), Event("term", 0, 30, 2))
    result = play(scenario(kind, form, *harm, Event("full", 3, 36, 0)))
    check(result, 0.0)
    assert result["same_bits_as_calm"]
    assert result["starts"] == 4 * 4


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("player")
def test_a_worker_that_returns_takes_its_residual_up_again(play: Play) -> None:
    result = play(scenario("elastic", "gather", Event("kill", 2, 20, 1, 0.3)))
    check(result, SPREAD)
    assert result["starts"] == 5


@pytest.mark.network
@pytest.mark.exhaustive
def test_the_command_writes_what_it_says_it_does(tmp_path: Path) -> None:
    # A group of one kind and one of another that talk alike: their baselines are the same.
    out = tmp_path / "out.json"
    done = subprocess.run(
        [*CHAOS, "--stories", "2", "--seed", "0", "--json", str(out)],
        cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    results = json.loads(out.read_text())["results"]
    assert [result["story"] for result in results] == [0, 1]
    assert [result["kind"] for result in results] == ["sync", "elastic"]
    for result in results:
        check(result, SPREAD)
        assert {"story", "seed", "ended", "seconds", "accuracy", "calm_accuracy"} <= set(result)


@pytest.mark.network
@pytest.mark.exhaustive
def test_ctrl_c_leaves_no_process(tmp_path: Path) -> None:
    mark = f"FAMILY={tmp_path}"
    process = subprocess.Popen(
        [*CHAOS, "--stories", "50"], cwd=tmp_path, stderr=subprocess.PIPE, text=True,
        stdout=subprocess.DEVNULL, env={**os.environ, "FAMILY": str(tmp_path)},
    )  # fmt: skip
    assert process.stderr is not None
    assert "starting" in process.stderr.readline()
    for _ in range(600):
        if len(family(mark)) >= 4:
            break
        time.sleep(0.05)
    assert len(family(mark)) >= 4, "the command, its player and a story's workers"
    process.send_signal(signal.SIGINT)
    _, said = process.communicate(timeout=30)
    assert process.returncode == 130
    assert "interrupted" in said
    for _ in range(100):
        if not family(mark):
            break
        time.sleep(0.05)
    assert not family(mark)


@pytest.mark.network
@pytest.mark.skipif(not hasattr(os, "geteuid") or os.geteuid() != 0, reason="needs root")
@pytest.mark.exhaustive
def test_a_host_whose_cable_is_pulled_comes_back(tmp_path: Path) -> None:
    try:
        check_allowed()
    except ConfigError as error:
        pytest.skip(str(error))
    out = tmp_path / "out.json"
    # Of this seed, one link is slow and cut, one worker is killed, and both groups talk alike.
    asked = ["--namespaces", "--stories", "2", "--seed", "6", "--kind", "elastic"]
    subprocess.run(
        [*CHAOS, *asked, "--json", str(out)],
        cwd=tmp_path, capture_output=True, timeout=300, check=True,
    )  # fmt: skip
    results = json.loads(out.read_text())["results"]
    assert "cut" in [event["what"] for result in results for event in result["events"]]
    for result in results:
        check(result, SPREAD)


def test_a_kind_that_is_none_is_refused(tmp_path: Path) -> None:
    done = subprocess.run(
        [*CHAOS, "--kind", "ringg"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode == 2
    assert "choose from sync, elastic, ring, gossip" in done.stderr
