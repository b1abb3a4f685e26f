"""What the dense widths of the gradient codec promise."""

from __future__ import annotations

import gc

import pytest
import torch
from torch import Tensor, nn

from tests.sync.in_memory import Exchange, residual_of
from thinwire.errors import FrameError
from thinwire.kernels.gradient_format import BITS
from thinwire.sync.common.memory import MeanPlacement
from thinwire.sync.gradients.widths import WIDTHS, gradient_bytes
from thinwire.sync.reducer.bodies import Body
from thinwire.sync.reducer.mean import GradientMean

SHAPE = 64, 256
ERRORS = {16: 4e-5, 8: 0.011, 4: 0.12, 3: 0.24, 2: 0.48}
"""The most error of a step with normal numbers, relative to their norm."""
every_width = pytest.mark.parametrize("bits", BITS)


def normal(seed: int, shape: tuple[int, ...] = SHAPE) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def new_means(N: int = 2, shape: tuple[int, ...] = SHAPE) -> list[GradientMean]:
    return [GradientMean([torch.zeros(shape)]) for _ in range(N)]


def step(means: list[GradientMean], gradients: list[Tensor], bits: float) -> Tensor:
    for mean, gradient in zip(means, gradients, strict=True):
        mean.params[0].grad = gradient.clone()
    Exchange(means, bits, range(len(means)) if len(means) > 2 else ()).run()
    return means[0].params[0].grad


def decoded(gradient: Tensor, bits: int) -> Tensor:
    """Returns what two new members apply if both have this gradient."""
    return step(new_means(2, gradient.shape), [gradient] * 2, bits)


def error(found: Tensor, exact: Tensor) -> float:
    return float((found.double() - exact).norm() / exact.double().norm())


@every_width
@pytest.mark.parametrize("shape", [(1,), (127,), (129,), (5000,), (77, 96), (300, 65)], ids=str)
def test_a_body_has_the_announced_size_and_passes_the_check(shape, bits: int) -> None:
    (mean,) = new_means(1, shape)
    mean.params[0].grad = normal(0, shape)
    body = mean.encode(0, bits, 1.0).on_host()
    n = mean.params[0].numel()
    assert body.data.size == gradient_bytes(n, bits) == -(-n // 128) * (16 * bits + 4)
    body.check()


@every_width
@pytest.mark.parametrize("unit", [1e-15, 1.0, 1e20])
def test_the_first_step_is_accurate_in_any_unit(bits: int, unit: float) -> None:
    assert error(decoded(unit * normal(0), bits), unit * normal(0)) < ERRORS[bits]


@every_width
def test_small_rows_and_columns_are_nearly_as_accurate_as_large_ones(bits: int) -> None:
    rows, columns = (3 * normal(1, (64, 1))).exp(), 10 ** (2 * normal(2, (256,)).sigmoid())
    found = decoded(normal(0) * rows * columns, bits)
    assert error(found / rows / columns, normal(0)) < 1.2 * ERRORS[bits]


@every_width
def test_the_short_rows_of_a_thin_matrix_have_their_own_scales(bits: int) -> None:
    rows = 10 ** (2 * normal(1, (512, 1)).sigmoid())
    found = decoded(normal(0, (512, 32)) * rows, bits)
    assert error(found / rows, normal(0, (512, 32))) < 1.2 * ERRORS[bits]


@every_width
def test_rounding_does_not_shrink_a_gradient(bits: int) -> None:
    gradient = normal(0)
    assert (decoded(gradient, bits) * gradient).sum() / gradient.square().sum() > 0.99


def means_for_adam(N: int) -> list[GradientMean]:
    params = [[torch.zeros(SHAPE)] for _ in range(N)]
    optimizers = [torch.optim.AdamW(each) for each in params]
    placement = MeanPlacement("auto", lambda _: [], lambda number: [optimizers[number]])
    return [placement.new_mean(params[number], 0, True) for number in range(N)]


@pytest.mark.parametrize(("bits", "most"), [(4, 0.02), (3, 0.0144), (2, 0.0576)])
def test_for_adam_rounding_adds_little_variance_to_a_noisy_gradient(bits: int, most: float) -> None:
    means = means_for_adam(2)
    variances = [step(means, [normal(seed)] * 2, bits).var() for seed in range(12)]
    assert sum(variances[4:]) / 8 == pytest.approx(1, abs=most)


def test_at_4_bits_a_gradient_does_not_shrink_even_for_adam_and_through_an_owner() -> None:
    mean = step(means_for_adam(3), [normal(0)] * 3, 4)
    assert (mean * normal(0)).sum() / normal(0).square().sum() == pytest.approx(1, abs=0.005)


def test_the_weak_directions_of_a_gradient_arrive_with_the_leading_one() -> None:
    left, right = (torch.linalg.qr(normal(n, (side, 8)))[0] for n, side in enumerate(SHAPE))
    sizes = torch.tensor([1.0] + [0.02] * 7)
    mean = step(means_for_adam(2), [left * sizes @ right.T] * 2, 1)
    arrived = (left.T @ mean @ right).diagonal() / sizes
    assert arrived[0] == pytest.approx(1, abs=0.03)
    assert arrived[1:].mean() == pytest.approx(1, abs=0.03)


@every_width
def test_sgd_with_momentum_converges_at_a_high_rate(bits: int) -> None:
    # With a least-squares scale, 2 bits fail at this rate.
    curvatures = torch.linspace(0.05, 1, 64)[:, None]
    weights, velocity, means = normal(0), 0, new_means()
    for _ in range(150):
        velocity = 0.9 * velocity + step(means, [curvatures * weights] * 2, bits)
        weights -= 0.3 * velocity
    assert weights.norm() < 0.05 * normal(0).norm()


@every_width
@pytest.mark.parametrize("N", [2, 3])
def test_elements_that_are_zero_on_all_members_stay_zero_despite_a_residual(N, bits) -> None:
    means = new_means(N)
    step(means, [normal(seed) for seed in range(N)], 2)
    is_kept = normal(99) > -1
    is_kept[20:40] = False
    for first in range(5):
        found = step(means, [normal(first + seed) * is_kept for seed in range(N)], bits)
        assert not found[~is_kept].any()
    assert residual_of(means[0]).view(SHAPE)[~is_kept].any()


@every_width
def test_a_tiny_element_gets_no_noise_from_its_large_neighbours(bits: int) -> None:
    is_tiny = normal(1) > 1
    found = decoded(normal(0) * torch.where(is_tiny, 1e-9, 1), bits)
    assert found[is_tiny].abs().max() < 1e-8


@every_width
@pytest.mark.parametrize("kind", ["heavy tails", "one outlier over a plateau"])
def test_the_residual_stays_bounded(bits: int, kind: str) -> None:
    means = new_means()
    if kind == "heavy tails":
        gradients = [normal(seed) ** 3 * (2 * normal(0)).exp() for seed in range(100)]
    else:
        plateau = 0.2 + 0.8 * (normal(0) > 2.4)
        gradients = [plateau] * 100
    limit = max(each.norm() for each in gradients[:20]) * (1 if kind == "heavy tails" else 2)
    for gradient in gradients:
        step(means, [gradient] * 2, bits)
        assert residual_of(means[0]).norm() < limit


@every_width
def test_a_tiny_gradient_leaves_no_subnormal_number(bits: int) -> None:
    means = new_means()
    for size in (1e-21, 1e-24, 1e-42):
        found = step(means, [normal(0) * size] * 2, bits)
        magnitudes = torch.cat([found.ravel(), residual_of(means[0])]).abs()
        assert not ((magnitudes > 0) & (magnitudes < torch.finfo().tiny)).any()


@every_width
@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf, 3e38])
def test_an_overflow_gives_nan_and_changes_no_residual(bits: int, value: float) -> None:
    means = new_means()
    step(means, [normal(0), normal(1)], 4)
    before = [*map(residual_of, means)]
    gradient = normal(0)
    gradient[-1, -1] = value
    assert step(means, [normal(2), gradient], bits).isnan().all()
    assert all(map(torch.equal, map(residual_of, means), before))


@pytest.mark.parametrize("scale", [torch.nan, torch.inf, 1e-35, -1e-35, 1e35, -1e35])
def test_an_invalid_scale_is_refused(scale: float) -> None:
    (mean,) = new_means(1)
    mean.params[0].grad = normal(0)
    body = mean.encode(0, 4, 1.0).tensor
    body[-4:-2] = torch.tensor([scale]).bfloat16().view(torch.uint8)
    with pytest.raises(FrameError, match="damaged"):
        Body(body.numpy(), 4).check()


def bytes_held_by(root: object) -> int:
    """Returns the bytes of all storages that can be reached from an object's attributes."""
    seen, storages, waiting = set(), {}, [root]
    while waiting:
        value = waiting.pop()
        if (
            id(value) in seen
            or isinstance(value, type | nn.Parameter)
            or hasattr(value, "__globals__")
        ):
            continue
        seen.add(id(value))
        if isinstance(value, Tensor):
            storages[value.untyped_storage().data_ptr()] = value.untyped_storage().nbytes()
        else:
            waiting += gc.get_referents(value)
    return sum(storages.values())


@pytest.mark.parametrize("bits", WIDTHS)
@pytest.mark.parametrize("N", [2, 3])
def test_a_mean_keeps_little_more_than_two_bytes_per_parameter(N: int, bits: float) -> None:
    models = [nn.Sequential(nn.Linear(256, 512), nn.Linear(512, 256)) for _ in range(N)]
    means = [GradientMean(list(model.parameters())) for model in models]
    for model in models:
        model(normal(0)).square().sum().backward()
    Exchange(means, bits, range(N) if N > 2 else ()).run()
    assert 2 <= bytes_held_by(means[0]) / sum(means[0].entries) < 2.1
