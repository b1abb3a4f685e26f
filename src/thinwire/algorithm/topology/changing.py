"""OnePeerExponential and RandomMatching: one neighbour in each round, another in the next."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from thinwire.algorithm.topology.base import Matrix, Row, Topology, gap_from_rho
from thinwire.base.rng import Key

MATCHING = 1 << 40
"""The key part for random matchings, which is far from the parts that rounds use."""


@dataclass(frozen=True, repr=False)
class OnePeerExponential(Topology):
    """Each worker receives from one other, at distance 1, 2, 4, ... in turn: directed, degree 1.

    W_ij = 1/2 for j = i and for j = i + 2^(round mod ceil(log2 N)) mod N. If N is a power of two,
    a period of log2 N rounds gives the exact mean: gap 1 over it. W is not symmetric, and the edges
    change. CHOCO and QPRSGD refuse it, since the state they keep relies on both.

    Example:
        >>> [OnePeerExponential().neighbours(6, N=8, round=t) for t in range(4)]
        [(7,), (0,), (2,), (7,)]
        >>> OnePeerExponential().listeners(6, N=8, round=1)
        (4,)

    Source: Ying et al. (arXiv 2110.13363), the one-peer exponential graph.
    """

    @property
    def fixed(self) -> bool:
        return False

    @property
    def directed(self) -> bool:
        return True

    def period(self, N: int) -> int:
        return max(1, (N - 1).bit_length())

    def step(self, N: int, round: int) -> int:
        """Returns the distance of the neighbours in that round."""
        return int(1 << (round % self.period(N)))

    def neighbours(self, rank: int, N: int, round: int = 0, seed: int = 0) -> tuple[int, ...]:
        self.check_rank(rank, N)
        return ((rank + self.step(N, round)) % N,) if N > 1 else ()

    def listeners(self, rank: int, N: int, round: int = 0, seed: int = 0) -> tuple[int, ...]:
        self.check_rank(rank, N)
        return ((rank - self.step(N, round)) % N,) if N > 1 else ()

    def row(self, rank: int, N: int, round: int = 0, seed: int = 0) -> Row:
        return _equal_weights(rank, self.neighbours(rank, N, round))

    def degree(self, N: int) -> int:
        self.check_workers(N)
        return min(1, N - 1)

    def links(self, N: int) -> int:
        self.check_workers(N)
        return N if N > 1 else 0

    def spectral_gap(self, N: int) -> float:
        self.check_workers(N)
        p = self.period(N)
        return gap_from_rho(float(self._error_factors(N, p).max(initial=0.0)) ** (1 / p))

    def rounds_to_halve(self, N: int) -> float:
        self.check_workers(N)
        # One period leaves a factor below 1, so a few of them certainly halve the error.
        rounds, half = range(64 * self.period(N)), 0.5 + 1e-12
        return next(
            (r for r in rounds if self._error_factors(N, r).max(initial=0.0) <= half), math.inf
        )

    def _error_factors(self, N: int, rounds: int) -> Matrix:
        # Circulants share their eigenvectors: |lambda_k| of the product is the product of
        # |1 + w^(k step)|/2 = |cos(pi k step/N)|, an exact 0 at half a turn.
        factors, k = np.ones(N - 1), np.arange(1, N)
        for round in range(rounds):
            turns = k * self.step(N, round) % N
            factors *= np.where(2 * turns == N, 0.0, np.abs(np.cos(np.pi * turns / N)))
        return factors


@dataclass(frozen=True, repr=False)
class RandomMatching(Topology):
    """Pairs the workers at random in each round, and each pair takes its mean: degree 1.

    All matchings are equally likely; if N is odd, one worker stays alone. W is symmetric and a
    projection, so E[W^T W] = E[W] and rho^2 = (N-2)/(2(N-1)), 1/2 if N is odd: each round leaves
    0.71 of the error at most, at any N. The matching depends on (seed, round) alone, so every rank
    draws the same. The edges change: CHOCO and QPRSGD would need a replica for each edge.

    Example:
        >>> [RandomMatching().neighbours(0, N=8, round=t, seed=1) for t in range(3)]
        [(1,), (1,), (4,)]

    Source: Boyd, Ghosh, Prabhakar, Shah, "Randomized gossip algorithms" (2006).
    Differs: the paper lets one pair communicate at a time; here a whole matching does.
    """

    @property
    def fixed(self) -> bool:
        return False

    @property
    def directed(self) -> bool:
        return False

    def period(self, N: int) -> None:
        return None

    def neighbours(self, rank: int, N: int, round: int = 0, seed: int = 0) -> tuple[int, ...]:
        self.check_rank(rank, N)
        partner = int(matching(N, round, seed)[rank])
        return () if partner == rank else (partner,)

    def row(self, rank: int, N: int, round: int = 0, seed: int = 0) -> Row:
        return _equal_weights(rank, self.neighbours(rank, N, round, seed))

    def degree(self, N: int) -> int:
        self.check_workers(N)
        return min(1, N - 1)

    def links(self, N: int) -> int:
        self.check_workers(N)
        return N // 2

    def spectral_gap(self, N: int) -> float:
        self.check_workers(N)
        if N == 1:
            return 1.0
        return 1 - math.sqrt(0.5 if N % 2 else (N - 2) / (2 * (N - 1)))


@lru_cache(maxsize=64)
def matching(N: int, round: int, seed: int) -> NDArray[np.int64]:
    """Returns each worker's partner: (N,) int64, itself if it stays alone.

    It uses only integers, so that all machines compute the same matching.

    Example:
        >>> sorted(matching(5, 0, 0)[matching(5, 0, 0)].tolist())
        [0, 1, 2, 3, 4]
    """
    low, high = Key(seed, round, part=MATCHING).words
    # splitmix64 seeded by the key: worker i's word is that of counter i + 1.
    x = np.uint64(low | high << 32) + np.arange(1, N + 1, dtype=np.uint64) * np.uint64(_GOLDEN)
    x = (x ^ (x >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    x = (x ^ (x >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    order = np.argsort(x ^ (x >> np.uint64(31)), kind="stable")
    partner = np.arange(N)
    left, right = order[: N - N % 2 : 2], order[1::2]
    partner[left], partner[right] = right, left
    partner.flags.writeable = False
    return partner


_GOLDEN = 0x9E3779B97F4A7C15


def _equal_weights(rank: int, neighbours: tuple[int, ...]) -> Row:
    return {j: 1 / (1 + len(neighbours)) for j in sorted((rank, *neighbours))}
