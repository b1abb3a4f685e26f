"""A stage's limit on the density."""

import pytest

import thinwire as tw
from thinwire.algorithm.compress import SPARSE, ByTensor
from thinwire.algorithm.compress.staged import in_stage
from thinwire.base.flat import Spans

SPANS = Spans(("big", "small", "bias"), ((1000, 100), (1000,), (100,)))


def counts(compressor, round: int, sparsity: int) -> list[int]:
    return in_stage(compressor, round, sparsity).layout(SPANS).counts.tolist()


def test_small_tensors_are_not_starved() -> None:
    assert counts(SPARSE, 0, 20) == [5000, 256, 100]


@pytest.mark.parametrize("round", [0, 3, 20, 1000])
def test_a_limit_never_adds_entries_and_never_passes_the_final_density(round: int) -> None:
    each = zip(
        counts(SPARSE, 1000, 0), counts(SPARSE, round, 99), counts(SPARSE, round, 0), strict=True
    )
    assert all(final <= limited <= own for final, limited, own in each)


def test_a_density_that_the_user_has_fixed_stays() -> None:
    fixed = tw.TopK(density=0.5) >> tw.Sign()
    assert counts(fixed, 0, 20) == [50_000, 500, 50]
    assert counts(ByTensor({"small": fixed, "*": SPARSE}), 0, 20) == [5000, 500, 100]


def test_a_schedule_of_an_earlier_release_keeps_its_densities() -> None:
    assert in_stage(SPARSE, 3, 1) == SPARSE.in_round(15)
