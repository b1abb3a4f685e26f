"""A probe's cost is the loss that applying the residual would remove."""

from functools import partial
from statistics import fmean

import pytest
import torch
from torch import nn, optim

from thinwire.sync.harm.probe import HarmProbe
from thinwire.sync.reducer.mean import GradientMean
from thinwire.sync.reducer.means import Means

LOSS = 2.0


def trained(make_optimizer, shapes=((40, 30), (30,))):
    """Returns an optimizer that has taken steps, and a mean whose residual follows the gradient."""
    torch.manual_seed(0)
    params = [nn.Parameter(torch.zeros(shape)) for shape in shapes]
    gradients = [torch.randn(shape).sign() * (n + 1) for n, shape in enumerate(shapes)]
    optimizer = make_optimizer(params)
    for _ in range(600):
        for p, gradient in zip(params, gradients, strict=True):
            p.grad = gradient.clone()
        optimizer.step()
        if params[0].numel() > 10_000:
            break
    mean = GradientMean(params)
    for residual, gradient in zip(mean.residuals, gradients, strict=True):
        residual.copy_(gradient.flatten())
    return optimizer, mean


def cost_of(optimizer, mean, number=0, loss=LOSS, loss_scale=1.0, clipping=1.0):
    for p in mean.params:
        p.grad *= loss_scale
    probe = HarmProbe(mean, number)
    probe.mean_arrives(1 / loss_scale, 1.0, 1.0, loss_scale, loss)
    for p in mean.params:
        p.grad *= clipping / loss_scale
    probe.optimizer_steps([optimizer])
    optimizer.step()
    probe.step_ends()
    for p in mean.params:
        p.grad /= clipping
    return probe.reading()


def gain_of_step(optimizer, mean):
    """Returns the share of the loss that a further step with the same gradient removes."""
    before = [p.detach().clone() for p in mean.params]
    optimizer.step()
    moves = zip(before, mean.params, strict=True)
    return sum(float(((old - p.detach()) * p.grad).sum()) for old, p in moves) / LOSS


@pytest.mark.parametrize(
    "make_optimizer",
    [
        partial(optim.SGD, lr=0.01),
        partial(optim.SGD, lr=0.01, momentum=0.9, dampening=0.5),
        partial(optim.AdamW, lr=0.01, weight_decay=0),
        partial(optim.Adam, lr=torch.tensor(0.01), fused=True),
        partial(optim.RMSprop, lr=0.01, momentum=0.5),
        partial(optim.Rprop, lr=0.01, step_sizes=(0.01, 0.01)),
        partial(optim.Adafactor, lr=1e-4, eps=(None, 100.0)),
    ],
)
def test_a_residual_of_one_gradient_costs_what_one_step_gains(make_optimizer) -> None:
    optimizer, mean = trained(make_optimizer)
    cost = fmean(cost_of(optimizer, mean, number).cost for number in range(100))
    assert cost == pytest.approx(gain_of_step(optimizer, mean), rel=0.02)


def test_a_sample_of_a_large_model_is_unbiased() -> None:
    optimizer, mean = trained(partial(optim.SGD, lr=0.01), [(600, 500)] + [(100, 50)] * 40)
    cost = fmean(cost_of(optimizer, mean, number).cost for number in range(60))
    assert cost == pytest.approx(gain_of_step(optimizer, mean), rel=0.03)


def test_a_loss_scale_changes_nothing_and_clipping_shrinks_the_cost() -> None:
    optimizer, mean = trained(partial(optim.SGD, lr=0.01))
    plain = cost_of(optimizer, mean).cost
    assert cost_of(optimizer, mean, loss_scale=1024).cost == pytest.approx(plain)
    assert cost_of(optimizer, mean, clipping=0.25).cost == pytest.approx(plain / 4)


def test_a_loss_of_zero_cannot_be_judged() -> None:
    assert not cost_of(*trained(optim.SGD), loss=0).is_known


class HiddenAdam(optim.Optimizer):
    """Takes Adam's steps. Its `lr` means nothing, and its second moment is scaled or hidden."""

    def __init__(self, params, moment_scale):
        super().__init__(params, {"lr": 1.0})
        self._adam = optim.Adam(params, 0.01)
        self._moment_scale = moment_scale

    def step(self):
        self._adam.step()
        for p, state in self._adam.state.items() if self._moment_scale else ():
            self.state[p]["exp_avg_sq"] = self._moment_scale * state["exp_avg_sq"]


@pytest.mark.parametrize(
    ("make_optimizer", "gain"),
    [
        (partial(optim.SGD, lr=0.01, momentum=0.9), 0.1),
        (partial(optim.Adam, lr=0.01), 0.01 / 3),
        (partial(HiddenAdam, moment_scale=1e-12), 0.01 / 3),
        (partial(HiddenAdam, moment_scale=0), 0.01 / 3),
    ],
    ids=["momentum", "Adam", "as Prodigy", "as 8-bit Adam"],
)
def test_a_step_on_noisy_gradients_shows_all_later_steps(make_optimizer, gain) -> None:
    torch.manual_seed(0)
    params = [nn.Parameter(torch.zeros(64, 64))]
    optimizer = make_optimizer(params)
    for _ in range(200):
        optimizer.step()
        params[0].grad = 3 * torch.randn(64, 64)
    mean = GradientMean(params)
    mean.residuals[0].copy_(params[0].grad.flatten())
    expected = gain * params[0].grad.square().sum().item() / LOSS
    assert cost_of(optimizer, mean).cost == pytest.approx(expected, rel=0.15)


def test_a_skipped_step_has_no_reading() -> None:
    probe = HarmProbe(trained(optim.SGD)[1], 0)
    probe.mean_arrives(1.0, 1.0, 1.0, 1.0, LOSS)
    assert probe.reading() is None


def test_a_mask_that_begins_later_gets_a_dense_mean_without_a_residual() -> None:
    params = [nn.Parameter(torch.zeros(64, 64))]
    means = Means(lambda params, *_: GradientMean(params))
    means.of(0, params, True).residuals[0].fill_(1)
    params[0].register_hook(torch.tril)
    masked = means.of(0, params, True)
    assert not masked.shapes[0].is_matrix
    assert not masked.residuals[0].any()
    assert means.of(0, params, True) is masked
