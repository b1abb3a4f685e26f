"""Without any one of these safeguards of the protocol, a quick seed breaks an invariant."""

import inspect
import sys
import textwrap
from typing import NamedTuple

import pytest

from tests.simulator.cluster import play
from tests.simulator.invariants import violations
from tests.simulator.scenario import QUICK_SEEDS, from_seed
from thinwire.bucket.manifests import Manifests
from thinwire.bucket.rounds import StoreRounds
from thinwire.script.joined.protocol import JoinProtocol


class Safeguard(NamedTuple):
    """A method, the text that is taken out of it, and the faults that need that text."""

    owner: type
    method: str
    text: str
    without: str
    faults: tuple[str, ...]
    violation: str


SAFEGUARDS = {
    "the first manifest of a round holds": Safeguard(
        Manifests, "_write", "manifest.to_bytes())):", "manifest.to_bytes())) or True:",
        ("pause", "outage"), "",
    ),
    "an update that was left out stays in the residual": Safeguard(
        StoreRounds, "_apply_frames", "counts = bool(update) and updates.get(self.rank) == update",
        "counts = bool(update)", ("crash", "kill"), "counts in no round",
    ),
    "a round with its own update is not replayed": Safeguard(
        JoinProtocol, "_run_until_counted", "self._posted_in != worker.round", "True",
        ("lost listener",), "counts twice",
    ),
    "a finished model is not changed": Safeguard(
        JoinProtocol, "check_round_is_needed", "raise RunEnded", "pass",
        ("kill", "crash", "empty disk"), "another model",
    ),
    "a lost store is restored": Safeguard(
        JoinProtocol, "_restore_store", "yield from self._incarnation.put_back()", "pass",
        ("lost listener",), "",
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
def test_a_seed_fails_without(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    safeguard = SAFEGUARDS[name]
    remove(safeguard, monkeypatch)
    scenarios = map(from_seed, range(QUICK_SEEDS))
    likely = (each for each in scenarios if any(f.kind in safeguard.faults for f in each.faults))
    found = (text for scenario in likely for text in violations(play(scenario)))
    assert any(safeguard.violation in text for text in found)
