"""A run stopped after any round and resumed from its files ends in the bits of a calm one."""

from __future__ import annotations

import pytest

import thinwire as tw
from tests.local_steps.runtime.runtime_cases import same_bits, whole_state
from tests.snapshots.snapshot_cases import Kept, in_memory

STEPS = 5
PRESETS: dict[str, tw.Preset] = {
    "qsparse_local_sgd": tw.qsparse_local_sgd(H=2),
    "qsparse_async": tw.qsparse_async(H=tw.RandomGaps(3)),
    "topk_sgd": tw.topk_sgd(k=2),
    "ef_sign_sgd": tw.ef_sign_sgd(),
    "local_sgd": tw.local_sgd(H=2),
    "diloco": tw.diloco(H=2),
    "sparseloco": tw.sparseloco(H=2),
    "isoloco": tw.isoloco(H=2),
    "vanilla": tw.vanilla(),
    "qprsgd_ring": tw.qprsgd_ring(H=2),
    "qprsgd_gossip": tw.qprsgd_gossip(H=2),
    "choco_sgd": tw.choco_sgd(),
    "deep_squeeze": tw.deep_squeeze(),
    "d_psgd": tw.d_psgd(tw.RandomMatching()),
    "squarm_sgd": tw.squarm_sgd(H=2),
    "marsit": tw.marsit(K=2),
}
OUTERS = [tw.Average(), tw.Nesterov(), tw.DelayedNesterov(every=2)]


def arguments_of(name: str, outer: tw.Outer) -> dict | None:
    """The preset with that outer step, or None where it takes the plain one alone."""
    preset = PRESETS[name]
    if preset["exchange"].hands_anchor:
        return {**preset, "exchange": tw.Asynchronous(outer=outer)}
    if not preset["exchange"].replicates and outer != tw.Average():
        return None
    return {**preset, "outer": outer}


def test_every_preset_is_resumed_here() -> None:
    assert set(tw.PRESETS) == set(PRESETS)


@pytest.mark.in_ci("qsparse_local_sgd-Average()")
@pytest.mark.parametrize("outer", OUTERS, ids=repr)
@pytest.mark.parametrize("name", PRESETS)
def test_every_preset_and_outer_resumes_in_the_same_bits_from_any_snapshot(name, outer) -> None:
    arguments = arguments_of(name, outer)
    if arguments is None:
        with pytest.raises(tw.ConfigError, match="works only with the plain outer step"):
            Kept(in_memory(), **{**PRESETS[name], "outer": outer})
        return
    calm = Kept(in_memory(), **arguments).steps(STEPS)
    end = whole_state(calm)
    calm.close()
    applied = set()
    for stop in range(1, STEPS):
        folder = in_memory()
        Kept(folder, **arguments).steps(stop).close()
        # It starts elsewhere, so that whatever a snapshot forgot shows.
        again = Kept(folder, start=1, **arguments)
        if again.resumed[0] is not None:
            assert again.resumed == [tw.Resumed(again.done, s.round, 2) for s in again.shells]
            applied.add(again.done)
            same_bits(whole_state(again.steps(STEPS - again.done)), end, f"stopped after {stop}")
        again.close()
    assert applied == set(range(1, STEPS))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "overlap",
    [{"late": 2}, {"fragments": 2, "residual": "bfloat16"}, {"late": 2, "fragments": 2}],
    ids=str,
)
def test_rounds_on_their_way_are_in_a_snapshot(overlap: dict) -> None:
    arguments = {**tw.qsparse_local_sgd(H=2), **overlap}
    calm = Kept(in_memory(), **arguments).steps(9)
    end = whole_state(calm)
    calm.close()
    applied = set()
    for stop in range(3, 9):
        folder = in_memory()
        Kept(folder, **arguments).steps(stop).close()
        again = Kept(folder, start=1, **arguments)
        if again.resumed[0] is not None:
            applied.add(again.done)
            same_bits(whole_state(again.steps(9 - again.done)), end, f"stopped after {stop}")
        again.close()
    assert applied == set(range(3, 9))


def test_another_number_of_workers_goes_on_from_late_rounds() -> None:
    arguments = {**tw.qsparse_local_sgd(H=2), "late": 1, "fragments": 2}
    folder = in_memory()
    Kept(folder, 2, **arguments).steps(6).close()
    again = Kept(folder, 3, start=1, **arguments).steps(4)
    again.cluster.sync()
    first, *others = (shell.anchor for shell in again.shells)
    assert all(bool((first == other).all()) for other in others)
    again.close()
