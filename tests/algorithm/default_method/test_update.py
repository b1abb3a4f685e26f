"""Evened updates: what a worker sends for each kind of tensor and optimizer."""

from __future__ import annotations

import copy
from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import FlopCounterMode

import thinwire as tw
from tests.algorithm.test_outer_isotropic import matrix
from thinwire.algorithm.default_method.matrices import hidden_in
from thinwire.algorithm.default_method.orthogonalize import _bands
from thinwire.algorithm.default_method.update import BATCH, Coefficients, Trained, shaped_update
from thinwire.base.flat import Spans
from thinwire.kernels import polar


def sent(moved: dict[str, torch.Tensor], decay: float = 0.0, start: float = 0.0, **outer):
    """Returns the update for these changes of tensors, with the gains 3 and 2."""
    spans = Spans.of_tensors(list(moved.items()))
    gains = [
        Coefficients(3, 1) if hidden else Coefficients(2) for hidden in hidden_in(spans, **outer)
    ]
    pairs = zip(moved.values(), gains, strict=True)
    trained = [Trained(torch.full_like(m, start), start - m, gain, decay) for m, gain in pairs]
    update = shaped_update(trained, torch.device("cpu")).float()
    parts = zip(moved.items(), update.split(spans.sizes), strict=True)
    return {name: part.view(each.shape) for (name, each), part in parts}


@pytest.mark.parametrize("shape", [(32, 32), (48, 200), (200, 48)])
def test_a_hidden_matrix_gets_even_singular_values_and_goes_as_far_along_its_update(
    shape, monkeypatch
) -> None:
    monkeypatch.setattr("thinwire.algorithm.default_method.orthogonalize.OUTLIER", torch.inf)
    M = matrix(*shape)
    found = sent({"w": M})["w"]
    singular = torch.linalg.svdvals(found)
    assert singular[0] < 1.8 * singular[-1]
    assert float((found * M).sum() / M.square().sum()) == pytest.approx(3, rel=0.01)
    U, _, V = torch.linalg.svd(M, full_matrices=False)
    assert torch.cosine_similarity(found.flatten(), (U @ V).flatten(), dim=0) > 0.97


@pytest.mark.parametrize("turn", [torch.clone, torch.t])
def test_a_large_matrix_is_evened_out_in_bands_along_its_short_side(turn, monkeypatch) -> None:
    monkeypatch.setattr("thinwire.algorithm.default_method.orthogonalize.OUTLIER", torch.inf)
    monkeypatch.setattr(polar, "cpu_has_bfloat16", lambda: False)  # It would round by as much.
    M = matrix(301, 400) * torch.linspace(1, 9, 301)[:, None]
    found = turn(sent({"w": turn(M).contiguous()})["w"])
    for band, given in zip(found.tensor_split(3), M.tensor_split(3), strict=True):
        alone = sent({"w": given})["w"]
        expected = alone * (given.norm() / alone.norm()) * (found.norm() / M.norm())
        assert (band - expected).norm() < 0.01 * band.norm()


def test_a_small_move_keeps_most_of_its_strongest_direction() -> None:
    M = matrix(48, 200)
    large, small = (sent({"w": M}, start=start)["w"] / 3 - M for start in (0.0, 0.5))
    assert large.norm() > 0.5 * M.norm()
    assert (small - 0.3 * large).norm() < 0.01 * M.norm()
    assert abs(torch.cosine_similarity(large.flatten(), M.flatten(), dim=0)) < 0.01


def test_the_entries_with_the_largest_gradients_still_move_downhill() -> None:
    torch.manual_seed(0)
    W = nn.Parameter(torch.zeros(128, 128))
    adam = torch.optim.Adam([W], 3e-4)
    path = []
    for x in torch.randn(80, 2, 128):
        path.append(W.detach().clone())
        adam.zero_grad()
        (x @ W - x).square().mean().backward()
        adam.step()
    M = W.detach() - path[-16]
    X = polar.orthogonalized(M[None] / M.norm())[0]
    assert X.trace() / X.norm() < 0.1 * M.trace() / M.norm()
    assert sent({"w": M})["w"].trace() / 3 > 0.8 * M.trace()


@pytest.mark.parametrize("shape", [(1, 2048, 2048), (1, 8193, 2048), (1, 1025, 2048)])
def test_a_device_has_the_bands_of_the_host(shape) -> None:
    def places(device):
        bands = [b for each in _bands(torch.empty(shape, device=device)) for b in each[0]]
        return sorted((b.storage_offset(), b.shape, b.stride()) for b in bands)

    assert places("meta") == places("cpu")


def test_bands_take_a_quarter_of_the_operations() -> None:
    with FlopCounterMode(display=False) as counter:
        sent({"w": torch.ones(512, 512)})
    assert 0 < counter.get_total_flops() < 30 * 512**3 / 4


def plain_steps(X):
    for a, b, c in polar.STEPS:
        X = a * X + (b * (A := X @ X.mT) + c * A @ A) @ X
    return X


@pytest.mark.parametrize("falls", [0, 1, 2, 20])
def test_bands_come_out_as_with_plain_steps_also_at_a_low_rank(falls) -> None:
    U, _, V = torch.linalg.svd(matrix(128, 1024), full_matrices=False)
    X = (U * nn.functional.normalize(torch.arange(1.0, 129) ** -falls, dim=0) @ V)[None]
    exact = plain_steps(X.double())
    for laid_out in (X, X.mT.contiguous().mT):
        assert (polar.orthogonalized(laid_out) - exact).norm() < 0.002 * exact.norm()


@pytest.mark.parametrize("has_bfloat16", [False, True])
def test_a_cpu_multiplies_in_bfloat16_only_by_its_own_instructions(has_bfloat16, monkeypatch):
    monkeypatch.setattr(polar, "cpu_has_bfloat16", lambda: has_bfloat16)
    X = nn.functional.normalize(matrix(96, 200)[None], dim=(1, 2))
    found = polar.orthogonalized(X)
    assert found.equal(found.bfloat16().float()) == has_bfloat16
    assert torch.cosine_similarity(found.flatten(), plain_steps(X).flatten(), dim=0) > 0.99


def test_products_of_a_lower_precision_do_not_take_the_gram_matrix(monkeypatch) -> None:
    monkeypatch.delattr(polar, "_by_gram_matrix")
    torch.set_float32_matmul_precision("medium")
    try:
        assert polar.orthogonalized(torch.full((1, 32, 512), 1 / 128)).isfinite().all()
    finally:
        torch.set_float32_matmul_precision("highest")


def test_float16_has_the_range_for_the_longest_band() -> None:
    X = nn.functional.normalize(matrix(32, 4096)[None], dim=(1, 2))
    assert (plain_steps(X.half()) - (exact := plain_steps(X))).norm() < 0.02 * exact.norm()


@pytest.mark.parametrize(("card", "dtype"), [((7, 5), torch.float16), ((8, 0), torch.bfloat16)])
def test_a_card_multiplies_in_the_dtype_of_its_tensor_cores(monkeypatch, card, dtype) -> None:
    monkeypatch.setattr(torch.version, "cuda", "12.8")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: card)
    assert polar._fast_dtype(torch.device("cuda"), rows=32) == dtype


def test_vectors_embeddings_and_narrow_matrices_are_only_scaled() -> None:
    moved = {"bias": matrix(1, 40)[0], "table": matrix(64, 64), "adapter": matrix(8, 64)}
    for name, found in sent(moved, plain=("table",)).items():
        assert torch.equal(found, (2 * moved[name]).bfloat16().float()), name


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("decay", [0.0, 0.01])
def test_batches_and_skipped_rows_change_no_bit_of_plain_tensors(dtype, decay, monkeypatch) -> None:
    def trained(n):
        anchor, residual, learned = (matrix(40, 8, 3 * n + seed) for seed in range(3))
        residual[3:] = learned[:2] = learned[5:] = 0
        numbers = Coefficients(0.5 + n, lookahead=1 / (2 + n))
        end = (anchor - learned).to(dtype)
        return Trained(anchor, end, numbers, decay, residual, lead=0.5, written=n == 2)

    def shaped(*numbers):
        each = list(map(trained, numbers))
        update = shaped_update(each, torch.device("cpu"), leads=True)
        return torch.cat([update.view(-1, 8), torch.cat([t.end for t in each])], 1)

    alone = torch.cat([shaped(n) for n in range(3)])
    assert shaped(0, 1, 2).equal(alone)
    monkeypatch.setitem(BATCH, "cpu", 160)
    assert shaped(0, 1, 2).equal(alone)


def test_equal_matrices_in_one_batch_come_out_as_they_do_alone(monkeypatch) -> None:
    moved = {f"w{n}": 10**n * matrix(40, 64, n) for n in range(3)}
    together = sent(moved)
    monkeypatch.setitem(BATCH, "cpu", 1)
    for name, alone in sent(moved).items():
        assert (together[name] - alone).norm() < 0.01 * alone.norm()


def test_weight_decay_is_neither_evened_nor_lengthened() -> None:
    moved = {"w": matrix(32, 64), "bias": matrix(1, 40)[0]}
    without = sent(moved, start=0.5)
    decayed = sent({name: m + 0.5 * 2**-10 for name, m in moved.items()}, decay=2**-10, start=0.5)
    for name in moved:
        assert (decayed[name] - 0.5 * 2**-10 - without[name]).norm() < 0.02 * without[name].norm()


def test_entries_that_no_step_has_moved_stay() -> None:
    pruned = matrix(32, 64) * (matrix(32, 64, 1) > 0)
    moved = {"pruned": pruned, "unused": torch.zeros(32, 64), "bias": torch.zeros(3)}
    for name, found in sent(moved, decay=0.01, start=2**-12).items():
        assert not found[moved[name] == 0].any(), name
        assert found.isfinite().all()


@pytest.mark.parametrize("broken", [torch.nan, torch.inf])
def test_a_value_that_is_not_finite_does_not_vanish(broken) -> None:
    M = matrix(32, 32)
    M[3, 4], M[16:] = broken, 0
    found = sent({"w": M})["w"]
    assert not found.isfinite().all()
    assert not found[16:].any()


@pytest.mark.parametrize("rows", [None, lambda whole: whole[1:2]])
def test_stacked_experts_are_evened_out_as_separate_ones_are(rows) -> None:
    apart = {f"w{n}": 10**n * matrix(40, 64, n) for n in range(3)}
    stack, expected = (torch.stack(list(each.values())) for each in (apart, sent(apart)))
    spans = Spans.of_tensors([("experts", stack), ("kernel", stack)])
    assert hidden_in(spans, (), frozenset({1})) == (True, False)
    found = shaped_update(
        [Trained(0 * stack, -stack, Coefficients(3, 1), rows=rows, stacked=True)], stack.device
    )
    assert torch.equal(found.float(), (rows(expected) if rows else expected).flatten())


@pytest.mark.slow
def test_a_billion_parameters_take_few_launches_and_no_wait(monkeypatch) -> None:
    class Counted(TorchDispatchMode):
        launches = 0

        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            self.launches += not func.is_view
            return func(*args, **(kwargs or {}))

    monkeypatch.setattr(torch, "autocast", lambda *_, **__: nullcontext())
    block = [(2048, 2048)] * 4 + [(8192, 2048), (2048, 8192), (2048,), (2048,)]
    tensors = [torch.empty(shape, device="meta") for shape in [(32000, 2048), *block * 19]]
    # A tensor on this device has no values, so reading one on the host would raise an error.
    trained = [
        Trained(t, t, Coefficients(3, n and t.dim() - 1), 0.01, t, 0.3)
        for n, t in enumerate(tensors)
    ]
    with Counted() as counted:
        assert len(shaped_update(trained, torch.device("meta"), leads=True)) > 1e9
    assert counted.launches < 5000


def cluster_of(N: int, shards: int = 1, **settings):
    torch.manual_seed(0)
    first = nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 32), nn.Linear(32, 2))
    seats = [tw.Seat(rank, N, shard, shards) for rank in range(N) for shard in range(shards)]
    models = [copy.deepcopy(first) for _ in seats]
    workers = [
        tw.LocalSGD(m, torch.optim.AdamW(m.parameters(), 0.01), group=seat, **settings)
        for m, seat in zip(models, seats, strict=True)
    ]
    cluster = tw.LockStep(workers)

    def train(steps: range) -> torch.Tensor:
        for step in steps:
            for model, seat in zip(models, seats, strict=True):
                draws = torch.Generator().manual_seed(N * step + seat.rank)
                x = torch.randn(64, 16, generator=draws)
                model.zero_grad()
                (model(x) - x[:, :2]).square().mean().backward()
            cluster.step()
        return nn.utils.parameters_to_vector(models[0].parameters()).detach()

    return workers, train


@pytest.mark.slow
@pytest.mark.parametrize("late", [0, 2])
def test_the_ranks_of_a_machine_even_out_whole_matrices(late) -> None:
    ends = [cluster_of(2, S, H=2, outer=tw.Evened(), late=late)[1](range(6)) for S in (1, 4)]
    plain = cluster_of(2, H=2, late=late)[1](range(6))
    assert (ends[0] - ends[1]).norm() < 0.02 * (ends[0] - plain).norm()


def test_a_single_worker_sends_its_update_as_it_is() -> None:
    ends = [cluster_of(1, H=2, outer=outer)[1](range(4)) for outer in (tw.Evened(), tw.Average())]
    assert torch.equal(*ends)


@pytest.mark.parametrize("former", [tw.isoloco(H=2, lr=2.5), tw.qsparse_local_sgd(H=2)])
def test_a_run_that_was_stored_with_an_earlier_default_resumes_as_it_was(former, caplog) -> None:
    workers, train = cluster_of(2, **former)
    train(range(5))
    states, end = [worker.state_dict() for worker in workers], train(range(5, 10))
    workers, train = cluster_of(2, **tw.isoloco(H=2))
    for worker, state in zip(workers, states, strict=True):
        worker.load_state_dict(state)
    assert torch.equal(train(range(5, 10)), end)
    assert caplog.text.count(f"began with the outer step {type(former['outer']).__name__} ") == 1


def test_a_state_that_does_not_fit_leaves_the_method_alone() -> None:
    state = cluster_of(2, **tw.qsparse_local_sgd(H=3))[0][0].state_dict()
    worker = cluster_of(2, **tw.isoloco(H=2))[0][0]
    with pytest.raises(tw.ConfigError, match="H"):
        worker.load_state_dict(state)
    assert worker.outer == tw.Evened()
    assert worker.worker.agreed_settings["outer"] == tw.Evened().to_json()


def test_a_round_is_applied_before_the_next_one_begins_also_with_a_schedule() -> None:
    ends = [cluster_of(2, H=((0, 2),), late=late)[1](range(8)) for late in (2, 5)]
    assert torch.equal(*ends)


@pytest.mark.parametrize(
    ("N", "adaptive", "gain"),
    [(2, True, 2**0.5), (4, True, 2), (9, True, 2), (81, True, 3), (4, False, 1)],
)
def test_vectors_make_up_for_the_noise_that_adam_divides_by(N, adaptive, gain) -> None:
    assert tw.Evened().gains(N, adaptive, 100)[1] == pytest.approx(gain)
