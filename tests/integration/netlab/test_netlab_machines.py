"""Where ranks share a machine, their `stats.link` is what the machine's interface has carried."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.integration.netlab.netlab_hosts import lab, needs_root

PROGRAM = Path(__file__).with_name("machines_program.py")


@pytest.mark.exhaustive
@needs_root
@pytest.mark.network
def test_the_link_is_that_of_the_interface_for_workers_and_for_sites() -> None:
    shape = ("--hosts", 2, "--each", 2, "--rate", "unlimited", "--plain")
    with lab("run", *shape, "--", PROGRAM) as process:
        said, err = process.communicate(timeout=180)
    assert process.returncode == 0, err
    found = [json.loads(line) for line in said.splitlines() if line.startswith('["')]
    assert len(found) == 2 * 8
    for name, interface, link, models_of_ddp, text in found:
        assert link == pytest.approx(interface, rel=0.05), name
        # One broadcast, and in each of four steps a ring of two sites or of four workers.
        whose, ring = ("worker", 1.0) if name.startswith("sites") else ("machine", 1.5)
        if "late" not in name:
            assert models_of_ddp == 1 + 4 * ring, name
        assert f"The link of this {whose}'s 2 ranks carried" in text
