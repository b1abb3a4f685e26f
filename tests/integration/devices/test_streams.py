"""No two streams touch a tensor in an unsure order, in synchronous steps and in the DDP hook."""

from __future__ import annotations

import pytest
import torch

from thinwire.base.streams import SideStream
from thinwire.sync.gradients import hook
from thinwire.sync.gradients.tiles import TableRows
from thinwire.sync.gradients.widths import WIDTHS
from thinwire.sync.reducer import reduction
from thinwire.sync.reducer.mean import GradientMean

pytest.importorskip("triton", minversion="3.6")  # The impostor imports it.
if torch.cuda.is_available():
    pytest.skip("here is a real one: tests/integration/gpu", allow_module_level=True)

from tests.integration.devices.on_card import card_with, hook_steps, new_means, synchronous_step
from tests.local_steps.runtime.impostor import CUDA

KERNELS = pytest.mark.parametrize("kernels", ["triton", "plain torch"])


def assert_agree(gradients: list[torch.Tensor]) -> None:
    assert gradients[0].isfinite().all()
    assert gradients[0].any()
    assert all(each.equal(gradients[0]) for each in gradients[1:])


@KERNELS
@pytest.mark.parametrize("members", [2, 3, 5])
@pytest.mark.parametrize("bits", WIDTHS)
@pytest.mark.quick("0.5-3-triton")
@pytest.mark.in_ci("*-2-triton", "*-3-triton", "1-5-triton", "4-3-plain torch", "1-3-plain torch")
def test_synchronous_steps_have_no_race(bits, members, kernels, monkeypatch) -> None:
    with card_with(kernels) as card:
        means = new_means(members)
        assert_agree(synchronous_step(card, means, bits, step=0))
        monkeypatch.setattr(reduction, "MAX_STAGED", 1)  # Later bodies leave on the side stream.
        assert_agree(synchronous_step(card, means, bits, step=1, is_abandoned=True))
        assert card.streams[1].clock
        assert card.races == []


@KERNELS
@pytest.mark.parametrize("places", [(0, 1), (0, 1, 2), (0, 0, 1), (0, 0, 1, 1, 2)], ids=str)
@pytest.mark.parametrize("bits", WIDTHS)
@pytest.mark.quick("0.5-(0, 0, 1, 1, 2)-triton")
@pytest.mark.in_ci("*-(0, 1)-triton", "*-(0, 0, 1, 1, 2)-triton", "4-(0, 1, 2)-plain torch")
def test_the_hook_has_no_race_and_runs_one_group_at_a_time(bits, places, kernels) -> None:
    with card_with(kernels) as card:
        assert_agree(hook_steps(card, places, bits))
        assert card.races == []


def test_the_checker_finds_an_embeddings_indices_that_the_script_stream_computes(
    monkeypatch,
) -> None:
    sum_shard, decode, queued = GradientMean.sum_shard, TableRows.decode, []

    def sum_after_queueing(mean: GradientMean, *arguments):
        if mean.params[0].device == CUDA:
            queued.append(torch.zeros(1, dtype=torch.int64, device=CUDA))
        try:
            return sum_shard(mean, *arguments)
        finally:
            queued.clear()

    def decode_with_queued(tiles: TableRows, numbers: torch.Tensor):
        (by_body,) = decode(tiles, numbers)
        return [[each._replace(indices=sum(queued, each.indices)) for each in by_body]]

    with card_with("triton") as card:
        means = new_means(5)  # Fewer members would swap their factors, and have no owners.
        monkeypatch.setattr(GradientMean, "sum_shard", sum_after_queueing)
        monkeypatch.setattr(TableRows, "decode", decode_with_queued)
        synchronous_step(card, means, 0.5, step=0)
        assert "add" in card.races


@pytest.mark.parametrize("wait", ["follow", "join"])
def test_the_checker_finds_a_hook_that_leaves_out_a_wait(wait, monkeypatch) -> None:
    monkeypatch.setattr(SideStream, wait, lambda _: None)
    with card_with("triton") as card:
        hook_steps(card, (0, 1), 4)
        assert card.races


def test_the_checker_finds_two_groups_that_run_at_once(monkeypatch) -> None:
    monkeypatch.setattr(hook.GradientHookState, "_end_turn", lambda *_: None)
    with card_with("triton") as card:
        hook_steps(card, (0, 0, 1), 4)
        assert set(card.races) == {"two groups at once"}
