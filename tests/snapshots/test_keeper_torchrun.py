"""Under plain torchrun: a gang that is restarted ends in the bits of a run that never died."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch

import thinwire as tw
from tests.helpers import forked
from tests.local_steps.runtime.runtime_cases import same_bits, with_rounds_bytes_alone
from tests.snapshots import snapshot_worker
from tests.snapshots.snapshot_worker import Worker

pytestmark = pytest.mark.exhaustive

N, STEPS = 3, 26
"""Thirteen rounds; every second leaves a snapshot, and the end of the run the last one."""
METHODS = {
    "default": (tw.qsparse_local_sgd()["compressor"], tw.Auto()),
    "gossip": (tw.QSGD(bits=8, norm="max", scale="none"), tw.Gossip()),
}

# The gang that died is started once for its tests, which are of one group for that.
methods = pytest.mark.parametrize(
    "method", [pytest.param(m, marks=pytest.mark.xdist_group(f"died, {m}")) for m in METHODS]
)


def spec(method: str, **changes: Any) -> dict[str, Any]:
    compressor, exchange = METHODS[method]
    base = {"compressor": compressor.to_json(), "exchange": exchange.to_json()}
    return {**base, "steps": STEPS, "every": 2, "deaths": [], **changes}


def torchrun(
    told: dict[str, Any], out: Path, restarts: int = 0, n: int = N
) -> subprocess.Popen[bytes]:
    out.mkdir(exist_ok=True)
    command = [*forked.torchrun(n), "--max-restarts", str(restarts)]
    command += ["--monitor-interval", "0.2", snapshot_worker.__file__, json.dumps(told), str(out)]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    return subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )


def ended(gang: subprocess.Popen[bytes], timeout: float = 240) -> None:
    try:
        said, _ = gang.communicate(timeout=timeout)
    finally:
        gang.kill()
    assert gang.returncode == 0, said.decode()[-3000:]


def bits(out: Path) -> list[Any]:
    each = (torch.load(out / f"rank{r}.pt", weights_only=True) for r in range(N))
    return [(anchor, with_rounds_bytes_alone(state)) for anchor, state in each]


def said(out: Path, life: int, n: int = N) -> list[dict[str, Any]]:
    return [json.loads((out / f"said-{life}-{r}.json").read_text()) for r in range(n)]


def calm(method: str) -> list[Any]:
    """The bits of a run that nothing happens to, all ranks in this process."""
    workers, draws = [], []
    for rank in range(N):
        workers.append(Worker(spec(method), rank, tw.Seat(rank, N)))
        draws.append(torch.get_rng_state())
    cluster = tw.LockStep([worker.optimizer for worker in workers])
    for _ in range(STEPS):
        for rank, worker in enumerate(workers):
            torch.set_rng_state(draws[rank])
            worker.backward()
            draws[rank] = torch.get_rng_state()
        cluster.step()
        for worker in workers:
            worker.schedule.step()
    each = (worker.end() for worker in workers)
    return [(anchor, with_rounds_bytes_alone(state)) for anchor, state in each]


@pytest.fixture(scope="module")
def rough(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Gives the folder of a method's gang that died twice: one run for all tests."""

    @cache
    def ends(method: str) -> Path:
        out = tmp_path_factory.mktemp("rough")
        ended(torchrun(spec(method, deaths=[[0, 1, 9], [1, 0, 17]]), out, restarts=2))
        return out

    return ends


@pytest.mark.network
@methods
def test_a_gang_that_died_twice_ends_in_the_bits_of_one_that_never_did(rough, method) -> None:
    same_bits(bits(rough(method)), calm(method))
    third = said(rough(method), 2)
    # The second life ended in the local steps after round 8.
    assert {each["began"] for each in third} == {16}


@pytest.mark.network
def test_sigterm_to_one_rank_lets_all_snapshot_and_exit_cleanly(tmp_path) -> None:
    out = tmp_path / "told"
    gang = torchrun(spec("default", every=1000, told=[1, 9]), out)
    deadline = time.monotonic() + 120
    while not (out / "pid").exists() and time.monotonic() < deadline:
        time.sleep(0.05)
    began = time.monotonic()
    os.kill(int((out / "pid").read_text()), signal.SIGTERM)
    ended(gang)
    grace = time.monotonic() - began
    assert [(each["stopped"], each["step"]) for each in said(out, 0)] == [(True, 10)] * N
    assert grace < 20
    print(f"from SIGTERM to the end of all processes: {grace:.1f} s")
    ended(torchrun(spec("default"), out))
    assert said(out, 0)[0]["began"] == 10
    same_bits(bits(out), calm("default"))


@pytest.mark.network
def test_sigterm_to_torchrun_itself_leaves_a_complete_snapshot(tmp_path) -> None:
    out = tmp_path / "told"
    gang = torchrun(spec("default", every=1000, told=[1, 9]), out)
    deadline = time.monotonic() + 120
    while not (out / "pid").exists() and time.monotonic() < deadline:
        time.sleep(0.05)
    gang.terminate()
    gang.communicate(timeout=60)
    assert [each["stopped"] for each in said(out, 0)] == [True] * N
    workers = [Worker(spec("default"), rank, tw.Seat(rank, N)) for rank in range(N)]
    keepers = [tw.Snapshots(out / "snapshots", signals=()) for _ in workers]
    parts = [{"schedule": w.schedule, "data": w.data, "draws": tw.Draws()} for w in workers]
    each = zip(keepers, workers, parts, strict=True)
    talks = [k.resume_talk(w.model, w.optimizer, **p) for k, w, p in each]
    assert tw.LockStep([w.optimizer for w in workers]).run(talks) == [tw.Resumed(10, 5, N)] * N
    for keeper in keepers:
        keeper.close()


@pytest.mark.network
@methods
def test_three_stop_and_two_go_on(tmp_path, rough, method) -> None:
    shutil.copytree(rough(method) / "snapshots", tmp_path / "snapshots")
    gang = torchrun(spec(method, steps=STEPS + 14), tmp_path, n=2)
    told, _ = gang.communicate(timeout=120)
    assert gang.returncode == 0, told.decode()[-3000:]
    assert "the snapshot has 3 workers; the run continues with 2" in told.decode()
    assert [each["began"] for each in said(tmp_path, 0, 2)] == [STEPS] * 2
    (a, _), (b, _) = (torch.load(tmp_path / f"rank{r}.pt", weights_only=True) for r in range(2))
    # Two that gossip with each other both hold the mean.
    same_bits(a, b)
