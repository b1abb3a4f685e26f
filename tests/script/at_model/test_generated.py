"""A generated script prints and saves one machine's results on two machines, at 16 bits."""

import json
import subprocess
from pathlib import Path

import pytest
import torch

from tests.helpers import forked
from tests.script.at_model.generated import (
    COUPLINGS,
    OWN_TERMS,
    Script,
    script_of,
    with_random_names,
)
from tests.script.test_oracle import figures_in
from tests.script.test_synchronous import ended, machines, run, warnings_in  # noqa: F401

pytestmark = pytest.mark.network
TOLERANCE = 0.005


def splits(script: Script, run) -> bool:  # noqa: F811
    """Compares two machines with one, and returns whether they have shared the last epoch."""
    Path("train.py").write_text(with_random_names(script.text, script.seed))
    run.command = lambda name: [*forked.script(ranks=script.ranks), "train.py", name]
    options = "--speed 1 --min-bits 16"
    outputs, logs = ended(run.listen(f"--machines 2 {options}"), run.join(options))
    printed = subprocess.check_output(run.command("alone"), text=True)
    alone, found = (json.loads(Path(f"{n}.json").read_text()) for n in ("alone", "machine-0"))
    said = script, logs[0]
    assert warnings_in(logs[:1]) <= {"whole-steps"}, said
    assert figures_in(outputs[0]) == pytest.approx(figures_in(printed), rel=TOLERANCE), said
    assert found["kept"] == pytest.approx(alone["kept"], abs=TOLERANCE), said
    distance = torch.tensor(found["last"]).dist(torch.tensor(alone["last"]))
    assert distance < TOLERANCE * alone["move"], said
    return found["rows"] < 0.7 * alone["rows"]


@pytest.mark.in_ci("0", "13")
@pytest.mark.parametrize("seed", range(500))
def test_a_script_is_split_unless_its_model_couples_the_samples(seed, run, record_property):  # noqa: F811
    script = script_of(seed)
    is_split = splits(script, run)
    record_property("is_split", is_split)
    assert is_split or script.inside, script


def test_a_loader_that_proves_late_to_train_gives_whole_batches(run):  # noqa: F811
    assert splits(Script(seed=1, source="an iterator", coupling="negatives"), run)


@pytest.mark.in_ci("a late term", "mixed samples")
@pytest.mark.parametrize("coupling", COUPLINGS)
def test_a_loss_may_couple_the_samples(coupling, run):  # noqa: F811
    assert splits(Script(coupling=coupling), run)


@pytest.mark.in_ci("a rare term")
@pytest.mark.parametrize("term", OWN_TERMS)
def test_a_model_may_change_its_own_loss_after_the_check(term, run):  # noqa: F811
    assert splits(Script(call="a loss inside", own_term=term), run)
