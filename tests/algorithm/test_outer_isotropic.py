"""The isotropic outer step: what it computes, on which tensors, and in the same bits everywhere."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.helpers.thresholds import shrunk
from tests.helpers.whole_vectors import use_whole_vectors
from thinwire.base.flat import Spans
from thinwire.kernels import polar
from thinwire.kernels.polar import flatten_spectrum


def matrix(rows: int, columns: int, seed: int = 0) -> torch.Tensor:
    """Returns one whose singular values fall as 1 / sqrt(k)."""
    draws, k = torch.Generator().manual_seed(seed), min(rows, columns)
    U, V = (torch.linalg.qr(torch.randn(n, k, generator=draws))[0] for n in (rows, columns))
    return 1e-3 * (U * torch.arange(1.0, k + 1) ** -0.5) @ V.T


def flattened(M: torch.Tensor) -> torch.Tensor:
    flatten_spectrum(M := M.clone())
    return M


@pytest.mark.parametrize("shape", [(32, 32), (48, 200), (200, 48), (40, 1100)])
def test_singular_values_come_near_their_mean_and_the_vectors_stay(shape) -> None:
    M = matrix(*shape)
    U, S, V = torch.linalg.svd(M, full_matrices=False)
    exact, found = S.mean() * U @ V, flattened(M)
    # Five steps leave singular values between 0.7 and 1.2 times their aim.
    assert (found - exact).norm() < 0.25 * exact.norm() < 0.6 * (M - exact).norm()
    # It is the nearest multiple: what is left is orthogonal to it.
    assert abs(float(((M - found) * found).sum() / found.square().sum())) < 1e-3


def test_zeros_stay_zero_and_extreme_values_stay_finite() -> None:
    M = matrix(40, 64)
    M[3], M[:, 5] = 0, 0
    found = flattened(M)
    assert not found[3].any()
    assert not found[:, 5].any()
    assert not torch.signbit(found[found == 0]).any()
    assert not flattened(M * 0).any()
    for scale in (1e-35, 1e-20, 1e20, 1e38):
        assert flattened(M * scale).isfinite().all()


def test_the_bits_depend_on_no_order_of_a_sum_and_no_precision_of_a_product(monkeypatch) -> None:
    M = matrix(70, 1300)
    usual, product = flattened(M), torch.Tensor.__matmul__

    def otherwise(P, Q):
        # As another device might: factors in bfloat16, and terms from the last to the first.
        P, Q = P.bfloat16().float(), Q.bfloat16().float()
        assert product(P.abs().double(), Q.abs().double()).max() <= 1 << 24
        return product(P.flip(1), Q.flip(0))

    with torch.autocast("cpu"):
        assert torch.equal(flattened(M), usual)
    with tw.kernels.use("reference"):
        assert torch.equal(flattened(M), usual)
    torch.set_num_threads(2)
    assert torch.equal(flattened(M), usual)
    torch.set_num_threads(1)
    monkeypatch.setattr(torch.Tensor, "__matmul__", otherwise)
    assert torch.equal(flattened(M), usual)


def test_the_largest_sum_is_still_exact() -> None:
    whole, _ = polar._whole(torch.full((1, polar.TERMS), 2 - 2.0**-23), 1)
    assert float(whole.double().square().sum()) == 1 << 24


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.table, self.hidden = nn.Embedding(50, 40), nn.Linear(40, 72)
        self.adapter, self.filters = nn.Linear(72, 8), nn.Conv1d(8, 40, 5, padding=2)
        self.head = nn.Linear(40, 50)

    def forward(self, x):
        h = self.adapter(self.hidden(self.table(x)).tanh())
        return self.head(self.filters(h.mT).mT)


def test_only_hidden_matrices_are_evened_out() -> None:
    model = Net()
    outer, spans = (
        tw.Isotropic(2.0, 0.5).for_model(model),
        Spans.of_tensors([*model.named_parameters()]),
    )
    assert outer.plain == ("table.weight", "head.weight")
    direction = torch.randn(spans.d, generator=torch.Generator().manual_seed(0))
    outer.shape_direction(shaped := direction.clone(), spans)
    pairs = zip(direction.split(spans.sizes), shaped.split(spans.sizes), strict=True)
    for name, shape, (given, got) in zip(spans.names, spans.shapes, pairs, strict=True):
        hidden = name in ("hidden.weight", "filters.weight")
        expected = 2 * flattened(given.view(shape[0], -1)) if hidden else given / 2
        expected = given if name == "adapter.weight" else expected
        assert torch.equal(got, expected.flatten()), name


def test_a_large_matrix_goes_in_tiles() -> None:
    M = matrix(64, 256)
    direction = M.flatten().clone()
    tw.Isotropic(1.0, tile=32).shape_direction(direction, Spans(("w",), ((64, 256),)))
    assert torch.equal(direction.view(64, 256)[32:, :128], flattened(M[32:, :128]))


def trained(N: int, **settings) -> list[list[float]]:
    models = [Net() for _ in range(N)]
    workers = [
        tw.LocalSGD(m, torch.optim.SGD(m.parameters(), 0.1), group=tw.Seat(r, N), **settings)
        for r, m in enumerate(models)
    ]
    cluster, draws = tw.LockStep(workers), torch.Generator().manual_seed(1)
    for _ in range(4):
        for model in models:
            model.zero_grad()
            model(torch.randint(50, (2, 6), generator=draws)).square().mean().backward()
        cluster.step()
    cluster.sync()
    return [worker.anchor.tolist() for worker in workers]


@pytest.mark.exhaustive
@pytest.mark.parametrize("more", [{}, {"late": 1}, {"fragments": 2}], ids=str)
@pytest.mark.parametrize("N", [2, 5])
@pytest.mark.parametrize("lr", [2.5, None])
def test_rounds_in_place_give_the_bits_of_whole_vectors_on_all_ranks(N, more, lr, monkeypatch):
    settings = {**tw.isoloco(H=2, lr=lr), **more}
    # Tiles of 40 entries, and with five workers the owners' segments, cut every matrix.
    with shrunk(["thinwire.algorithm.exchange.outcome.LEAST_TILE"]):
        in_place = trained(N, **settings)
    use_whole_vectors(monkeypatch)
    assert in_place == trained(N, **settings) == in_place[:1] * N
    assert in_place != trained(N, **{**settings, "outer": tw.Average()})


@pytest.mark.parametrize("master", [tw.Hub, tw.Asynchronous])
def test_a_master_that_steps_at_each_update_refuses_it(master) -> None:
    with pytest.raises(tw.ConfigError, match="needs the mean of all"):
        master(outer=tw.Isotropic())
