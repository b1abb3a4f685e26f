"""What releases wrote, and the names they had, are still good: the samples beside the checkout."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import thinwire as tw

CHECK = Path(__file__).parents[2] / "shared" / "released" / "check.py"
# The samples' README lets a preset's default exchange get better, but its list of promises has the
# one of the last release. Runs that were stored with it must still resume, and that is checked.
BETTER = [
    "gone or changed: preset qsparse_local_sgd H=8 exchange=Server(feedback=Feedback()) "
    "outer=Average()",
    "1 breaks",
]


@pytest.mark.slow
@pytest.mark.skipif(not CHECK.is_file(), reason=f"releases' samples are not here: no {CHECK}")
def test_todays_code_keeps_what_releases_promised() -> None:
    done = subprocess.run(
        [sys.executable, CHECK], capture_output=True, text=True, check=False, timeout=600
    )
    assert done.returncode == 0 or done.stdout.splitlines() == BETTER, done.stdout + done.stderr
    default = tw.qsparse_local_sgd()
    assert list(default) == ["H", "compressor", "exchange", "outer"]
    assert (default["H"], default["exchange"], default["outer"]) == (8, tw.Auto(), tw.Average())
