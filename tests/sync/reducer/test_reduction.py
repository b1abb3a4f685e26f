"""A reduction gives all members one mean, and refuses a wrong message before it applies any."""

import math

import pytest
import torch

from tests.sync.in_memory import Exchange, assert_is_held, gradients_of, residual_of, state_of
from thinwire.base import host
from thinwire.errors import FrameError
from thinwire.sync.costs.estimates import gradients_on_link
from thinwire.sync.gradients.widths import gradient_bytes
from thinwire.sync.reducer.frames import (
    BatchLabel,
    GradientInfo,
    HarmReading,
    Orders,
    Report,
    StepFrame,
    StepHeader,
    StepSample,
    read_frame,
)
from thinwire.sync.reducer.mean import GradientMean
from thinwire.sync.reducer.overlap import BackwardOverlap
from thinwire.sync.reducer.reduction import Contribution
from thinwire.transport.peers.messages import Kind

ROUTES = pytest.mark.parametrize("owners", [(), (0,), (1, 2), (0, 1, 2)], ids=str)


def part(value: float, entries: int = 200) -> GradientMean:
    """Its second tensor has no gradient."""
    params = [torch.zeros(entries, requires_grad=True), torch.zeros(3, requires_grad=True)]
    params[0].grad = torch.full((entries,), value)
    return GradientMean(params)


def averaged(means, owners, divisors=(1, 1, 1), whole=-1) -> float:
    infos = [GradientInfo(divisor=n, is_whole=m == whole) for m, n in enumerate(divisors)]
    Exchange(means, 16, owners).run(infos)
    grads = [mean.params[0].grad for mean in means]
    assert all(each.nan_to_num().equal(grads[0].nan_to_num()) for each in grads)
    return grads[0].mean().item()


def is_untouched(means) -> bool:
    return not any(residual_of(mean).any() for mean in means)


@ROUTES
def test_parts_count_by_their_divisors(owners) -> None:
    means = [part(1.0), part(9.0), part(5.0)]
    assert averaged(means, owners, (3, 0, 1)) == pytest.approx(2.0, rel=1e-3)
    assert [mean.params[1].grad for mean in means] == [None] * 3


@ROUTES
def test_a_whole_step_counts_without_the_parts_that_it_holds(owners) -> None:
    means = [part(1.0), part(5.0), part(2.0)]
    assert averaged(means, owners, (4, 8, 4), whole=1) == pytest.approx(5.0, rel=1e-3)


@ROUTES
def test_an_overflow_reaches_all_machines_and_no_residual(owners) -> None:
    means = [part(1 / 3), part(math.inf), part(1.0)]
    assert math.isnan(averaged(means, owners))
    assert is_untouched(means)


def test_a_sum_that_overflows_skips_the_step() -> None:
    means = [part(2.0**99) for _ in range(3)]
    assert math.isnan(averaged(means, (0, 1, 2)))
    assert is_untouched(means)


@pytest.mark.parametrize("bits", [2, 3, 4])
def test_the_residuals_hold_both_roundings_while_owners_and_shares_change(bits) -> None:
    draw = torch.Generator().manual_seed(0)
    means = [part(0.0, 20_000) for _ in range(4)]
    lacking = torch.zeros(20_000)
    for step in range(12):
        divisors = [float(machine != step % 5) for machine in range(4)]
        for mean, divisor in zip(means, divisors, strict=True):
            mean.params[0].grad = torch.randn(20_000, generator=draw)
            lacking += divisor * mean.params[0].grad
        Exchange(means, bits, range(step % 3, 4)).run([GradientInfo(divisor=n) for n in divisors])
        lacking -= sum(divisors) * means[0].params[0].grad
        assert all(gradients_of(each).equal(gradients_of(means[0])) for each in means)
    assert lacking.abs().max() > 0.1
    assert_is_held(sum(each.residuals[0].float() for each in means), lacking, roundings=12)


@pytest.mark.parametrize(("N", "owners"), [(2, 0), (4, 1), (4, 3), (8, 8), (16, 16)])
def test_the_busiest_link_carries_what_the_choice_of_bits_expects(N, owners) -> None:
    exchange = Exchange([part(1.0, 1 << 18) for _ in range(N)], 4, range(owners))
    exchange.run()
    gradients = max(exchange.sent.values()) / gradient_bytes(1 << 18, 4)
    assert gradients == pytest.approx(gradients_on_link(N, owners), rel=0.02)


def test_buckets_follow_the_model_although_an_optimizer_lists_its_biases_last() -> None:
    model = torch.nn.Sequential(*(torch.nn.Linear(20, 20) for _ in range(3)))
    params = [layer.weight for layer in model] + [layer.bias for layer in model]
    first, second = (
        GradientMean(params, least=400, modules=modules)
        for modules in ([model, model[1]], [model[1], model])
    )
    assert first.buckets == second.buckets == [[0, 3], [1, 4], [2, 5]]
    assert first.layout == second.layout != GradientMean(params, least=400).layout


def test_a_frame_reads_back_with_and_without_its_extras() -> None:
    info = GradientInfo(
        7, 2.5, False, (1, 4), [0.1, None], True, ((3, 0.25),), (2,), True, joined_at=1, passes=9
    )
    steady = StepHeader(info, BatchLabel((0, 8), 1, 8, may_drop=True))
    samples = [StepSample(3, 1, 0.5, 0.25, 0.5)]
    review = steady._replace(
        report=Report(samples=samples, host=9), orders=Orders(stop=True), harm=HarmReading(0.25)
    )
    frames = [StepFrame(header, b"abcd") for header in (steady, review)]
    first, second = (read_frame(each.to_bytes(), 1, each) for each in frames)
    assert first == frames[0]
    assert second.header.report.samples == samples
    assert (second.header.orders, second.header.harm) == (review.orders, review.harm)
    assert len(frames[0].to_bytes()) < 200


def test_an_invalid_or_foreign_frame_is_refused() -> None:
    own = StepFrame(StepHeader(GradientInfo(divisor=5)))
    assert read_frame(own.to_bytes(), 1, own).header.gradient.divisor == 5
    changes = {"divisor": math.inf}, {"divisor": -1.0}, {"layout": 1}
    wrong = [own.with_info(GradientInfo(**each)).to_bytes() for each in changes]
    for data in (*wrong, own.to_bytes()[:-1], own.to_bytes() + b"x", b"\2\0\0\0[]", b""):
        with pytest.raises(FrameError):
            read_frame(data, 1, own)


@pytest.mark.parametrize(
    ("owners", "kind"), [((), Kind.SUM), ((0,), Kind.SHARD), ((0, 1, 2), Kind.SUM)]
)
@pytest.mark.parametrize(
    "damage",
    [
        lambda d: d[:3],
        lambda d: d[:-1],
        lambda d: d + b"x",
        lambda d: d[:-4] + b"\xff" * 3 + d[-1:],
    ],
)
def test_a_body_that_is_short_long_or_invalid_changes_nothing(owners, kind, damage) -> None:
    means = [part(1 / 3) for _ in range(3)]
    exchange = Exchange(means, 16, owners)
    exchange.on_link = lambda its, data: damage(bytes(data)) if its == kind else data
    with pytest.raises(FrameError, match="damaged"):
        exchange.run()
    assert is_untouched(means)


def test_a_large_gradient_with_many_zeros_travels_without_them() -> None:
    means = [part(1.0, 1 << 20) for _ in range(2)]
    for mean in means:
        mean.params[0].grad[1 << 19 :] = 0
    exchange = Exchange(means, 4)
    exchange.run()
    assert exchange.sent[0] < 0.55 * gradient_bytes(1 << 20, 4)
    assert means[0].params[0].grad.mean() == pytest.approx(0.5, abs=0.05)


def test_blocks_of_zeros_cost_only_their_scales() -> None:
    assert len(part(1.0).encode(0, 16, 1.0).on_host().packed()) == gradient_bytes(200, 16) + 4


@ROUTES
@pytest.mark.parametrize("changed", [[], [2]])
def test_buckets_that_are_sent_during_the_pass_change_no_bit(owners, changed) -> None:
    def reduced(overlaps):
        torch.manual_seed(0)
        models = [torch.nn.Sequential(*(torch.nn.Linear(20, 20) for _ in "abcd")) for _ in "abc"]
        means = [GradientMean(list(model.parameters()), least=420) for model in models]
        exchange = Exchange(means, 4, owners)
        for model, reduction in zip(models, exchange.reductions, strict=True):
            if overlaps:
                BackwardOverlap().pass_begins(reduction, Contribution(1.0))
            model(torch.randn(5, 20)).square().sum().backward()
        early = {kind for (_, kind, _, _), held in exchange.held.items() if held}
        assert (Kind.SHARD in early) == (overlaps and bool(owners))
        assert (Kind.SUM in early) == (overlaps and owners != (0,))
        for layer in changed:
            models[1][layer].weight.grad.data.mul_(2)
        assert exchange.run()[1].header.gradient.changed == tuple(changed if overlaps else [])
        return state_of(means)

    assert reduced(True).equal(reduced(False))


@ROUTES
def test_a_tensor_that_is_larger_than_a_bucket_is_sent_in_pieces(owners) -> None:
    def reduced(most):
        torch.manual_seed(0)
        means = []
        for _ in range(3):
            params = [
                torch.zeros(shape, requires_grad=True) for shape in (7, (500, 41), 0, 6000, 0)
            ]
            for p in params:
                p.grad = torch.randn_like(p)
            means.append(GradientMean(params, least=1, most=most))
        exact = sum(mean.params[1].grad for mean in means) / 3
        Exchange(means, 16, owners).run()
        assert max(means[0].entries) <= most
        assert torch.allclose(means[0].params[1].grad, exact, atol=1e-3)
        return torch.cat([p.grad.flatten() for p in means[0].params])

    whole, pieces = reduced(most=1 << 20), reduced(most=5400)
    assert torch.allclose(whole, pieces, atol=1e-3)


class Reordered(torch.nn.ModuleList):
    def forward(self, x, order):
        for index in order:
            x = self[index](x).tanh()
        return x


def test_hooks_thin_out_and_a_changed_order_of_gradients_changes_no_bit() -> None:
    def reduced(overlaps):
        torch.manual_seed(0)
        models = [Reordered(torch.nn.Linear(20, 20) for _ in range(16)) for _ in "ab"]
        means = [GradientMean(list(model.parameters()), least=3360) for model in models]
        followers = [BackwardOverlap() for _ in models]
        hooks = []
        for step in range(8):
            order = range(16) if step < 5 else range(15, -1, -1)
            exchange = Exchange(means, 4)
            for model, follower, each in zip(models, followers, exchange.reductions, strict=True):
                model.zero_grad()
                if overlaps:
                    follower.pass_begins(each, Contribution(1.0))
                model(torch.randn(5, 20), order).square().sum().backward()
            hooks.append(sum(bool(p._post_accumulate_grad_hooks) for p in models[0].parameters()))
            exchange.run()
        return state_of(means), hooks

    state, hooks = reduced(overlaps=True)
    assert (hooks[0], hooks[4], hooks[-1]) == (32, 8, 32)
    assert state.equal(reduced(overlaps=False)[0])


@ROUTES
def test_a_body_is_read_only_once_its_device_has_copied_it(owners, monkeypatch) -> None:
    def slow_copy(data):
        copy, looks = torch.full_like(data, 0x55), iter(range(3))
        return copy, lambda: next(looks, None) is None and copy.copy_(data) is copy

    begin_to_cpu = host.begin_to_cpu
    # Bodies of zeros are made on the host.
    monkeypatch.setattr(host, "begin_to_cpu", lambda d: (slow_copy if d.any() else begin_to_cpu)(d))
    assert averaged([part(1.0), part(9.0), part(5.0)], owners) == pytest.approx(5.0, rel=1e-3)


@ROUTES
@pytest.mark.parametrize("bits", [4, 0.5])
def test_an_attempt_changes_nothing_until_its_last_message_has_arrived(owners, bits) -> None:
    means = [GradientMean([torch.zeros(200, 128)]) for _ in range(3)]
    for mean in means:
        mean.params[0].grad = torch.randn(200, 128)
    Exchange(means, bits, owners).run()
    before = state_of(means)
    frame = StepFrame(StepHeader(GradientInfo(divisor=1.0)))
    *survivors, dying = Exchange(means, bits, owners).reductions
    dying.send_bucket(0, Contribution(1.0))
    attempts = [reduction.run(frame, Contribution(1.0)) for reduction in survivors]
    for attempt in attempts * 3:
        dying.advance()
        assert 2 in next(attempt)
    assert state_of(means).equal(before)


@ROUTES
def test_the_mean_carries_each_members_own_loss_scale(owners) -> None:
    scales = 1.0, 1024.0, 0.5
    means = [part(value * scale) for value, scale in zip((1, 9, 5), scales, strict=True)]
    Exchange(means, 4, owners).run(loss_scales=scales)
    unscaled = [gradients_of(mean) / scale for mean, scale in zip(means, scales, strict=True)]
    assert all(each.equal(unscaled[0]) for each in unscaled)
    assert unscaled[0][0] == pytest.approx(5.0, rel=0.01)
    assert all(residual_of(mean).abs().max() < 0.1 for mean in means)


@ROUTES
@pytest.mark.parametrize("most", [1 << 20, 5000])
@pytest.mark.parametrize("kind", ["channels last", "float64", "shared memory"])
def test_an_unusual_gradient_gives_the_bits_of_a_plain_one(owners, most, kind) -> None:
    def reduced(is_unusual):
        torch.manual_seed(0)
        means = []
        for _ in range(3):
            gradient = torch.randn(32, 64, 3, 3)
            if is_unusual and kind == "channels last":
                gradient = gradient.contiguous(memory_format=torch.channels_last)
            if is_unusual and kind == "float64":
                gradient = gradient.double()
            params = [torch.zeros_like(gradient) for _ in "ab"]
            params[0].grad = gradient
            params[1].grad = (
                gradient if is_unusual and kind == "shared memory" else gradient.clone()
            )
            means.append(GradientMean(params, most=most))
        Exchange(means, 4, owners).run()
        return state_of(means).float()

    assert reduced(True).equal(reduced(False))
