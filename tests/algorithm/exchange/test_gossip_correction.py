"""Gossip with its correction is EXTRA: different data no longer hold the workers apart."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import thinwire as tw
from tests.algorithm.exchange.law_cases import same_bits
from tests.algorithm.exchange.peer_talks import Seen, contexts, near, run, to_their_ends, total
from tests.algorithm.exchange.test_gossip import (
    CURVES,
    GOALS,
    START,
    UNBIASED,
    D,
    N,
    alike,
    delta32,
    delta64,
    path,
)
from thinwire import Identity
from thinwire.algorithm.serialization.frame import Kind

GRAPHS = (tw.RingGraph(), tw.Torus(rows=2, cols=4), tw.Star(), tw.Exponential())
ROUNDS = 12
BEST = (CURVES * GOALS).sum(0) / CURVES.sum(0)


def corrected(mixing: str = "after", c: float = 0.5, graph: tw.Topology | None = None, **more):
    exchange = tw.Gossip(graph or tw.RingGraph(), mixing, c)
    C = more.pop("C", UNBIASED)
    return run(exchange, C, torch.from_numpy(START).float(), N, more.pop("rounds", ROUNDS),
               more.pop("learn", delta32), **more)  # fmt: skip


def gradients(x: np.ndarray) -> np.ndarray:
    return np.array([delta64(i, x[i]) for i in range(N)])


def extra(W: np.ndarray) -> list[np.ndarray]:
    """The paper's recursion (2.13), with its second matrix (I + W)/2."""
    x = [np.tile(START, (N, 1))]
    x.append(W @ x[0] - gradients(x[0]))
    while len(x) <= ROUNDS:
        old, now = x[-2:]
        x.append(now + W @ now - (old + W @ old) / 2 - gradients(now) + gradients(old))
    return x[1:]


def compact(W: np.ndarray) -> list[np.ndarray]:
    x, p, s, path = np.tile(START, (N, 1)), np.zeros((N, D)), np.zeros((N, D)), []
    for _ in range(ROUNDS):
        said = gradients(x) + p + s
        p, s, x = p - said + W @ said, s + p / 2, x - said
        path.append(x)
    return path


@pytest.mark.slow
@pytest.mark.parametrize("graph", GRAPHS, ids=repr)
def test_mixing_before_with_a_half_is_extra(graph: tw.Topology) -> None:
    W = graph.mixing(N)
    alike(compact(W), extra(W), 1e-12)
    alike(path(corrected("before", graph=graph, C=Identity())), extra(W), 1e-5)
    with pytest.raises(AssertionError):
        alike(path(corrected("before", 0.45, graph, C=Identity())), extra(W), 1e-5)


@pytest.mark.parametrize("mixing", ["after", "before"])
def test_p_and_s_of_all_workers_sum_to_zero_and_s_is_the_sum_of_p(mixing: str) -> None:
    sums = [torch.zeros(D, dtype=torch.float64) for _ in range(N)]
    for seen in corrected(mixing, c=0.3):
        for name in ("p", "s"):
            mine = [exchange_state[name] for exchange_state in seen.after]
            near(total(mine), torch.zeros(D), 1e-5 * N * max(float(v.abs().max()) for v in mine))
        for rank in range(N):
            sums[rank] += 0.3 * seen.mems[rank]["p"].double()
            near(seen.after[rank]["s"], sums[rank], 1e-5)
        said = total([seen.said(rank) for rank in range(N)])
        near(total(seen.moved) / N, (total(seen.anchors) - said) / N, 3e-6)


def far(seen: list[Seen]) -> float:
    """Returns how far the workers end from the common minimum, relative, root mean square."""
    X = np.array([x.double().numpy() for x in seen[-1].moved])
    return float(np.linalg.norm(X - BEST) / np.linalg.norm(np.tile(BEST, (N, 1))))


@pytest.mark.exhaustive
@pytest.mark.parametrize("mixing", ["after", "before"])
def test_workers_with_different_data_all_reach_the_common_minimum_at_a_constant_step(
    mixing: str,
) -> None:
    plain = run(
        tw.Gossip(mixing=mixing), UNBIASED, torch.from_numpy(START).float(), N, 200, delta32
    )
    assert far(plain) > 0.1
    assert far(corrected(mixing, rounds=200)) < 1e-3


def test_the_correction_costs_no_byte() -> None:
    for mine, theirs in zip(corrected(), corrected(c=0.0), strict=True):
        assert [e.sent for e in mine.ends] == [e.sent for e in theirs.ends]
    assert "s" not in theirs.after[0]
    assert sum(v.numel() == D for v in mine.after[0].values()) == 2


def test_without_correction_the_bits_are_those_of_gossip() -> None:
    for mine, theirs in zip(corrected(c=0.0), run(
        tw.Gossip(), UNBIASED, torch.from_numpy(START).float(), N, ROUNDS, delta32
    ), strict=True):  # fmt: skip
        for a, b in zip(mine.moved, theirs.moved, strict=True):
            same_bits(a, b)


@pytest.mark.in_ci("after")
@pytest.mark.parametrize("mixing", ["after", "before"])
def test_s_is_right_again_after_a_message_was_lost(mixing: str) -> None:
    W, hat, s = tw.RingGraph().mixing(N), np.tile(START, (N, 1)), np.zeros((N, D))
    off = []
    for seen in corrected(mixing, lost=[(2, 5, 0)]):
        s = s + 0.5 * (hat - W @ hat)
        hat = hat - np.array([seen.said(r).double().numpy() for r in range(N)])
        mine = np.array([exchange_state["s"].double().numpy() for exchange_state in seen.after])
        off.append(float(np.abs(mine - s).max()))
    # What was lost in round 2 is made good in round 4; until then s lacks c times it, once.
    assert max(off[:3] + off[4:]) < 1e-4, off
    assert off[3] > 1e-3, off


def test_a_second_loss_before_the_repair_is_refused_and_everybody_hears_why() -> None:
    exchange = tw.Gossip(correction=0.5)

    def goes_on(rank: int):
        exchange_state = exchange.init(contexts(UNBIASED, D, N)[rank])
        for round in range(9):
            at = contexts(UNBIASED, D, N, round)[rank]
            _, exchange_state = yield from exchange.round(
                torch.zeros(D), torch.ones(D) * rank, exchange_state, at
            )

    def tamper(receiver: int, number: int, frame: bytes) -> bytes:
        return b"" if receiver == 5 and number in (4, 7) else frame

    ends = to_their_ends([goes_on(rank) for rank in range(N)], tamper)
    for rank, end in enumerate(ends):
        assert isinstance(end.error, tw.FrameError), (rank, end.error)
        assert "rank 5, round 3: a second message was lost" in str(end.error), rank


@pytest.mark.parametrize("c", [-0.1, 1.0, "half", True])
def test_a_correction_outside_its_range_is_refused(c: object) -> None:
    with pytest.raises(tw.ConfigError, match="correction"):
        tw.Gossip(correction=c)


def test_a_lost_message_is_a_plea_the_next_round() -> None:
    seen = corrected(lost=[(2, 5, 0)])
    kinds = [{f[3] for _, f in one.ends[5].posted} for one in seen]
    assert [Kind.REPAIR_REQUEST in k for k in kinds] == [t == 3 for t in range(ROUNDS)]
