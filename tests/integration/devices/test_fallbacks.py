"""A GPU that lacks something says so, and trains with the same results."""

from __future__ import annotations

import pytest
import torch

from thinwire.base import host
from thinwire.sync.gradients import tiles
from thinwire.sync.gradients.widths import gradient_bytes

pytest.importorskip("triton", minversion="3.6")  # The impostor imports it.
if torch.cuda.is_available():
    pytest.skip("here is a real one: tests/integration/gpu", allow_module_level=True)

from tests.integration.devices.on_card import card_with, hook_steps, new_means, synchronous_step
from tests.local_steps.runtime.impostor import CUDA, Far


def first_mean(bits: float) -> tuple[torch.Tensor, torch.device]:
    """Returns the mean gradient of three members, and where the first one has its residuals."""
    with card_with("plain torch") as card:
        means = new_means(3)
        first, *others = synchronous_step(card, means, bits, step=0)
        assert all(first.equal(other) for other in others)
        return first, means[0].residuals[0].device


def failing_on_the_card(function):
    def call(tensor: torch.Tensor, *more):
        if isinstance(tensor, Far):
            raise RuntimeError("cusolver error: CUSOLVER_STATUS_INTERNAL_ERROR. Try MAGMA")
        return function(tensor, *more)

    return call


def test_without_triton_a_step_copies_only_compressed_gradients(caplog) -> None:
    with card_with("plain torch") as card:
        means = new_means(2)
        synchronous_step(card, means, 4, step=0)
        Far.counts.clear()
        waits = card.streams[0].waits
        synchronous_step(card, means, 4, step=1)
        body_bytes = sum(gradient_bytes(128 * codec.blocks, 4) for codec in means[0].codecs(4))
        assert Far.counts["to_host"] == body_bytes + 4  # The gradient's factor is a float32.
        assert Far.counts["to_device"] == body_bytes
        assert card.streams[0].waits == waits
    assert "gradients are compressed with plain torch" in caplog.text


@pytest.mark.parametrize("bits", [4, 1])
def test_without_triton_the_hook_copies_no_gradient_to_the_host(bits) -> None:
    with card_with("plain torch") as card:
        new_means(1)  # This tests the device.
        Far.left.clear()
        hook_steps(card, (0, 1), bits)
        assert Far.left == [(2, 6)]  # What the two ranks tell each other before the first step.


def test_the_host_stands_in_for_a_cholesky_factorization_that_fails(monkeypatch, caplog) -> None:
    expected, _ = first_mean(1)
    monkeypatch.setattr(tiles, "cholesky_ex", failing_on_the_card(tiles.cholesky_ex))
    found, device = first_mean(1)
    assert found.equal(expected)
    assert device == CUDA
    assert "computes it, which is slower: cusolver error: CUSOLVER_STATUS_INTERNAL" in caplog.text


def test_a_card_that_cannot_run_low_rank_widths_is_given_up_at_the_start(
    monkeypatch, caplog
) -> None:
    expected, _ = first_mean(4)
    monkeypatch.setattr(tiles, "_largest", failing_on_the_card(tiles._largest))
    found, device = first_mean(4)
    assert found.equal(expected)
    assert device == host.CPU
    assert "low-rank factors do not work on cuda:0" in caplog.text
