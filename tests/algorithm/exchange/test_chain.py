"""Whole vectors go in pieces: exactly, in place, and no rank sends more with more workers."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw
from tests.algorithm.exchange.talks import RUN, contexts, one_round
from tests.helpers.stage import End, Stage, Tamper
from tests.local_steps.runtime.runtime_cases import same_bits
from thinwire.algorithm.exchange import chain
from thinwire.algorithm.serialization.frame import HEADER, Kind
from thinwire.base.flat import Spans
from thinwire.errors import FrameError

EACH = 100
"""Entries of a piece of float32 in these tests."""
WORKERS = pytest.mark.parametrize("N", [1, 2, 3, 5])
LENGTHS = pytest.mark.parametrize("d", [1, 64, 65, EACH - 1, EACH, EACH + 1, 3 * EACH + 7])


@pytest.fixture(autouse=True)
def _small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain, "PIECE", 4 * EACH)


def drawn(N: int, d: int) -> list[torch.Tensor]:
    return [torch.randn(d, generator=torch.Generator().manual_seed(rank)) for rank in range(N)]


def ends_of(coroutines: list, tamper: Tamper | None = None) -> list[End]:
    stage = Stage(coroutines, tamper)
    assert not stage.asks, "a rank waits for ever"
    assert not stage.mail, "a frame was sent and never received"
    return stage.ends


def broadcast(vectors: list[torch.Tensor], tamper: Tamper | None = None) -> list[End]:
    N = len(vectors)
    return ends_of([chain.broadcast(v, RUN, 0, r, N) for r, v in enumerate(vectors)], tamper)


def average(vectors: list[torch.Tensor], spans: Spans, tamper: Tamper | None = None) -> list[End]:
    at = contexts(tw.Identity(), spans, len(vectors))
    return ends_of([chain.average(v, ctx) for v, ctx in zip(vectors, at, strict=True)], tamper)


def most_sent(ends: list[End]) -> int:
    """Returns the most bytes of vectors that one rank has sent, without headers."""
    return max(sum(len(f) - HEADER for _, f in e.posted if f[3] == Kind.VECTOR) for e in ends)


def altered(receiver: int, number: int) -> Tamper:
    return lambda who, n, f: f[:-1] + bytes([f[-1] ^ 1]) if (who, n) == (receiver, number) else f


@WORKERS
@LENGTHS
def test_a_broadcast_writes_in_place_and_each_rank_sends_it_once(N: int, d: int) -> None:
    vectors = drawn(N, d)
    ends = broadcast(vectors)
    assert all(end.value is vector for end, vector in zip(ends, vectors, strict=True))
    same_bits(vectors, drawn(1, d) * N)
    assert most_sent(ends) == 4 * d * (N - 1 if 4 * d <= chain.TINY else min(1, N - 1))
    assert all(len(frame) <= HEADER + chain.PIECE for end in ends for _, frame in end.posted)


@pytest.mark.parametrize(("N", "d", "copies"), [(64, 70, 1), (65, 70, 2), (1000, 170, 2)])
def test_many_ranks_pass_a_short_vector_down_a_tree(N: int, d: int, copies: int) -> None:
    vectors = drawn(N, d)
    assert most_sent(broadcast(vectors)) == copies * 4 * d
    same_bits(vectors, drawn(1, d) * N)


def test_a_vector_of_as_many_pieces_as_ranks_stays_on_the_chain(monkeypatch) -> None:
    monkeypatch.setattr(chain, "LONGEST", 2)
    assert most_sent(broadcast(drawn(5, 5 * EACH))) == 4 * 5 * EACH
    assert most_sent(broadcast(drawn(5, 4 * EACH))) == 2 * 4 * 4 * EACH


def test_a_broken_piece_is_refused_and_no_rank_waits() -> None:
    ends = broadcast(drawn(5, 3 * EACH), altered(receiver=2, number=1))
    assert [type(end.error) for end in ends] == [type(None)] * 2 + [FrameError] * 3


@WORKERS
@pytest.mark.parametrize(
    "make",
    [
        lambda v: v.view(20, 30).t(),
        lambda v: v.bfloat16(),
        lambda v: v > 0,
        lambda v: v[:200].expand(3, 200),
        lambda v: v[0].double(),
        lambda v: v[:0],
        lambda v: v / 0,
    ],
    ids=["transposed", "bfloat16", "bool", "expanded", "scalar", "empty", "infinite"],
)
def test_any_tensor_is_adopted(N: int, make) -> None:
    tensors = [make(v) for v in drawn(N, 600)]
    ends = ends_of([chain.adopt(t, RUN, rank, N) for rank, t in enumerate(tensors)])
    assert [end.error for end in ends] == [None] * N
    same_bits(tensors, [make(*drawn(1, 600))] * N)


@WORKERS
@LENGTHS
def test_the_average_has_the_bits_of_a_server_and_the_bytes_of_a_ring(N: int, d: int) -> None:
    vectors, spans = drawn(N, d), Spans.of(d)
    for vector in vectors:
        vector[0] = -0.0
    at = contexts(tw.Identity(), spans, N)
    served = one_round(tw.Server(tw.NoFeedback()), [v.clone() for v in vectors], [{}] * N, at)
    ends = average(vectors, spans)
    same_bits(vectors, [served[0].direction] * N)
    assert 4 * d <= chain.TINY or most_sent(ends) == 4 * d * min(2, N - 1)


@pytest.mark.parametrize("N", [2, 3, 5])
def test_a_failed_average_raises_the_same_on_all_ranks(N: int) -> None:
    spans = Spans(("a", "b", "c"), ((150,), (100,), (50,)))
    ends = average(drawn(N, 300), spans, altered(receiver=1, number=1))
    assert {type(end.error) for end in ends} == {FrameError}
    assert len({str(end.error) for end in ends}) == 1
    vectors = drawn(N, 300)
    vectors[0][220] = vectors[1][220] = 3e38
    assert [end.error.found for end in average(vectors, spans)] == [[(-1, "b")]] * N
