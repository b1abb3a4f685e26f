"""Generated loops give the plain loop's weights and figures, with joins, kills and interrupts."""

import json
import random
import sys

import pytest

from tests.sync.connect.generated import loop_of
from tests.sync.connect.test_run_machines import HERE, apart, machines
from thinwire.sync.connect.iterations import OPEN_ACCUMULATION

__all__ = ["machines"]
pytestmark = [pytest.mark.network, pytest.mark.skipif(sys.platform != "linux", reason="forks")]
SEEDS = range(24)


def plain_loop(machines, seed):
    words = [HERE / "generated.py", str(seed)]
    machines.start("plain", [*words, "plain"])
    return words, machines.saved("plain")


def figures_of(machines, name):
    """Returns every line that a machine has printed. A resumed machine may repeat one."""
    return [
        json.loads(line) for line in (machines.root / name / "figures").read_text().splitlines()
    ]


@pytest.mark.in_ci("1", "2")
@pytest.mark.parametrize("seed", SEEDS)
def test_an_interrupted_loop_resumes_to_the_plain_bits(machines, seed) -> None:
    words, plain = plain_loop(machines, seed)
    draw = random.Random(seed)
    prefix = ["--listen", machines.address] if seed % 4 == 1 else None
    listen = {} if prefix else {"LISTEN": machines.address}
    for _ in range(3):
        tick = draw.randrange(20, plain["ticks"] // 4)
        event = f"{draw.choice(['SIGINT', 'SIGTERM'])} {tick}"
        machines.start("first", words, prefix, TEST_SIGNAL=event, **listen)
        machines.processes["first"].wait(120)
        log = machines.log("first").replace(f"{OPEN_ACCUMULATION} [loop-variables]", "")
        assert "]\n" not in log, event
        assert not (machines.root / "first" / "gpt.pt").exists()
    machines.start("first", words, prefix, **listen)
    resumed = machines.saved("first")
    assert resumed["ticks"] < plain["ticks"] - 30
    assert apart(resumed["model"], plain["model"]) == apart(resumed["ema"], plain["ema"]) == 0
    right = figures_of(machines, "plain")
    printed = figures_of(machines, "first")
    assert dict(printed) == dict(right)
    assert all(line in right for line in printed)


@pytest.mark.in_ci("0", "3", "5")
@pytest.mark.parametrize("seed", SEEDS)
def test_machines_that_join_and_die_end_at_the_plain_loop(machines, seed) -> None:
    words, plain = plain_loop(machines, seed)
    draw = random.Random(seed)
    # Only `split` gives the others the work of a machine that has died.
    has_death = loop_of(seed).data == "split"
    pace = {"TEST_AWAITS": 2 + has_death, "TEST_AWAITS_AT": draw.randrange(2, 14)}
    machines.start("first", words, LISTEN=machines.address, **pace)
    machines.join("second", words)
    if has_death:
        machines.join("killed", words, TEST_DIES=draw.randrange(2, 8))
    first, second = machines.saved("first"), machines.saved("second")
    assert second["ticks"] > 30
    right = dict(figures_of(machines, "plain"))
    for name in ("model", "ema"):
        assert apart(first[name], second[name]) == 0
        assert apart(first[name], plain[name]) < 1e-3
    for name in ("first", "second"):
        for epoch, figures in figures_of(machines, name):
            assert figures == pytest.approx(right[epoch], abs=2e-3)
        assert "[loop-variables]" not in machines.log(name)
