"""Without any one of these safeguards of the protocol, a simulated run breaks an invariant."""

import inspect
import sys
import textwrap
from typing import NamedTuple

import pytest

from tests.integration.simulator.cluster import play
from tests.integration.simulator.invariants import check, violations
from tests.integration.simulator.scenario import Fault, Hardware, Scenario, from_seed
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.local_steps.store_rounds.manifests import Manifests
from thinwire.local_steps.store_rounds.rounds import StoreRounds


class Safeguard(NamedTuple):
    """A method, the text that is taken out of it, a run that needs that text, and what breaks."""

    owner: type
    method: str
    text: str
    without: str
    scenario: Scenario
    violation: str


def two(*faults: Fault, mbit: float = 1000, **more) -> Scenario:
    return Scenario(1e8, (Hardware(mbit, 0.5),) * 2, 32, listener=None, faults=faults, H=8, **more)


SAFEGUARDS = {
    "the first manifest of a round holds": Safeguard(
        Manifests, "_write", "manifest.to_bytes())):", "manifest.to_bytes())) or True:",
        # Machine 0 gives machine 1 up, and stands still before it has written that.
        two(Fault("hang", 1, step=27, seconds=40), Fault("pause", 0, 31, 1, "writes", seconds=40)),
        "another model",
    ),
    "an update that was left out stays in the residual": Safeguard(
        StoreRounds, "_apply_frames", "counts = bool(update) and updates.get(self.rank) == update",
        "counts = bool(update)", two(Fault("pause", 1, 15, 0, "writes", seconds=90)),
        "counts in no round",
    ),
    "a finished model is not changed": Safeguard(
        JoinProtocol, "check_round_is_needed", "raise RunEnded", "pass", from_seed(0),
        "another model",
    ),
    "a machine with other weights gets the run's": Safeguard(
        JoinProtocol, "_get_model", "not opened.has_other_weights and ", "",
        two(same_weights=False), "",
    ),
    "a machine whose bytes move is not absent": Safeguard(
        JoinProtocol, "attend", "return bool(busy)", "return False",
        two(mbit=10, same_weights=False), "are left out",
    ),
}  # fmt: skip


def remove(safeguard: Safeguard, monkeypatch: pytest.MonkeyPatch) -> None:
    source = textwrap.dedent(inspect.getsource(getattr(safeguard.owner, safeguard.method)))
    assert source.count(safeguard.text) == 1, "the safeguard has moved"
    source = source.replace(safeguard.text, safeguard.without)
    made = {}
    exec(source, vars(sys.modules[safeguard.owner.__module__]), made)
    monkeypatch.setattr(safeguard.owner, safeguard.method, made[safeguard.method])


@pytest.mark.slow
@pytest.mark.parametrize("name", SAFEGUARDS)
def test_a_run_fails_without(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    safeguard = SAFEGUARDS[name]
    check(play(safeguard.scenario))
    remove(safeguard, monkeypatch)
    assert any(safeguard.violation in text for text in violations(play(safeguard.scenario)))
