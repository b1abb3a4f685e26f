"""A run warns if it is of a kind that ends far above one machine's loss."""

from itertools import accumulate

import pytest
import torch
from torch.nn import functional

from thinwire.script.joined.speeds.batch_size import warning_for
from thinwire.script.precision import LossFall

FALLS = [2.0] * 36 + [0.001] * 500


def follow(losses, every=1, loss_of=functional.mse_loss):
    fall = LossFall()
    outputs = torch.zeros(2, 3, requires_grad=True)
    # As a trainer does, which divides by its accumulation.
    fall.look_at(loss_of(outputs, torch.ones(2, 3)) / 4)
    for steps, total in list(enumerate(accumulate(losses), 1))[::every]:
        fall.step_ends(total, steps)


@pytest.mark.parametrize("every", [1, 7], ids=["a CPU", "a GPU, whose losses arrive later"])
def test_a_loss_that_falls_by_orders_of_magnitude_is_named_once(every, caplog) -> None:
    follow(FALLS, every)
    (text,) = caplog.messages
    assert text.startswith("the training loss has fallen from 2 to 0.001.")
    assert text.endswith("[precise-regression]")


@pytest.mark.parametrize(
    "losses",
    [
        [11.0] * 8 + [2.5] * 500,
        [1.0] * 8 + [0.0001, 0.5] * 250,
        [1.0] * 4 + [-1] * 32 + [1e-5] * 99,
    ],
    ids=["noisy data", "some easy batches", "either sign"],
)
def test_other_losses_are_not(losses, caplog) -> None:
    follow(losses)
    assert not caplog.messages


@pytest.mark.parametrize(
    "loss_of", [functional.cross_entropy, functional.binary_cross_entropy_with_logits]
)
def test_nor_is_a_classifier_that_memorizes_its_data(loss_of, caplog) -> None:
    follow(FALLS, loss_of=loss_of)
    assert not caplog.messages


@pytest.mark.parametrize(
    ("steps", "factor", "warns"), [(32, 4.0, True), (100, 4.0, False), (32, 1.1, False)]
)
def test_a_run_of_a_few_rounds_is_told_that_one_machine_does_better(steps, factor, warns) -> None:
    assert bool(warning_for(steps, factor)) == warns
