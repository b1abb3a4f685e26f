"""A run says so if it is of a kind that ends far above one machine's loss."""

from itertools import accumulate

import pytest

from thinwire.script.joined.precision import LossFall
from thinwire.script.joined.speeds.batch_size import advice_for


def cautions(losses, every=1):
    fall = LossFall()
    sums = list(enumerate(accumulate(losses), 1))[::every]
    return [text for steps, total in sums if (text := fall.caution(total, steps))]


@pytest.mark.parametrize("every", [1, 7], ids=["a CPU", "a GPU, whose losses arrive later"])
def test_a_loss_that_falls_by_orders_of_magnitude_is_named_once(every) -> None:
    (text,) = cautions([2.0] * 36 + [0.001] * 500, every)
    assert text.startswith("the training loss has fallen from 2 to 0.001.")


@pytest.mark.parametrize(
    "losses",
    [
        [11.0] * 8 + [2.5] * 500,
        [1.0] * 8 + [0.0001, 0.5] * 250,
        [1.0] * 4 + [-1] * 32 + [1e-5] * 99,
    ],
    ids=["a language model", "some easy batches", "either sign"],
)
def test_other_losses_are_not(losses) -> None:
    assert not cautions(losses)


@pytest.mark.parametrize(("steps", "is_tiny"), [(32, True), (100, False)])
def test_a_run_of_a_few_rounds_is_told_that_one_machine_does_better(steps, is_tiny) -> None:
    assert ("a far lower loss" in advice_for(steps, 4.0, 16, 1)) == is_tiny
