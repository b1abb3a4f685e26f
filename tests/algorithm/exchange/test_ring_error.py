"""How exact a quantized ring is: unbiased, its error the sum of its quantizations, and the table.

Statistical tests state their confidence, and the keys are fixed: each fails never or always.
"""

from __future__ import annotations

import math

import pytest
import torch
from torch import Tensor

import thinwire as tw
from tests.algorithm.exchange.peer_talks import (
    INPUTS,
    contexts,
    fine,
    normal,
    round_of,
    square,
    total,
    within,
)
from thinwire import QSGD, Identity, Levels, RandK, Rotated, Ternary
from thinwire.algorithm.compress import Compressor
from thinwire.base.flat import Spans

BASE, COPIES = 16, 8000
CHANCE = 1e-6
"""That a fair form fails, all operators, forms and entries together."""
UNBIASED = (
    QSGD(levels=2, norm="max", bucket=BASE, scale="none"),
    QSGD(levels=4, norm="l2", bucket=BASE, scale="none"),
    Levels(levels=3, bucket=BASE, scale="none"),
    Ternary(bucket=BASE, scale="none"),
    Rotated(levels=5, bucket=BASE, scale="none"),
    RandK(density=0.5, scope="chunk", chunk=BASE, rescale=True),
)
TESTS = BASE * 3 * len(UNBIASED)


def unbiased_within_chance(drawn: Tensor, u: Tensor) -> None:
    """Asserts by the empirical Bernstein bound (Maurer and Pontil, 2009) that the mean is u."""
    n, t = len(drawn), math.log(2 * TESTS / CHANCE)
    allowed = drawn.std(0) * math.sqrt(2 * t / n)
    allowed += 7 * 2 * float(drawn.abs().max()) * t / (3 * (n - 1))
    slack = 1e-6 * float(u.abs().max())
    off = (drawn.mean(0) - u).abs()
    assert bool((off <= allowed + slack).all()), (off, allowed)


def drawn_means(form: str, C: Compressor, N: int = 3) -> tuple[Tensor, Tensor]:
    """Returns independent draws of the direction, (n, BASE) float64, and the true mean.

    The vector is many copies of a short one, each a bucket with draws of its own.
    """
    u = normal(N, BASE, seed=7)
    d = BASE * N * (COPIES // N)
    ends = fine(round_of(tw.Ring(form), contexts(C, d, N), [v.repeat(d // BASE) for v in u]))
    return ends[0].value[0].double().view(-1, BASE), total(u) / N


RESCALED = [C for C in UNBIASED if isinstance(C, RandK)]


@pytest.mark.in_ci("ring-*", "two-phase-Ternary*", "gather-Ternary*")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "C"),
    [
        pytest.param(form, C, id=f"{form}-{C!r}")
        for form in ("ring", "two-phase", "gather")
        for C in UNBIASED
        if form == "gather" or C not in RESCALED
    ],
)
def test_a_ring_without_feedback_is_unbiased(form: str, C: Compressor) -> None:
    assert not C.biased
    unbiased_within_chance(*drawn_means(form, C))


@pytest.mark.parametrize("C", RESCALED, ids=repr)
def test_what_would_be_rescaled_at_every_hop_is_refused_or_gathered(C: Compressor) -> None:
    assert tw.Ring().choose(C)[0] == "gather"
    for form in ("ring", "two-phase"):
        with pytest.raises(tw.ConfigError, match="same random entries on all ranks"):
            tw.Ring(form).check(C, Spans.of(100))


@pytest.mark.slow
@pytest.mark.parametrize("form", ["ring", "two-phase", "gather"])
def test_the_mean_test_notices_a_bias(form: str) -> None:
    drawn, u = drawn_means(form, UNBIASED[0])
    with pytest.raises(AssertionError):
        unbiased_within_chance(drawn * 1.1, u)
    biased = QSGD(levels=2, norm="max", bucket=BASE, scale="beta")
    with pytest.raises(AssertionError):
        unbiased_within_chance(*drawn_means(form, biased))


D = 1 << 18


@pytest.mark.quick("two-phase-8-4-independent")
@pytest.mark.in_ci("ring-4-4-*", "two-phase-4-8-heavy_tailed")
@pytest.mark.parametrize("inputs", INPUTS)
@pytest.mark.parametrize("N", [2, 4, 8, 16])
@pytest.mark.parametrize("bits", [4, 8])
@pytest.mark.parametrize("form", ["ring", "two-phase"])
def test_the_squared_error_is_the_sum_of_the_local_ones(form, bits, N, inputs) -> None:
    # A martingale: in expectation the cross terms vanish, for any input. With a memory of zeros
    # the residual of one round is what each rank's own quantizations left out. Every entry is
    # drawn independently, so one long vector is as good as many keys.
    C = QSGD(bits=bits, norm="max", bucket=512, scale="none")
    u = INPUTS[inputs](N, D, seed=3)
    exchange = tw.Ring(form, tw.Feedback(permit="any"))
    ends = fine(round_of(exchange, contexts(C, D, N), u))
    local = sum(square(end.value[1]["residual"]) for end in ends)
    error = square(N * ends[0].value[0].double() - total(u))
    within(error, local, 0.02, inputs)
    # And without feedback the very same frames are sent.
    plain = fine(round_of(tw.Ring(form), contexts(C, D, N), u))
    assert [end.posted for end in plain] == [end.posted for end in ends]


def relative_square(form: str, C: Compressor, N: int, buckets: int, bucket: int = 512) -> float:
    """Returns ||N direction - sum u||^2 / ||sum u||^2 for N(0, 1)."""
    d = N * bucket * buckets
    u = normal(N, d, seed=5)
    end = fine(round_of(tw.Ring(form), contexts(C, d, N), u))[0]
    return square(N * end.value[0].double() - total(u)) / square(total(u))


TABLE = [
    ("max", 4, 8, (0.174, 0.072, 0.035)),
    ("max", 4, 16, (0.378, 0.078, 0.037)),
    ("max", 8, 16, (9.4e-4, 2.2e-4, 1.1e-4)),
    ("l2", 4, 8, (26, 5.4, 1.6)),
]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("norm", "bits", "N", "row"), TABLE)
def test_the_table_of_errors_is_met_within_a_tenth(norm, bits, N, row) -> None:
    C = QSGD(bits=bits, norm=norm, bucket=512, scale="none")
    found = [relative_square(f, C, N, 64) for f in ("ring", "two-phase", "gather")]
    for measured, expected in zip(found, row, strict=True):
        within(measured, expected, 0.1, found)


@pytest.mark.parametrize(
    ("form", "C", "most"),
    [
        ("ring", QSGD(bits=8, norm="max", bucket=1024, scale="none", coding="fixed"), 0.0180),
        ("ring", Levels(levels=255, bucket=1024, scale="none", coding="fixed"), 0.0167),
        ("two-phase", QSGD(bits=8, norm="max", bucket=1024, scale="none", coding="fixed"), 0.0150),
    ],
    ids=repr,
)
def test_eight_bits_leave_less_than_two_hundredths(form: str, C: Compressor, most: float) -> None:
    N, buckets = 4, 64
    assert math.sqrt(relative_square(form, C, N, buckets, 1024)) <= most
    d = N * 1024 * buckets
    for end in fine(round_of(tw.Ring(form), contexts(C, d, N), normal(N, d))):
        # Bytes an entry that is passed on, scales and headers included.
        assert end.sent / (2 * (N - 1) / N * d) == pytest.approx(1.0, abs=0.01)


@pytest.mark.in_ci("2", "8")
@pytest.mark.slow
@pytest.mark.parametrize("N", [2, 4, 8, 16])
def test_two_phase_is_never_less_exact_than_the_ring_at_equal_bytes(N: int) -> None:
    for bits in (4, 8):
        C = QSGD(bits=bits, norm="max", bucket=512, scale="none", coding="fixed")
        ring, direct = (relative_square(f, C, N, 16) for f in ("ring", "two-phase"))
        assert direct < ring if N > 2 else abs(direct / ring - 1) < 0.05  # Two ranks: the same.
        d = N * 512
        sent = [fine(round_of(tw.Ring(f), contexts(C, d, N), normal(N, d)))[0].sent
                for f in ("ring", "two-phase")]  # fmt: skip
        assert sent[0] == sent[1]


def test_the_error_test_notices_a_second_error() -> None:
    with pytest.raises(AssertionError):
        within(relative_square("ring", QSGD(bits=4, norm="max", bucket=512, scale="none"), 8, 16),
               TABLE[0][3][1], 0.1)  # fmt: skip
    assert relative_square("ring", Identity(), 4, 4) < 1e-12
    assert torch.get_num_threads() == 1
