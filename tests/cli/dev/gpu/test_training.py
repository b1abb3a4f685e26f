"""The doctor's real training passes here, and finds a wrong loss or a wrong logged time."""

from __future__ import annotations

import pytest

from thinwire.cli.dev import gpu
from thinwire.cli.dev.gpu.training import Result, compare

ALONE = Result([0.0, 2.0, 4.0, 6.0], first_loss=5.0, loss=2.0, digest="")
TOGETHER = ALONE._replace(times=[0.0, 2.0, 3.0, 4.0], loss=2.01)
LOG = "Training took 4 s and was 1.50 times as fast as the fastest machine alone"


@pytest.mark.parametrize(
    ("loss", "shared", "log", "fault"),
    [
        (2.01, [1, 2, 3], LOG, None),
        (2.01, [1, 2, 3], "A step took 990 ms, 5% of it waiting", None),
        (2.1, [1, 2, 3], LOG, "the held-out loss is 2.1, but should be near 2"),
        (float("nan"), [1, 2, 3], LOG, "the held-out loss is nan, but should be near 2"),
        (
            2.01,
            [1, 2, 3],
            LOG.replace("4 s", "2 s"),
            "the logged time of 3 steps is 2, but should be near 4",
        ),
        (
            2.01,
            [1, 2, 3],
            LOG.replace("1.50", "2.00"),
            "the logged speedup is 2, but should be near 1.5",
        ),
        (
            2.01,
            [1, 2, 3],
            "A step took 20 ms,",
            "the logged time of a step is 0.02, but should be near 1",
        ),
        (2.01, [1, 2, 3], "", "the run has not logged how long its steps took"),
        (2.01, [], LOG, "the two machines have taken no synchronous step together"),
    ],
)
def test_a_run_is_compared_with_the_lone_script_and_its_stopwatch(loss, shared, log, fault) -> None:
    rows = []
    compare(ALONE, TOGETHER._replace(loss=loss), shared, log, lambda _, **row: rows.append(row))
    assert [row["fault"] for row in rows if not row["ok"]] == ([fault] if fault else [])


@pytest.mark.network
@pytest.mark.exhaustive
def test_two_machines_reach_the_lone_scripts_loss_with_equal_weights() -> None:
    found = gpu.run(gpu.PARTS[-1], {"device": "cpu", "small": True}, 400)
    loss, *times = (row for row in found["rows"] if "figure" in row)
    first, second = (row["digest"] for row in found["rows"] if "digest" in row)
    assert (loss["figure"], loss["ok"]) == ("the held-out loss", True)
    assert times  # Their values depend on the load of the host.
    assert first == second
