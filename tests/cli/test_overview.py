"""The status says whose updates count, and whether the run needs attention."""

from dataclasses import replace

import pytest

from thinwire.cli.join.heartbeat import BY_REQUEST, Heartbeat
from thinwire.cli.overview import Overview

TRAINS = Heartbeat("training", step=800, round=100, has_rounds=True, since_step=0, since_round=1)
BEHIND = {"round": 60, "since_step": 400, "since_round": 400}


@pytest.mark.parametrize(
    ("changes", "state", "counts", "is_healthy"),
    [
        ({"round": 95}, "training", True, True),
        (BEHIND, "training", False, True),
        ({**BEHIND, "is_hung": True}, "hung", False, False),
        ({"state": "silent"}, "silent", False, False),
        ({"state": "stopped", "reason": "by SIGTERM"}, "stopped", False, False),
        ({"state": "stopped", "reason": BY_REQUEST}, "stopped", False, True),
    ],
)
def test_a_machine_counts_while_it_is_in_the_rounds(changes, state, counts, is_healthy) -> None:
    now = Overview("run", 2, {0: TRAINS, 1: replace(TRAINS, **changes)}, {0: 0, 1: 2}, False)
    shown = now.to_json()["machines"][1]
    assert (shown["state"], shown["counts"], now.is_healthy) == (state, counts, is_healthy)
    assert shown["seconds_since_step"] == 2 + changes.get("since_step", 0)
    assert ("with 1 of 2 machines" in now.headline()) != counts


def test_the_status_shows_the_routes_of_gradients() -> None:
    said = {0: [4, 1, 1, 0, 2.0, 0.75], 1: [4, 1, 0, 1, 2.0, 0.75], 2: ["damaged"] * 6}
    read = {m: Heartbeat.read(replace(TRAINS, exchange=said[m]).to_bytes()) for m in said}
    now = Overview("run", 3, read, dict.fromkeys(said, 0), False)
    assert list(now.remarks()) == [
        "gradients: 4 bits, summed by 1 of the machines; the busiest link carries 2 gradients "
        "per step, and 75% of the transfer overlaps the backward pass",
        "machine 1: reaches 1 of the others through the listener, and sums no shard",
    ]
    assert now.to_json()["machines"][1]["exchange"]["relayed"] == 1
