"""A program that was written for a release finds its names, arguments, commands and options."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

import thinwire as tw
from tests.compatibility.released.promises import EXTRAS, RELEASED, breaks, core, module_lines
from tests.helpers import forked

CHECK = Path(__file__).parents[4] / "shared" / "released" / "check.py"
FORKING = """
import os, runpy, sys
sys.executable, *sys.argv = sys.argv[1:]
sys.path[0] = os.path.dirname(sys.argv[0])
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Runs a program whose new Pythons are forks. The check starts dozens."""


def released_in(module: str) -> set[str]:
    return {line for line in RELEASED if line.split()[1].startswith(f"{module}.")}


def test_released_names_commands_and_keys_are_there() -> None:
    assert breaks(RELEASED.difference(*map(released_in, EXTRAS)), core()) == []


@pytest.mark.slow
@pytest.mark.parametrize("module", EXTRAS)
def test_released_names_of_the_extras_are_there(module: str) -> None:
    pytest.importorskip(EXTRAS[module])
    assert released_in(module)
    assert breaks(released_in(module), set(module_lines(module))) == []


def test_a_lost_name_and_a_new_required_argument_would_be_noticed() -> None:
    released = {"function m.f", "argument m.f(a) place 0, 1", "command thinwire plan"}
    allowed = {"argument m.f(b) by name, 2", "function m.g", "argument m.g(a) place 0, required"}
    assert breaks(released, released | allowed) == []
    assert breaks(released, released - {"function m.f"}) == ["gone or changed: function m.f"]
    for line in ("argument m.f(b) by name, required", "option thinwire plan --to, required"):
        assert breaks(released, released | {line}) == [f"new and required: {line}"]


def test_the_default_preset_has_its_released_keys() -> None:
    default = tw.qsparse_local_sgd()
    assert list(default) == ["H", "compressor", "exchange", "outer"]
    assert (default["H"], default["exchange"], default["outer"]) == (8, tw.Auto(), tw.Average())


CORRECTED = (
    "the hook's state: its residual counts, and the loss: [True, False], where the release had "
    "[True, True]"
)
"""The archive expects the loss of the earlier 2-bit scale, 0.433. That scale shrank the gradient,
so SGD fell behind. The loss is compared with `LOSS_OF_16_BITS` instead."""
ROW_HAS_A_SIGNATURE = (
    "new and required: argument thinwire.algorithm.topology.Row(args) place 0, required"
)
"""`Row` is `dict[int, float]`. A newer Python than the archive's gives that the signature
`(*args, **kwargs)`, whose `*args` the archive takes for a required argument."""
LOSS_OF_16_BITS = 0.3944
LOSS_OF_NARROW_BIASES = 0.40360725
LOSS_OF_PRECISE_BIASES = 0.40368015
"""Where a state continues to if biases have the width of the matrices, and if they have 8 bits."""
LOSS_OF_EARLIER_SCALE = 0.4328736


@pytest.mark.slow
@pytest.mark.skipif(not CHECK.is_file(), reason=f"the archive of releases is not here: no {CHECK}")
def test_every_sample_in_the_archive_of_releases_opens() -> None:
    command = [forked.python(), "-c", FORKING, forked.python(), CHECK]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=900)
    corrected = sum(line in (CORRECTED, ROW_HAS_A_SIGNATURE) for line in done.stdout.splitlines())
    has_no_other_break = done.stdout.splitlines()[-1:] == [f"{corrected} breaks"]
    assert done.returncode == 0 or (corrected and has_no_other_break), done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.skipif(not CHECK.is_file(), reason=f"the archive of releases is not here: no {CHECK}")
def test_a_released_state_of_the_hook_continues_to_the_right_loss() -> None:
    states = sorted(CHECK.parent.glob("*/hook/last.pt"))
    assert states
    for state in states:
        command = [forked.python(), CHECK.with_name("hook.py"), state]
        _, loss = json.loads(subprocess.check_output(command, timeout=200).splitlines()[-1])
        released_loss = json.loads(state.with_name("expected.json").read_text())[1]
        if released_loss == pytest.approx(LOSS_OF_EARLIER_SCALE):
            assert loss == pytest.approx(LOSS_OF_16_BITS, rel=0.02)
        elif released_loss == pytest.approx(LOSS_OF_NARROW_BIASES):
            assert loss == pytest.approx(LOSS_OF_PRECISE_BIASES, rel=1e-4)
        else:
            assert loss == pytest.approx(released_loss, rel=1e-4)
