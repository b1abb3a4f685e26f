"""Old stored data gets the current shape, and current data stays as it is."""

from __future__ import annotations

from thinwire.base.upgrades import (
    upgrade_hub_head,
    upgrade_lightning_states,
    upgrade_monitor_history,
    upgrade_monitor_state,
    upgrade_sampler_seeds,
)


def test_a_single_seed_serves_all_rngs() -> None:
    assert upgrade_sampler_seeds(0, 3) == [0, 0, 0]
    assert upgrade_sampler_seeds([1, 2, 3], 3) == [1, 2, 3]
    assert upgrade_sampler_seeds(None, 3) is None


def test_a_monitor_without_the_key_always_boosts() -> None:
    assert upgrade_monitor_state({"diverged": 4}) == {"diverged": 4, "always_boosts": True}
    assert upgrade_monitor_state({}) == {"always_boosts": False}
    assert upgrade_monitor_history({}) == {"always_boosts": True}
    current = {"always_boosts": False}
    assert upgrade_monitor_state(current) == upgrade_monitor_history(current) == current


def test_data_that_differ_by_an_unknown_amount_differ_strongly() -> None:
    for upgrade in (upgrade_monitor_state, upgrade_monitor_history):
        assert upgrade({"data_differs": True})["skew"] == "strong"
        assert upgrade({"data_differs": True, "skew": "mild"})["skew"] == "mild"


def test_an_old_hub_has_reached_its_members_own_rounds() -> None:
    old = {"members": {"a": {"number": 0, "sequence": 7}}}
    assert upgrade_hub_head(old)["reached"] == [(0, 7)]
    assert upgrade_hub_head(old)["statistics"] == {"layout": [], "counts": []}
    current = {**old, "reached": [[0, 9]], "statistics": {"layout": [4], "counts": [[0, 1]]}}
    assert upgrade_hub_head(current) == current


def test_only_the_states_of_the_last_fit_are_kept() -> None:
    assert upgrade_lightning_states(["first", "a", "b"], 2) == ["a", "b"]
    assert upgrade_lightning_states(["a", "b"], 2) == ["a", "b"]
