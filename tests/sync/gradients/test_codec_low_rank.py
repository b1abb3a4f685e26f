"""Below two bits, all members get one mean, lose nothing, and send what the width allows."""

import math
from unittest.mock import patch

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from bench import launches
from tests.sync.in_memory import Exchange, assert_is_held, gradients_of, residual_of, state_of
from thinwire import kernels
from thinwire.cli.join import options
from thinwire.errors import FrameError
from thinwire.kernels import polar
from thinwire.kernels.gradient_format import BLOCK, MOST_SCALE, blocks_of, sections_of
from thinwire.kernels.gradient_tiles import MeanScaling
from thinwire.sync.gradients import tiles
from thinwire.sync.gradients.codec import LowRankCodec
from thinwire.sync.gradients.layout import (
    BucketLayout,
    Budget,
    TensorShape,
    body_order,
    planned_bits,
    shapes_of,
)
from thinwire.sync.gradients.partition import assign_shards, partition
from thinwire.sync.gradients.widths import LOW_RANK_WIDTHS, WIDTHS
from thinwire.sync.reducer import early_decoder
from thinwire.sync.reducer.bodies import Body
from thinwire.sync.reducer.frames import GradientInfo
from thinwire.sync.reducer.mean import GradientMean
from thinwire.sync.reducer.overlap import BackwardOverlap
from thinwire.sync.reducer.reduction import Contribution
from thinwire.transport.peers.messages import Kind

GROUPS = pytest.mark.parametrize(
    ("N", "owners"), [(2, ()), (3, (0, 1, 2)), (3, (1,)), (4, (0, 1, 2, 3))], ids=str
)


def layers() -> nn.ModuleList:
    """Has a table, a convolution, equal and odd matrices, vectors, and an unused layer."""
    linear = [nn.Linear(65, 70), nn.Linear(65, 70), nn.Linear(70, 2), nn.Linear(90, 40)]
    return nn.ModuleList([nn.Embedding(2200, 24), nn.Conv2d(16, 48, 3), *linear])


def new_means(N: int, **options) -> list[GradientMean]:
    models = [layers() for _ in range(N)]
    return [GradientMean(list(m.parameters()), modules=[m], **options) for m in models]


def draw_gradients(mean: GradientMean, draw: torch.Generator) -> torch.Tensor:
    table, *others, unused_weight, unused_bias = mean.params
    unused_weight.grad = unused_bias.grad = None
    is_used = torch.rand(len(table), 1, generator=draw) < 0.05
    table.grad = torch.randn(table.shape, generator=draw) * is_used
    for p in others:
        p.grad = torch.randn(p.shape, generator=draw)
    return gradients_of(mean)


def residuals_of(means) -> torch.Tensor:
    return torch.cat([*map(residual_of, means)])


def step(means, bits, owners, draw) -> None:
    for mean in means:
        draw_gradients(mean, draw)
    Exchange(means, bits, owners).run()


def test_the_command_accepts_every_width() -> None:
    assert options.WIDTHS == WIDTHS


@GROUPS
@pytest.mark.parametrize("most", [1 << 20, 20_000])
def test_the_residuals_hold_all_errors_while_widths_and_shares_change(N, owners, most) -> None:
    draw = torch.Generator().manual_seed(0)
    means = new_means(N, least=4000, most=most)
    lacking = 0
    for number, bits in enumerate([0.5, 0.5, 4, 1, 0.25, 0.25, 2, 3, 0.5]):
        divisors = [float(machine != number % 5) * (1 + machine) for machine in range(N)]
        for mean, divisor in zip(means, divisors, strict=True):
            lacking += divisor * draw_gradients(mean, draw)
        Exchange(means, bits, owners).run([GradientInfo(divisor=n) for n in divisors])
        lacking -= sum(divisors) * gradients_of(means[0])
        assert all(gradients_of(each).equal(gradients_of(means[0])) for each in means)
        assert means[0].params[-1].grad is None
    assert lacking.abs().max() > 1
    assert_is_held(sum(map(residual_of, means)), lacking, roundings=9)


@GROUPS
def test_a_gradient_of_low_rank_arrives_at_once(N, owners) -> None:
    draw = torch.Generator().manual_seed(0)
    left = torch.randn(300, 3, generator=draw)
    means = [GradientMean([torch.zeros(300, 200)]) for _ in range(N)]
    for mean in means:
        mean.params[0].grad = left @ torch.randn(3, 200, generator=draw)
    exact = sum(mean.params[0].grad for mean in means) / N
    Exchange(means, 0.5, owners).run()
    assert (means[0].params[0].grad - exact).norm() < 0.3 * exact.norm()


@pytest.mark.parametrize("size", [1e-20, 1e-15, 1.0, 1e20, 1e27])
def test_the_residual_of_noise_stays_bounded_at_any_magnitude(size) -> None:
    draw = torch.Generator().manual_seed(0)
    means = [GradientMean([torch.zeros(64, 64)]) for _ in range(2)]
    for _ in range(80):
        for mean in means:
            mean.params[0].grad = size * torch.randn(64, 64, generator=draw)
        Exchange(means, 1).run()
    assert 0.5 < (residual_of(means[0]) / size).std() < 3


def test_a_table_sends_its_used_rows_and_soon_drops_what_rounding_has_left_of_them() -> None:
    tables = [nn.Embedding(8000, 128) for _ in range(2)]
    means = [GradientMean([table.weight], modules=[table]) for table in tables]
    sent = []
    for number in range(8):
        for machine, table in enumerate(tables):
            table.weight.grad = torch.zeros(8000, 128)
            table.weight.grad[machine * 100 : machine * 100 + 300] = float(number == 0)
            table.weight.grad[7000 + number] = 1.0
        exchange = Exchange(means, 0.5)
        exchange.run()
        sent.append(exchange.sent[0])
        if number == 0:
            assert tables[0].weight.grad[[0, 200, 399, 400], 0].tolist() == pytest.approx(
                [0.5, 1, 0.5, 0], abs=0.1
            )
    assert sent[0] > 300 * 64 > 2 * sent[-1]


@pytest.mark.parametrize("size", [1e-6, 1e6])
def test_the_last_rows_of_equal_tables_arrive_at_their_places(size) -> None:
    models = [nn.ModuleList(nn.Embedding(2200, 32) for _ in "ab") for _ in "ab"]
    means = [GradientMean(list(m.parameters()), least=1 << 20, modules=[m]) for m in models]
    exact = torch.zeros(2, 2200, 32)
    exact[0, [0, 2199]] = exact[1, [5, 2198]] = size
    for mean in means:
        for p, gradient in zip(mean.params, exact, strict=True):
            p.grad = gradient.clone()
    Exchange(means, 1).run()
    found = torch.stack([p.grad for p in means[0].params])
    torch.testing.assert_close(found, exact, rtol=0.1, atol=0)


@GROUPS
def test_a_tensor_that_no_member_uses_in_a_step_keeps_its_residual(N, owners) -> None:
    draw = torch.Generator().manual_seed(0)
    means = new_means(N)
    step(means, 0.5, owners, draw)
    before = torch.stack([mean.residuals[3] for mean in means])
    for mean in means:
        draw_gradients(mean, draw)
        mean.params[3].grad = None
    Exchange(means, 0.5, owners).run()
    assert means[0].params[3].grad is None
    assert before.sum(0).std() > 1
    after = torch.stack([mean.residuals[3] for mean in means])
    assert after.equal(before)


def test_only_a_large_table_that_is_not_tied_sends_rows() -> None:
    tied, head = nn.Embedding(3000, 8), nn.Linear(8, 3000, bias=False)
    head.weight = tied.weight
    model = nn.ModuleList([nn.Embedding(3000, 8), nn.Embedding(512, 8), tied, head])
    assert [each.is_table for each in shapes_of(model.parameters(), [model])] == [1, 0, 0]


@pytest.mark.parametrize("bits", LOW_RANK_WIDTHS)
@pytest.mark.parametrize("N", [2, 3, 8])
def test_the_busiest_link_carries_the_width(N, bits) -> None:
    shapes = [(256, 256)] * 12 + [(256,)] * 12 + [(512, 256)] * 4
    means = [GradientMean([torch.zeros(shape) for shape in shapes]) for _ in range(N)]
    for p in (p for mean in means for p in mean.params):
        p.grad = torch.randn(p.shape, generator=torch.Generator().manual_seed(0))
    exchange = Exchange(means, bits, range(N) if N > 2 else ())
    exchange.run()
    sent_bits = 8 * max(exchange.sent.values()) / sum(means[0].entries)
    assert 0.9 < sent_bits / (bits * 2 * (N - 1) / N) < 1.25


@pytest.mark.parametrize(
    ("N", "owners", "rows", "has_shards"),
    [
        (3, range(3), 256, False),
        (3, range(3), 8, True),
        (3, (0,), 256, True),
        (4, range(4), 256, True),
    ],
)
def test_three_members_swap_factors_if_that_adds_no_bytes(N, owners, rows, has_shards) -> None:
    means = [GradientMean([torch.zeros(rows, 768)]) for _ in range(N)]
    for mean in means:
        mean.params[0].grad = torch.randn(rows, 768)
    exchange = Exchange(means, 0.5, owners)
    exchange.run()
    assert any(kind == Kind.SHARD for _, kind, _, _ in exchange.held) == has_shards


def test_decoding_while_the_last_bucket_travels_changes_no_bit(monkeypatch) -> None:
    def reduced(max_entries):
        monkeypatch.setattr(early_decoder, "MAX_ENTRIES", max_entries)
        torch.manual_seed(0)
        models = [nn.Sequential(*(nn.Linear(64, 64) for _ in "abcd")) for _ in "abc"]
        means = [GradientMean(list(model.parameters()), least=4160) for model in models]
        exchange = Exchange(means, 1)
        for model, reduction in zip(models, exchange.reductions, strict=True):
            BackwardOverlap().pass_begins(reduction, Contribution(1.0))
            model(torch.randn(30, 64)).square().sum().backward()
        models[1][2].weight.grad.mul_(2)  # This bucket is sent again, after it has been decoded.
        with patch.object(LowRankCodec, "apply", autospec=True, side_effect=apply) as late:
            exchange.run()
        return state_of(means), late.call_count

    apply = LowRankCodec.apply
    (late, all_calls), (early, few_calls), (mixed, some_calls) = map(reduced, (0, 1 << 20, 1 << 14))
    assert few_calls < some_calls < all_calls == 12
    assert early.equal(late)
    assert mixed.equal(late)


def test_an_owner_does_not_factor_the_shard_that_it_never_sends() -> None:
    mean = GradientMean([torch.zeros(256, 256) for _ in range(3)], least=1 << 20)
    for p in mean.params:
        p.grad = torch.randn(p.shape, generator=torch.Generator().manual_seed(0))
    first, owned, last = mean.shards(range(3), 1)[0].values()
    body = sections_of(mean.encode(0, 1, 1.0, owned).tensor, 4)
    assert [bool(body.part(4, each).scales.any()) for each in (first, owned, last)] == [1, 0, 1]


def test_large_models_keep_their_width_and_a_bounded_rank() -> None:
    layer = [(4096, 4096)] * 4 + [(11008, 4096)] * 2 + [(4096, 11008), (4096,)]
    shapes = [TensorShape.of(each) for each in [(32001, 4096), *layer * 32]]
    for bits in LOW_RANK_WIDTHS:
        assert planned_bits(shapes, bits) == pytest.approx(bits, rel=0.02)
    ordered = [shapes[index] for index in body_order(shapes, range(len(shapes)))]
    stacks = BucketLayout.of(ordered, Budget.of(shapes, 1)).stacks
    assert len(stacks) < 8
    assert max(stack.kept for stack in stacks) <= 256


@given(
    st.lists(st.tuples(st.integers(0, 2600), st.integers(1, 1500), st.booleans()), max_size=6),
    st.sampled_from(LOW_RANK_WIDTHS),
    st.integers(1, 5),
)
def test_the_shards_of_any_model_cover_each_element_once(sides, bits, owners) -> None:
    shapes = [TensorShape.of(each[:2], each[2]) for each in sides * 2]
    ordered = [shapes[index] for index in body_order(shapes, range(len(shapes)))]
    budget = Budget.of(shapes, bits)
    layout = BucketLayout.of(ordered, budget)
    spans = []
    cuts = [*range(len(layout.dense) + 1), *layout.tile_ends()]
    for blocks in assign_shards(cuts, dict.fromkeys(range(owners), 0)).values():
        shard = layout.shard(blocks)
        assert shard.blocks == len(blocks)
        spans.append((BLOCK * shard.dense.start, BLOCK * len(shard.dense)))
        for stack in shard.stacks:
            first = BLOCK * len(layout.dense) + stack.start
            starts = (first + tile * stack.stride for tile in range(stack.tiles))
            spans += [(start, stack.shape.entries) for start in starts]
    end = 0
    for start, length in sorted(span for span in spans if span[1]):
        assert 0 <= start - end < BLOCK
        end = start + length
    assert blocks_of(end) == sum(blocks_of(each.entries) for each in shapes)


@GROUPS
@pytest.mark.parametrize("tensor", [0, 1, 2, 3])
@pytest.mark.parametrize("value", [math.inf, math.nan])
def test_an_overflow_skips_the_step_and_changes_no_state(N, owners, tensor, value) -> None:
    draw = torch.Generator().manual_seed(0)
    means = new_means(N)
    step(means, 0.5, owners, draw)
    before = residuals_of(means)
    for mean in means:
        draw_gradients(mean, draw)
    means[0].params[tensor].grad.view(-1)[-1] = value
    assert Exchange(means, 0.5, owners).run().overflows
    assert all(mean.params[3].grad.isnan().all() for mean in means)
    assert residuals_of(means).equal(before)
    # A member without a share still has the NaNs of that step in its gradients.
    for mean in means[1:]:
        draw_gradients(mean, draw)
    Exchange(means, 0.5, owners).run([GradientInfo(divisor=float(m > 0)) for m in range(N)])
    assert all(gradients_of(each).equal(gradients_of(means[0])) for each in means)
    assert state_of(means).isfinite().all()


@pytest.mark.parametrize(
    ("owners", "kind"), [((), Kind.SUM), ((0,), Kind.SHARD), ((0, 1), Kind.SUM)]
)
@pytest.mark.parametrize(
    "damage", [lambda d: d[:-1], lambda d: d + b"x", lambda d: d[:-4] + b"\xff" * 3 + d[-1:]]
)
def test_a_damaged_body_is_refused_and_changes_nothing(owners, kind, damage) -> None:
    means = new_means(3)
    for mean in means:
        draw_gradients(mean, torch.Generator().manual_seed(0))
    exchange = Exchange(means, 0.5, owners)
    exchange.on_link = lambda its, data: damage(bytes(data)) if its == kind else data
    with pytest.raises(FrameError, match="damaged"):
        exchange.run()
    assert not residuals_of(means).any()


def applied(mean: GradientMean, bodies: list[torch.Tensor]) -> torch.Tensor:
    """Returns the gradients that the bodies of a mean's only bucket decode to, at 1 bit."""
    mean.begin_writing((), counts=False)
    mean.apply(0, [Body(body.numpy(), 4) for body in bodies], 1, 0.0, MeanScaling(1 / 3))
    return gradients_of(mean)


def test_any_body_with_valid_scales_decodes_to_finite_numbers() -> None:
    (mean,) = new_means(1)
    (codec,) = mean.codecs(1)
    body = torch.randint(256, (68 * codec.blocks,), generator=torch.Generator().manual_seed(0))
    body = body.byte()
    sections_of(body, 4).scales.view(torch.int16)[::2] = MOST_SCALE
    assert applied(mean, [body, body]).isfinite().all()


@pytest.mark.parametrize("other", ["reference kernels", "autocast", "medium", "float64 products"])
def test_a_body_decodes_to_the_same_bits_however_products_are_computed(other, monkeypatch) -> None:
    draw = torch.Generator().manual_seed(0)
    means = new_means(2)
    step(means, 1, (), draw)
    for mean in means:
        draw_gradients(mean, draw)
    bodies = [mean.encode(0, 1, 1.0).tensor for mean in means]
    usual = applied(means[0], bodies)
    if other == "float64 products":
        monkeypatch.setattr(torch, "bmm", lambda a, b, out: out.copy_(a.double() @ b.double()))
    torch.set_float32_matmul_precision("medium" if other == "medium" else "highest")
    try:
        with (
            kernels.use("reference" if other == "reference kernels" else "cpu"),
            torch.autocast("cpu", enabled=other == "autocast"),
        ):
            found = applied(means[1], bodies)
    finally:
        torch.set_float32_matmul_precision("highest")
    assert found.view(torch.int32).equal(usual.view(torch.int32))


@pytest.mark.parametrize("owners", [(), (0, 1)], ids=str)
def test_buckets_that_are_sent_during_the_pass_change_no_bit(owners) -> None:
    def reduced(overlaps):
        torch.manual_seed(0)
        models = [nn.Sequential(*(nn.Linear(64, 64) for _ in "abcd")) for _ in "abc"]
        means = [GradientMean(list(model.parameters()), least=4160) for model in models]
        exchange = Exchange(means, 0.5, owners)
        for model, reduction in zip(models, exchange.reductions, strict=True):
            if overlaps:
                BackwardOverlap().pass_begins(reduction, Contribution(1.0))
            model(torch.randn(30, 64)).square().sum().backward()
        assert any(exchange.held.values()) == overlaps
        models[1][2].weight.grad.data.mul_(2)
        exchange.run()
        return state_of(means)

    assert reduced(True).equal(reduced(False))


def test_a_further_shape_adds_few_launches_however_many_layers_have_it() -> None:
    def count(*shapes) -> int:
        # So few elements are one bucket.
        return sum(launches.count([TensorShape(*shape) for shape in shapes], 1))

    first, second = (64, 64), (64, 96)
    assert count(first, second, second, second) == count(first, second)
    assert count(first, second, (64, 112)) - count(first, second) <= 20


@pytest.mark.quick("gpt2-*")
@pytest.mark.parametrize(
    ("model", "dense", "low_rank"),
    [("gpt2", 71, 859), ("lora-11m", 71, 1583), ("llama-1.2b", 803, 8545)],
)
def test_a_step_on_a_gpu_takes_no_more_launches_than_these(model, dense, low_rank) -> None:
    assert sum(launches.count(launches.MODELS[model], 4)) <= dense
    assert sum(launches.count(launches.MODELS[model], 1)) <= low_rank


@pytest.mark.parametrize("model", launches.MODELS)
def test_a_batch_takes_memory_in_proportion_to_its_bucket(model) -> None:
    shapes = launches.MODELS[model]
    budget = Budget.of(shapes, 1)
    for _, pieces in partition(shapes):
        stacks = BucketLayout.of([piece.shape for piece in pieces], budget).stacks
        entries = sum(piece.shape.entries for piece in pieces)
        for batch in tiles.compressors_of(stacks, launches.META):
            if isinstance(batch, tiles.FactoredTiles):
                assert batch.scratch_entries <= tiles.MAX_SCRATCH_SHARE * entries


@pytest.mark.parametrize(
    "sides",
    [
        [(9, 300), (65, 70), (65, 70), (40, 130), (400, 16)],
        [(160, 200), (300, 150), (300, 150), (170, 400)],
    ],
    ids=["cheap ranks", "higher ranks"],
)
@pytest.mark.parametrize("has_bfloat16", [False, True])
def test_a_batch_gives_each_stack_the_factors_that_it_gets_alone(
    sides, has_bfloat16, monkeypatch
) -> None:
    draw = torch.Generator().manual_seed(0)
    stacks = BucketLayout.of([TensorShape(*each) for each in sides], Budget(0, 1.0)).stacks
    u = tiles.MatrixCopy(torch.randn(stacks[-1].stop, generator=draw), torch.empty(0))
    # No stack may see another's magnitude, and a matrix of zeros must stay zeros.
    u.view(stacks[0]).mul_(1e12)
    u.view(stacks[1])[0] = 0.0
    noise = torch.randn(64, 400, generator=draw)

    def noise_of(stacks):
        rank, columns = max(s.kept for s in stacks), max(s.shape.columns for s in stacks)
        return noise[:rank, :columns].flatten()

    monkeypatch.setattr(tiles, "cpu_has_bfloat16", lambda: has_bfloat16)
    batch = tiles.FactoredTiles(stacks)
    numbers = torch.zeros(BLOCK * batch.blocks)
    batch.encode(u, numbers, noise_of(stacks))
    decoded = batch.decode(numbers[None].clone())
    parts = numbers.split([BLOCK * stack.blocks for stack in stacks])
    for stack, part, (found,) in zip(stacks, parts, decoded, strict=True):
        alone = tiles.FactoredTiles([stack])
        expected = torch.zeros_like(part)
        alone.encode(u, expected, noise_of([stack]))
        assert (part - expected).norm() < (0.03 if has_bfloat16 else 1e-4) * expected.norm()
        # A machine that forms other batches must decode a body to the same bits.
        ((factors,),) = alone.decode(part[None].clone())
        assert found.left.equal(factors.left)
        assert found.right.equal(factors.right)


def test_factors_are_rounded_to_whole_64ths_of_their_largest_power_of_two() -> None:
    draw = torch.Generator().manual_seed(0)
    X = torch.randn(40, 121, generator=draw) * 2.0 ** torch.arange(-70, 51)
    X[:, 70] = torch.arange(-20, 20) / 128 + 1  # Ties.
    unit = X.abs().amax(0).clamp(min=polar.TINY).double().log2().floor().exp2() / 64
    expected = (X / unit).round() * unit
    polar.round_for_exact_products(X.tensor_split([50], dim=1))
    assert X.double().equal(expected)


def test_no_global_generator_is_used() -> None:
    means = new_means(2)
    before = torch.get_rng_state()
    step(means, 0.5, (), torch.Generator().manual_seed(0))
    assert torch.get_rng_state().equal(before)
