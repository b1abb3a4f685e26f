"""The interface of every topology: which workers exchange messages in a round, and the weights."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from thinwire.base.arguments import whole
from thinwire.base.value import Value
from thinwire.errors import ConfigError

Row = dict[int, float]
"""One worker's row of W: rank -> weight, its own included, in ascending order of rank."""

Matrix = NDArray[np.float64]

DRAWN_ROUNDS = 16
"""The number of rounds that `check` examines if the topology is random in each round."""

MOST_WORKERS = 1 << 24

TOLERANCE = 1e-9
"""How much a sum of float64 weights may differ from 1."""


@dataclass(frozen=True, repr=False)
class Topology(Value, ABC):
    """Defines each round's neighbours and their mixing weights: x_i <- sum_j W_ij x_j.

    W is doubly stochastic: rows and columns sum to 1, no entry is negative. So the mean over the
    workers does not change while their models approach it. If `directed` is False, W is symmetric.
    A row costs O(degree); only `mixing` builds an N x N matrix.

    The consensus error ||x - mean|| shrinks each round by the factor 1 - `spectral_gap`.
    """

    @property
    @abstractmethod
    def fixed(self) -> bool:
        """Whether W stays the same in all rounds."""

    @property
    @abstractmethod
    def directed(self) -> bool:
        """Whether edges may be one-way, so that W is asymmetric."""

    @abstractmethod
    def neighbours(self, rank: int, N: int, round: int = 0, seed: int = 0) -> tuple[int, ...]:
        """Returns the ranks from which this worker receives in that round, ascending.

        Raises:
            ConfigError: there is no such rank, or this graph cannot have N workers.
        """

    def listeners(self, rank: int, N: int, round: int = 0, seed: int = 0) -> tuple[int, ...]:
        """Returns the ranks that receive from this worker: its neighbours, unless `directed`."""
        return self.neighbours(rank, N, round, seed)

    @abstractmethod
    def row(self, rank: int, N: int, round: int = 0, seed: int = 0) -> Row:
        """Returns this worker's row of W, its own weight included, in ascending order of rank.

        Raises:
            ConfigError: there is no such rank, or this graph cannot have N workers.
        """

    @abstractmethod
    def degree(self, N: int) -> int:
        """Returns the largest number of neighbours that any worker has in one round."""

    @abstractmethod
    def period(self, N: int) -> int | None:
        """Returns after how many rounds the matrices repeat; None if each round is random."""

    def links(self, N: int) -> int:
        """Returns how many links carry messages in round 0: pairs, or directions if `directed`."""
        self.check_workers(N)
        received = sum(len(self.neighbours(rank, N)) for rank in range(N))
        return received if self.directed else received // 2

    def mixing(self, N: int, round: int = 0, seed: int = 0) -> Matrix:
        """Returns W of that round: (N, N) float64; W[i, j] is the weight that i gives to j."""
        self.check_workers(N)
        W = np.zeros((N, N))
        for rank in range(N):
            for j, weight in self.row(rank, N, round, seed).items():
                W[rank, j] = weight
        return W

    def spectral_gap(self, N: int) -> float:
        """Returns 1 - rho, where rho is the share of the consensus error that one round leaves.

        Fixed: rho = ||W - J||_2 with J = 11^T/N, which for a symmetric W is |lambda_2|, the
        second largest eigenvalue by size. Periodic: rho^p = ||W_p ... W_1 - J||_2 over a period
        of p. Random: rho^2 = lambda_2(E[W^T W]), the expected square. A lone worker has gap 1.

        This is the definition, O(N^3); regular graphs override it with a formula.
        """
        p = self.period(N)
        assert p is not None, "a random topology must define its spectral gap"
        P = np.eye(N)
        for round in range(p):
            P = self.mixing(N, round) @ P
        return gap_from_rho(float(np.linalg.norm(P - 1 / N, 2)) ** (1 / p))

    def rounds_to_halve(self, N: int) -> float:
        """Returns the fewest rounds that are certain to halve the consensus error: rho^r <= 1/2.

        The result is 0 for a single worker, and infinity if the gap is 0. For a random topology, it
        holds in the mean square.
        """
        if N == 1:
            return 0
        rho = 1 - self.spectral_gap(N)
        if rho <= 0.5:
            return 1
        return math.inf if rho >= 1 else math.ceil(math.log(0.5) / math.log(rho) - 1e-9)

    def check(self, N: int, symmetric: bool = True) -> None:
        """Raises an error unless N workers would agree on their mean over this topology; O(edges).

        Args:
            N: the number of workers.
            symmetric: whether the algorithm needs W_ij = W_ji, as CHOCO and QPRSGD do.

        Raises:
            ConfigError: this graph cannot have N workers, some row or column does not sum to 1
                or holds a negative weight, a pair is not symmetric, or, over a period, some
                worker's values never reach another.
        """
        self.check_workers(N)
        linked: list[set[int]] = [set() for _ in range(N)]
        for round in range(self.period(N) or DRAWN_ROUNDS):
            rows = [self.row(rank, N, round) for rank in range(N)]
            check_rows(self, rows, round, symmetric)
            for rank, row in enumerate(rows):
                for j, weight in row.items():
                    if weight and j != rank:
                        linked[rank].add(j)
                        linked[j].add(rank)
        check_connected(self, linked)

    def check_workers(self, N: int) -> None:
        """Raises a ConfigError unless this graph can have N workers."""
        whole(self, "N", N, 1, MOST_WORKERS)

    def check_rank(self, rank: int, N: int) -> None:
        """Raises a ConfigError unless N workers are possible and `rank` is one of them."""
        self.check_workers(N)
        if not 0 <= rank < N:
            raise ConfigError(
                f"{label(self)}: rank {rank} is not one of the {N} workers, 0 to {N - 1}"
            )


def gap_from_rho(rho: float) -> float:
    """Returns 1 - rho, limited to [0, 1], since rounding may leave rho just outside."""
    return min(1.0, max(0.0, 1 - rho))


def full_weight_row(rank: int, weights: Row) -> Row:
    """Returns a worker's whole row from its neighbours' weights; its own weight is the remainder.

    Args:
        rank: the worker.
        weights: its neighbours' weights, in ascending order of rank.

    Example:
        >>> full_weight_row(1, {0: 0.25, 2: 0.25})
        {0: 0.25, 1: 0.5, 2: 0.25}
    """
    self_weight = max(0.0, 1 - math.fsum(weights.values()))
    return dict(sorted([*weights.items(), (rank, self_weight)]))


def label(topology: object) -> str:
    """Returns a topology's name in messages: its constructor, shortened if it has a long list."""
    text = repr(topology)
    return text if len(text) <= 80 else f"{text[:72]}...)"


def check_rows(
    topology: object, rows: Sequence[dict[int, float]], round: int, symmetric: bool
) -> None:
    """Raises an error if rows are not doubly stochastic or, if required, not symmetric.

    Args:
        topology: the topology they belong to, for the message.
        rows: one for each worker, rank -> weight.
        round: the round they belong to, for the message.
        symmetric: whether W_ij must equal W_ji.

    Raises:
        ConfigError: names the row, the column or the pair.
    """
    N, where = len(rows), f"{label(topology)}, N={len(rows)}, round {round}"
    columns: list[list[float]] = [[] for _ in rows]
    for i, row in enumerate(rows):
        for j, weight in row.items():
            if not 0 <= j < N:
                raise ConfigError(
                    f"{where}: rank {i} receives from rank {j}; there are 0 to {N - 1}"
                )
            if not weight >= 0:
                raise ConfigError(
                    f"{where}: W[{i}, {j}] is {weight:.6g}; weights cannot be negative"
                )
            columns[j].append(weight)
        total = math.fsum(row.values())
        if not abs(total - 1) <= TOLERANCE:
            raise ConfigError(
                f"{where}: row {i} sums to {total:.6g}, not to 1, so rank {i} would shrink or "
                "grow what it mixes; a neighbour that is listed twice counts once"
            )
    for i, row in enumerate(rows):
        for j, weight in row.items():
            back = rows[j].get(i, 0.0)
            if symmetric and abs(weight - back) > TOLERANCE:
                raise ConfigError(
                    f"{where}: not symmetric: W[{i}, {j}] is {weight:.6g} but W[{j}, {i}] is "
                    f"{back:.6g}; choose an undirected topology, like RingGraph() or Exponential()"
                )
    for j, column in enumerate(columns):
        total = math.fsum(column)
        if not abs(total - 1) <= TOLERANCE:
            raise ConfigError(
                f"{where}: column {j} sums to {total:.6g}, not to 1, so the mean over workers "
                f"would drift {'from' if total < 1 else 'towards'} rank {j}; "
                "weights='metropolis' always keeps it"
            )


def check_connected(topology: object, linked: Sequence[set[int]]) -> None:
    """Raises an error if some worker's values can never reach another over these links.

    Args:
        topology: the topology they belong to, for the message.
        linked: the ranks linked with each rank, in either direction, in any round.

    Raises:
        ConfigError: names a worker that is out of reach.
    """
    N = len(linked)
    if N > 1 and not any(linked):
        raise ConfigError(
            f"{label(topology)}: N={N} workers have only self-loops, so none receives from "
            "another; give edges between ranks"
        )
    reached, frontier = {0}, [0]
    while frontier:
        found = linked[frontier.pop()] - reached
        reached |= found
        frontier.extend(found)
    if len(reached) < N:
        unreachable = min(set(range(N)) - reached)
        raise ConfigError(
            f"{label(topology)}: not connected: {len(reached)} of {N} workers can be reached from "
            f"rank 0, but rank {unreachable} cannot; add an edge between the two parts"
        )
