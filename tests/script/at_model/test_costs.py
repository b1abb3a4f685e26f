"""The cause that keeps a split at the model from gaining is named once."""

from itertools import count
from types import SimpleNamespace

import pytest

from thinwire.script.join_mode.split.at_model import costs
from thinwire.script.join_mode.split.at_model.notes import Traffic


@pytest.mark.parametrize(
    ("traffic", "loading", "causes"),
    [
        (Traffic(size=100, seconds=0.1), [0.1], []),
        (Traffic(), [0.9, 0, 0, 0, 0], []),
        (Traffic(), [0.5], [costs.SLOW_LOADER.format(0.5)]),
        (Traffic(size=16_000_000, seconds=0.6), [0], [costs.LARGE_OUTPUTS.format("16.0 MB", 0.6)]),
        (Traffic(seconds=0.6, has_other_batch=True), [0], [costs.OTHER_BATCHES]),
    ],
)
def test_only_a_lasting_cause_is_named(monkeypatch, traffic, loading, causes):
    monkeypatch.setattr(costs, "REAL", SimpleNamespace(monotonic=count().__next__))
    watch = costs.CostWatch()
    found = []
    for seconds in loading * 20:
        watch.batch_is_loaded(seconds)
        found.append(watch.step_ends(traffic, was_split=True))
    assert [*filter(None, found)] == causes
