"""What TCP and BatchNorm add to a plan, against counts made by hand and against real frames."""

from __future__ import annotations

import json
import math
from dataclasses import replace

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.algorithm.exchange.traffic import Sizes, TrafficContext
from thinwire.base.link import Link
from thinwire.cli import main
from thinwire.local_steps.simulate.plan import DEFAULT, Job, cost, options, totals
from thinwire.local_steps.simulate.tcp import BUFFER, FIRST, busiest_connection, stall

OPTION = next(option for option in options() if option.name == DEFAULT)
ENDLESS = Link(None, 0.05)


@pytest.mark.parametrize(("windows", "trips"), [(0, 0), (1, 0), (3, 1), (7, 2), (63, 5)])
def test_after_a_pause_the_window_doubles_in_each_trip(windows: int, trips: int) -> None:
    assert stall(windows * FIRST, 1.0, ENDLESS, math.inf) == pytest.approx(trips * 0.1)
    assert stall(windows * FIRST, 1.0, ENDLESS, idle=0.1) == 0


def test_the_send_buffer_and_loss_limit_what_crosses_in_a_trip() -> None:
    assert stall(101 * BUFFER, 1.0, ENDLESS, idle=0.0) == pytest.approx(100 * 0.1)
    # At 0.01 % a window holds 80 packets.
    lossy = replace(ENDLESS, loss=1e-4)
    assert stall(101 * 80 * 1448, 1.0, lossy, idle=0.0) == pytest.approx(100 * 0.1)


def test_a_line_that_the_first_window_fills_loses_nothing() -> None:
    assert stall(1e9, 1.0, Link(1e6, 0.05, loss=0.001), math.inf) == 0
    assert cost(OPTION, Job(10_000_000, 0.5, 4, Link(1e8, 1e-4))).tcp == 0


@pytest.mark.parametrize(("N", "far", "lanes"), [(2, False, 1), (2, True, 8), (3, True, 4)])
def test_on_a_long_line_a_long_frame_takes_several_connections(N, far, lanes) -> None:
    sizes = Sizes(tw.Identity(), 1 << 22)
    at = TrafficContext(0, N, 1, 0, sizes, far=far)
    own, busiest = busiest_connection(tw.Gather(tw.NoFeedback()).traffic(at), at)
    assert own == (N - 1) * sizes.whole
    assert busiest == pytest.approx(sizes.whole / lanes, rel=1e-3)


def test_a_plan_counts_tcp_and_needs_more_local_steps_with_loss() -> None:
    job = Job(100_000_000, 0.1, 2, Link(1e9, 0.1))
    clean, lossy = (cost(OPTION, replace(job, link=Link(1e9, 0.1, loss=p))) for p in (0, 0.01))
    assert clean.talk == lossy.talk < clean.tcp < lossy.tcp
    assert clean.pause == clean.talk + clean.tcp
    assert clean.H_needed < lossy.H_needed


@pytest.mark.exhaustive
@pytest.mark.parametrize("N", [3, 6, 20])
def test_batchnorm_adds_the_bytes_that_real_rounds_send(N: int) -> None:
    layers, channels, workers = 48, 256, []
    for rank in range(N):
        model = nn.Sequential(*(nn.BatchNorm1d(channels) for _ in range(layers)))
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        workers.append(tw.LocalSGD(model, inner, H=1, group=tw.Seat(rank, N)))
    cluster = tw.LockStep(workers)
    for worker in workers:
        worker.worker.given(torch.randn(2, channels))
    cluster.sync()
    plain = Job(1 << 20, 0.5, N, Link(1e8, 0.01), steps=80)
    job = replace(plain, channels=layers * channels)
    without, found = cost(OPTION, plain), cost(OPTION, job)
    more = found.sent - without.sent
    assert more == pytest.approx(max(w.stats.sent["BUFFERS"] for w in workers), rel=0.02)
    assert totals(found, 8, job)[1] - totals(without, 8, plain)[1] == 10 * more
    assert found.talk > without.talk


def test_the_command_takes_gpus_loss_and_batchnorm(tmp_path) -> None:
    job = "--params 1e6 --step-time 0.5 --workers 2 --bandwidth 100mbit --no-coding"
    more = "--gpus 4 --loss 0.1% --batchnorm 1000"
    with pytest.raises(SystemExit) as stop:
        main(["plan", *job.split(), *more.split(), "--json", str(tmp_path / "plan.json")])
    assert not stop.value.code
    told = json.loads((tmp_path / "plan.json").read_text())["job"]
    assert (told["shards"], told["link"]["loss"], told["batchnorm_channels"]) == (4, 0.001, 1000)
