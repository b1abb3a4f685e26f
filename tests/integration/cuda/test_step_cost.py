"""A synchronous step never makes the backward pass wait, and the host waits at most twice."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.integration.cuda.host import CARDS, Host, torchrun
from tests.integration.cuda.runs import Run

pytestmark = pytest.mark.skipif(CARDS == "real", reason="only the mock counts")
BUCKETS = 6
OPTIONS = ("--sync", "gradients", "--speed", "1", "--min-bits", "2")
"""A run may try a low-rank width in any step, and would then encode a bucket in two parts."""


@pytest.mark.in_ci("mixed-2")
@pytest.mark.parametrize(("kind", "most"), [("plain", 1), ("mixed", 2)])
def test_a_steady_step_has_few_synchronizations(host: Host, kind: str, most: int) -> None:
    """The mixed kind has a loss scale and BatchNorm."""
    run = Run(host, "listen", (1, 1), ["counted.py", kind], OPTIONS)
    host.finish(*run.start_all())
    first, second = (json.loads((run.out(m) / "counts.json").read_text()) for m in range(2))
    assert first["model"] == second["model"]
    for step in first["counts"][40:44]:
        print(step)
        assert step["until the last gradient"] == 0
        assert step["in all"] <= most
        assert step["encodings"] == BUCKETS  # None is encoded again for its factor.


def test_a_model_on_the_second_card_opens_no_context_on_the_first(host: Host) -> None:
    run = Run(host, "listen", (1, 1), ["counted.py", "second card"], OPTIONS)
    run.cards = host.cards(2, 2)
    host.finish(*run.start_all())
    for machine in range(2):
        found = json.loads((run.out(machine) / "counts.json").read_text())
        assert found["counts"][40]["encodings"] == BUCKETS
        assert found["contexts"] == [1]


@pytest.mark.exhaustive
def test_a_share_has_its_own_seed_on_the_card_and_restores_the_shared_state(host: Host) -> None:
    script = Path(__file__).with_name("scripts") / "own_rng.py"
    host.finish(host.start([*torchrun(1), script, host.folder], *host.cards(1)))
    found = json.loads((host.folder / "end-0.json").read_text())
    (first_seed, first_offset), (second_seed, second_offset) = found["inside"]
    assert len({7, first_seed, second_seed}) == 3
    assert found["is_hosts_seed"]
    assert first_offset == second_offset == 0
    assert found["after"] == [7, 40]
