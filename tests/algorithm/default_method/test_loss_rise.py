"""A run warns if its training loss stays far above its best, or above its first."""

from itertools import accumulate

import pytest

from thinwire.script.precision import LossWatch

CURVES = {
    "above its first": ([0.12] * 32 + [0.168] * 400, True),
    "above its best": ([4.0] * 32 + [1.0] * 64 + [2.5] * 400, True),
    "a spike": ([4.0] * 32 + ([1.0] * 64 + [9.0] * 64) * 4, False),
    "a plateau": ([2.0, 2.4] * 200, False),
    "noise near zero": ([2.0] * 32 + [0.03] * 64 + [0.1] * 400, False),
    "either sign": ([0.1] * 32 + [-0.1] * 64 + [0.5] * 400, False),
}


@pytest.mark.parametrize("every", [1, 7], ids=["a CPU", "a GPU, whose losses arrive later"])
@pytest.mark.parametrize("name", CURVES)
def test_only_a_loss_that_stays_high_is_named_and_only_once(name, every, caplog) -> None:
    losses, warns = CURVES[name]
    watch = LossWatch()
    for steps, total in list(enumerate(accumulate(losses), 1))[::every]:
        watch.step_ends(total, steps)
    assert caplog.text.count("[rising-loss]") == warns
    assert (f"stays near {losses[-1]}," in caplog.text) == warns
