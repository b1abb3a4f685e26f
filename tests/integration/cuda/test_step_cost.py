"""A synchronous step never makes the backward pass wait, and the host waits at most twice."""

from __future__ import annotations

import json

import pytest

from tests.integration.cuda.host import CARDS, Host
from tests.integration.cuda.runs import Run

pytestmark = pytest.mark.skipif(CARDS == "real", reason="only the mock counts")
BUCKETS = 6


@pytest.mark.in_ci("mixed-2")
@pytest.mark.parametrize(("kind", "most"), [("plain", 1), ("mixed", 2)])
def test_a_steady_step_has_few_synchronizations(host: Host, kind: str, most: int) -> None:
    """The mixed kind has a loss scale and BatchNorm."""
    options = ("--sync", "gradients", "--speed", "1")
    run = Run(host, "listen", (1, 1), ["counted.py", kind], options)
    host.finish(*run.start_all())
    first, second = (json.loads((run.out(m) / "counts.json").read_text()) for m in range(2))
    assert first["model"] == second["model"]
    for step in first["counts"][40:44]:
        print(step)
        assert step["until the last gradient"] == 0
        assert step["in all"] <= most
        assert step["encodings"] == BUCKETS  # None is encoded again for its factor.


def test_a_model_on_the_second_card_opens_no_context_on_the_first(host: Host) -> None:
    options = ("--sync", "gradients", "--speed", "1")
    run = Run(host, "listen", (1, 1), ["counted.py", "second card"], options)
    run.cards = host.cards(2, 2)
    host.finish(*run.start_all())
    for machine in range(2):
        found = json.loads((run.out(machine) / "counts.json").read_text())
        assert found["counts"][40]["encodings"] == BUCKETS
        assert found["contexts"] == [1]
