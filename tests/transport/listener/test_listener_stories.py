"""Workers and their listener are killed and return, in an order that a seed draws."""

from __future__ import annotations

import multiprocessing
import random
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

from tests.helpers.ports import free_port
from tests.helpers.waiting import until
from tests.integration.groups.ways import PRELOADED
from tests.transport.listener.stories import N, listen, work
from thinwire.base.encryption import make_key_file
from thinwire.base.store import open_store
from thinwire.local_steps.store_rounds.reader import newest_model

LISTENER = N


@pytest.mark.in_ci("0")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_a_story_of_kills_and_returns_ends_with_one_model(seed: int, tmp_path: Path) -> None:
    pytest.importorskip("grpc")
    draw, url = random.Random(seed), f"thinwire://127.0.0.1:{free_port()}"
    context, running = multiprocessing.get_context("forkserver"), {}
    context.set_forkserver_preload(PRELOADED)
    make_key_file(tmp_path / "key")
    store = open_store(tmp_path / "run", key=tmp_path / "key")

    def start(who: int) -> None:
        job, more = (listen, ()) if who == LISTENER else (work, (who, 0.4 if seed % 2 else None))
        running[who] = context.Process(target=job, args=(tmp_path, url, *more))
        running[who].start()
        left.callback(running[who].join)
        left.callback(running[who].kill)

    def rounds() -> int:
        return len(store.names("lists"))

    with ExitStack() as left:
        for who in draw.sample(range(N + 1), N + 1):
            start(who)
        for last in (False, False, True):
            goal = rounds() + draw.randint(1, 5)
            until(lambda: rounds() >= goal, 120)  # noqa: B023
            killed = sorted({*draw.sample(range(N + 1), draw.randint(1, 2)), *[LISTENER] * last})
            for who in draw.sample(killed, len(killed)):
                time.sleep(draw.uniform(0, 0.1))
                running[who].kill()
                running[who].join()
                assert running[who].exitcode == -9
            if last:
                # No round ends without the listener, so all read this in time.
                (tmp_path / "part").write_text(str(rounds() + 3))
                (tmp_path / "part").rename(tmp_path / "end")
            for who in draw.sample(killed, len(killed)):
                time.sleep(draw.uniform(0, 0.6))
                start(who)
        until(lambda: not any(running[rank].is_alive() for rank in range(N)), 120)
        assert [running[rank].exitcode for rank in range(N)] == [0] * N
    round, exported = newest_model(store)
    assert round == rounds()
    for rank in range(N):
        own = torch.load(tmp_path / f"model-{rank}")
        torch.testing.assert_close(own, dict(exported), rtol=0, atol=0)
