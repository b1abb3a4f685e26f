"""The DDP hook on NCCL: the cases that Gloo passes, and that a step does not involve the host."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.integration.cuda.host import CARDS, Host, torchrun
from tests.sync.gradients import hook_program
from thinwire.sync.common.memory import SCRATCH_BYTES

SCRIPTS = Path(__file__).with_name("scripts")


@pytest.mark.exhaustive
@pytest.mark.parametrize("ranks", [2, 3])
def test_every_case_of_the_hook_passes_on_nccl(host: Host, ranks: int) -> None:
    command = [*torchrun(ranks), hook_program.__file__, host.folder, "cuda"]
    host.finish(host.start(command, *host.cards(ranks)))
    assert all((host.folder / f"{case}-1").exists() for case in hook_program.CASES)


@pytest.mark.skipif(CARDS == "real", reason="only the mock counts")
@pytest.mark.parametrize("ranks", [pytest.param(2, marks=pytest.mark.exhaustive), 3])
@pytest.mark.parametrize("bits", [4, 1])
def test_a_step_of_the_hook_neither_copies_to_the_host_nor_waits(host: Host, ranks, bits) -> None:
    command = [*torchrun(ranks), SCRIPTS / "with_hook.py", host.folder, f"--bits={bits}"]
    host.finish(host.start(command, *host.cards(ranks)))
    first, second = (json.loads((host.folder / f"end-{n}.json").read_text()) for n in (0, 1))
    assert first["weights"] == second["weights"]
    assert first["losses"][-1] < first["losses"][0] / 2
    assert first["encodings"] > 0
    to_card, to_host = first["copied"]
    assert to_host == 0
    assert to_card < 4096  # Only the kernels' tables of addresses.
    assert first["synchronizations"] == 0


@pytest.mark.skipif(CARDS == "real", reason="only the mock counts")
def test_low_rank_factors_need_no_wait_a_buckets_memory_and_no_launch_per_layer(host: Host) -> None:
    command = [*torchrun(1), SCRIPTS / "low_rank_costs.py", host.folder]
    host.finish(host.start(command, *host.cards(1)))
    found = json.loads((host.folder / "end-0.json").read_text())
    shallow, deep, dense = (found[name] for name in ("shallow", "deep", "dense"))
    assert deep["buckets"] <= shallow["buckets"] + 1  # Their buckets end at other tensors.
    assert deep["launches"] / deep["buckets"] < 1.01 * shallow["launches"] / shallow["buckets"]
    assert deep["replays"] == 2 * deep["buckets"]
    assert deep["launches"] <= 22 * deep["buckets"] + 19
    assert deep["synchronizations"] == 0
    assert deep["peak_bytes"] <= dense["peak_bytes"] + SCRATCH_BYTES * deep["largest_bucket"]
    assert deep["peak_bytes"] < 3 * deep["entries"]
    assert dense["peak_bytes"] < 1.2 * dense["entries"]  # The bodies of both members.
    assert dense["launches"] <= 6 * dense["buckets"] + 19  # The guard against spikes takes 19.
