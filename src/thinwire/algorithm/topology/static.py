"""Graphs that never change: RingGraph, Torus, Hypercube, Complete, Star, Exponential, Graph."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from typing import Any, Literal, Protocol

import numpy as np

from thinwire.algorithm.topology.base import (
    MOST_WORKERS,
    Matrix,
    Row,
    Topology,
    check_connected,
    full_weight_row,
    gap_from_rho,
)
from thinwire.base.arguments import one_of, whole
from thinwire.errors import ConfigError

Weights = Literal["metropolis", "lazy", "fastest"]
WEIGHTS: tuple[Weights, ...] = ("metropolis", "lazy", "fastest")


@dataclass(frozen=True, repr=False)
class Static(Topology, ABC):
    """An undirected graph that never changes; W is symmetric and nonnegative.

    Args:
        weights: "metropolis": W_ij = 1/(1 + max(d_i, d_j)), which needs only the neighbours'
            degrees; "lazy": (I + W)/2 of that, which has no eigenvalue below 0; "fastest": the
            smallest |lambda_2| among nonnegative weights, with the limits that each graph states.
    """

    weights: Weights = field(default="metropolis", kw_only=True)

    def __post_init__(self) -> None:
        one_of(self, "weights", self.weights, WEIGHTS)

    @property
    def fixed(self) -> bool:
        return True

    @property
    def directed(self) -> bool:
        return False

    def period(self, N: int) -> int:
        return 1


@dataclass(frozen=True, repr=False)
class Uniform(Static, ABC):
    """A graph so regular that all edges have one weight: W = I - a L, with the Laplacian L.

    Each edge touches a worker of the largest degree D, so metropolis is a = 1/(1 + D) and lazy
    half of it. Fastest is a = min(2/(L_2 + L_N), 1/D), where L_2 is the second smallest eigenvalue
    of L and L_N the largest: the best constant; 1/D keeps W nonnegative.

    Source: Xiao, Boyd, "Fast linear iterations for distributed averaging" (2004), section 4.1.
    Differs: in the paper, a worker's weight for itself may be negative; here it is at least 0.
    """

    @abstractmethod
    def laplacian(self, N: int) -> Matrix:
        """Returns the N eigenvalues of L, with multiplicity, the 0 of the mean first."""

    def row(self, rank: int, N: int, round: int = 0, seed: int = 0) -> Row:
        neighbours = self.neighbours(rank, N)
        return full_weight_row(
            rank, dict.fromkeys(neighbours, edge_weight(self, N) if neighbours else 0.0)
        )

    def links(self, N: int) -> int:
        self.check_workers(N)
        return int(np.rint(self.laplacian(N).sum() / 2))  # the trace of L counts each edge twice

    def spectral_gap(self, N: int) -> float:
        self.check_workers(N)
        if N == 1:
            return 1.0
        eigenvalues = self.laplacian(N)[1:]
        return gap_from_rho(float(np.abs(1 - edge_weight(self, N) * eigenvalues).max()))


@lru_cache(maxsize=256)
def edge_weight(graph: Uniform, N: int) -> float:
    """Returns a, the weight of every edge."""
    D = graph.degree(N)
    if graph.weights == "fastest":
        eigenvalues = graph.laplacian(N)[1:]
        return min(2 / float(eigenvalues.min() + eigenvalues.max()), 1 / D)
    return 1 / (1 + D) if graph.weights == "metropolis" else 0.5 / (1 + D)


def cycle(length: int) -> Matrix:
    """Returns the Laplacian eigenvalues of a cycle graph; two workers have a single edge.

    Example:
        >>> cycle(1).tolist(), cycle(2).tolist(), cycle(4).round(12).tolist()
        ([0.0], [0.0, 2.0], [0.0, 2.0, 4.0, 2.0])
    """
    if length <= 2:
        return 2 * np.arange(length, dtype=np.float64)
    waves: Matrix = 2 - 2 * np.cos(2 * np.pi * np.arange(length, dtype=np.float64) / length)
    return waves


@dataclass(frozen=True, repr=False)
class RingGraph(Uniform):
    """Each worker receives from the one before and the one after it: degree 2.

    Spectral gap with "metropolis" weights, for N > 2: 1 - (1 + 2 cos(2 pi/N))/3, about 13/N^2. A
    ring needs the fewest bytes per round, and the most rounds. "fastest" is the optimum over all
    weights, and for large N gives about 3/2 of that gap.

    Example:
        >>> RingGraph().neighbours(0, N=8), RingGraph().neighbours(0, N=2)
        ((1, 7), (1,))
        >>> RingGraph().row(1, N=4)
        {0: 0.3333333333333333, 1: 0.33333333333333337, 2: 0.3333333333333333}
    """

    def neighbours(self, rank: int, N: int, round: int = 0, seed: int = 0) -> tuple[int, ...]:
        self.check_rank(rank, N)
        return _distinct_neighbours(rank, ((rank - 1) % N, (rank + 1) % N))

    def degree(self, N: int) -> int:
        self.check_workers(N)
        return min(2, N - 1)

    def laplacian(self, N: int) -> Matrix:
        return cycle(N)


@dataclass(frozen=True, repr=False)
class Torus(Uniform):
    """A grid that wraps around: each worker receives from four, rank = row cols + col.

    On a side of 2, both directions lead to the same worker, which counts once. On a side of 1, they
    lead back to the worker itself, so a 1 x N torus is the ring. Spectral gap with "metropolis"
    weights, for sides > 2: (2 - 2 cos(2 pi/longest side))/5. "fastest" is the best constant weight,
    and the optimum for a square torus.

    Args:
        rows: workers in a column; None for the largest divisor of N up to its square root.
        cols: workers in a row; None for N / rows.

    Raises:
        ConfigError: a side is below 1, or rows x cols is not N.

    Example:
        >>> Torus().sides(12), Torus().neighbours(0, N=12), Torus().neighbours(0, N=4)
        ((3, 4), (1, 3, 4, 8), (1, 2))
    """

    rows: int | None = None
    cols: int | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        for name, side in (("rows", self.rows), ("cols", self.cols)):
            if side is not None:
                whole(self, name, side, 1, MOST_WORKERS)

    def sides(self, N: int) -> tuple[int, int]:
        """Returns (rows, cols) for N workers."""
        rows, cols = self.rows, self.cols
        if rows is None:
            rows = _divisor_near_root(N) if cols is None else N // cols
        return rows, N // rows if cols is None else cols

    def check_workers(self, N: int) -> None:
        super().check_workers(N)
        rows, cols = self.sides(N)
        if rows * cols != N:
            raise ConfigError(
                f"{self!r}: {rows} rows x {cols} cols make {rows * cols} workers, not N={N}; "
                f"Torus() takes {_divisor_near_root(N)} x {N // _divisor_near_root(N)}"
            )

    def neighbours(self, rank: int, N: int, round: int = 0, seed: int = 0) -> tuple[int, ...]:
        self.check_rank(rank, N)
        rows, cols = self.sides(N)
        i, j = divmod(rank, cols)
        up, down = (i - 1) % rows * cols + j, (i + 1) % rows * cols + j
        left, right = i * cols + (j - 1) % cols, i * cols + (j + 1) % cols
        return _distinct_neighbours(rank, (up, down, left, right))

    def degree(self, N: int) -> int:
        self.check_workers(N)
        return sum(min(2, side - 1) for side in self.sides(N))

    def laplacian(self, N: int) -> Matrix:
        rows, cols = self.sides(N)
        return np.add.outer(cycle(rows), cycle(cols)).ravel()


@dataclass(frozen=True, repr=False)
class Hypercube(Uniform):
    """Each worker receives from the ranks that differ from its rank in one bit: degree log2 N.

    Spectral gap with "metropolis" weights: 2/(1 + log2 N). "fastest" gives the same gap, which is
    the optimum over all weights.

    Raises:
        ConfigError: N is not a power of two.

    Example:
        >>> Hypercube().neighbours(5, N=8)
        (1, 4, 7)
    """

    def check_workers(self, N: int) -> None:
        super().check_workers(N)
        if N & (N - 1):
            below = 1 << (N.bit_length() - 1)
            raise ConfigError(
                f"{self!r}: N is {N}, but a hypercube needs a power of two; the nearest are "
                f"{below} and {2 * below}, or Exponential() takes any N"
            )

    def neighbours(self, rank: int, N: int, round: int = 0, seed: int = 0) -> tuple[int, ...]:
        self.check_rank(rank, N)
        return _distinct_neighbours(
            rank, tuple(rank ^ (1 << bit) for bit in range(N.bit_length() - 1))
        )

    def degree(self, N: int) -> int:
        self.check_workers(N)
        return N.bit_length() - 1

    def laplacian(self, N: int) -> Matrix:
        n = N.bit_length() - 1
        counts = [math.comb(n, k) for k in range(n + 1)]
        return np.repeat(2.0 * np.arange(n + 1), counts)


@dataclass(frozen=True, repr=False)
class Complete(Uniform):
    """Every worker receives from all others: degree N - 1, W = 11^T/N, gap 1: the mean at once.

    Example:
        >>> Complete().row(0, N=4)
        {0: 0.25, 1: 0.25, 2: 0.25, 3: 0.25}
    """

    def neighbours(self, rank: int, N: int, round: int = 0, seed: int = 0) -> tuple[int, ...]:
        self.check_rank(rank, N)
        return (*range(rank), *range(rank + 1, N))

    def degree(self, N: int) -> int:
        self.check_workers(N)
        return N - 1

    def laplacian(self, N: int) -> Matrix:
        return np.where(np.arange(N) == 0, 0.0, float(N))


@dataclass(frozen=True, repr=False)
class Star(Uniform):
    """All workers exchange with rank 0 only: degree N - 1 at the center, 1 elsewhere.

    Spectral gap: 1/N, or 1/(N - 1) with "fastest" weights. This is not a server: with symmetric
    weights, the center can move each worker only a little. For a server, use the exchange `Server`.

    Example:
        >>> Star().neighbours(0, N=4), Star().neighbours(3, N=4)
        ((1, 2, 3), (0,))
    """

    def neighbours(self, rank: int, N: int, round: int = 0, seed: int = 0) -> tuple[int, ...]:
        self.check_rank(rank, N)
        return tuple(range(1, N)) if rank == 0 else (0,)

    def degree(self, N: int) -> int:
        self.check_workers(N)
        return N - 1

    def laplacian(self, N: int) -> Matrix:
        L = np.ones(N)
        L[0] = 0
        if N > 1:
            L[-1] = N
        return L


@dataclass(frozen=True, repr=False)
class Exponential(Uniform):
    """Each worker receives from ranks at distance 1, 2, 4, ... on both sides: degree < 2 log2 N.

    The neighbours are at +-2^j mod N for all 2^j < N. Spectral gap with "metropolis" weights: at
    least 2/(1 + ceil(log2 N)), as for a hypercube, but at any N. "fastest" is the best constant
    weight, not the optimum over all weights.

    Example:
        >>> Exponential().neighbours(0, N=8), Exponential().degree(16)
        ((1, 2, 4, 6, 7), 7)

    Source: Ying et al., "Exponential Graph is Provably Efficient for Decentralized Deep
        Training" (arXiv 2110.13363), the static exponential graph.
    Differs: the paper's graph receives from +2^j only, is directed, and has weights
        1/(1 + ceil(log2 N)). This one is symmetric, as CHOCO and QPRSGD require, at nearly twice
        the degree.
    """

    def neighbours(self, rank: int, N: int, round: int = 0, seed: int = 0) -> tuple[int, ...]:
        self.check_rank(rank, N)
        return _distinct_neighbours(rank, tuple((rank + step) % N for step in _steps(N)))

    def degree(self, N: int) -> int:
        self.check_workers(N)
        return len(_steps(N))

    def laplacian(self, N: int) -> Matrix:
        L, k = np.zeros(N), np.arange(N)
        for step in _steps(N):
            L += 1 - np.cos(2 * np.pi * (k * step % N) / N)
        return L


def _distinct_neighbours(rank: int, candidates: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(sorted(set(candidates) - {rank}))


@lru_cache(maxsize=64)
def _steps(N: int) -> tuple[int, ...]:
    powers = [1 << j for j in range((N - 1).bit_length())]
    return tuple(sorted({step for p in powers for step in (p, N - p)}))


@lru_cache(maxsize=64)
def _divisor_near_root(N: int) -> int:
    return next(rows for rows in range(math.isqrt(N), 0, -1) if N % rows == 0)


# Graph: any undirected graph, given by its edges, and the weights that mix it fastest.

Edge = tuple[int, int]

MOST_FASTEST = 64
"""The maximum number of workers for which "fastest" weights are computed."""

MOST_EDGES = 1024
"""The maximum number of edges for "fastest" weights. A Newton step is O(edges^3), so this many
edges take about ten seconds in all."""

DISTANCE = 1e-4
"""How much |lambda_2| may differ from the optimum."""

GRID = 1 << 20


class GraphLike(Protocol):
    """The interface that `Graph.of` requires; networkx graphs implement it."""

    @property
    def nodes(self) -> Iterable[Any]:
        """The nodes."""

    @property
    def edges(self) -> Iterable[Any]:
        """The edges: pairs of nodes, or triples with a key."""

    def is_directed(self) -> bool:
        """Returns whether an edge has a direction."""


@dataclass(frozen=True, repr=False)
class Graph(Static):
    """Any undirected graph over the ranks 0 to N - 1, given by its edges.

    Edges are kept sorted, each once, so graphs with the same edges are equal. A self-loop changes
    nothing, since every worker has a weight for itself anyway. `spectral_gap` costs O(N^3). With
    weights "fastest" |lambda_2| is within 1e-4 of the optimum over all weights; that works for at
    most 64 workers and 1024 edges.

    Args:
        edges: pairs of ranks; N is one more than the largest.

    Raises:
        ConfigError: an edge is not a pair of ranks; or weights are "fastest", and there are too
            many workers or edges, or the graph is not connected.

    Example:
        >>> line = Graph(((0, 1), (1, 2)))
        >>> line.neighbours(1, N=3), line.row(0, N=3)
        ((0, 2), {0: 0.6666666666666667, 1: 0.3333333333333333})
        >>> line.check(3)
    """

    edges: tuple[Edge, ...] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        edges = tuple(sorted({self._edge(pair) for pair in self.edges}))
        object.__setattr__(self, "edges", edges)
        if self.weights == "fastest":
            if self.N > MOST_FASTEST or len(edges) > MOST_EDGES:
                raise ConfigError(
                    f"Graph: weights='fastest' can be computed for up to {MOST_FASTEST} workers "
                    f"and {MOST_EDGES} edges, but this graph has {self.N} and {len(edges)}; choose "
                    "weights='metropolis'"
                )
            check_connected(self, [set(neighbours) for neighbours in self._near])

    @classmethod
    def of(cls, graph: GraphLike, weights: Weights = "metropolis") -> Graph:
        """Returns the topology of a networkx graph; its edge weights are ignored.

        Args:
            graph: undirected, its nodes the ranks 0 to N - 1.
            weights: as for `Graph`.

        Raises:
            ConfigError: the graph is directed, or its nodes are not 0 to N - 1.

        Example:
            >>> import networkx
            >>> Graph.of(networkx.path_graph(3))
            Graph(edges=((0, 1), (1, 2)))
        """
        if graph.is_directed():
            raise ConfigError("Graph.of: this graph is directed; give graph.to_undirected()")
        nodes = list(graph.nodes)
        if set(nodes) != set(range(len(nodes))) or not nodes:
            raise ConfigError(
                f"Graph.of: the nodes must be the ranks 0 to N - 1; this graph's begin with "
                f"{nodes[:3]!r}; give networkx.convert_node_labels_to_integers(graph)"
            )
        topology = cls(tuple((edge[0], edge[1]) for edge in graph.edges), weights=weights)
        if len(nodes) > topology.N:
            raise ConfigError(f"Graph.of: not connected: node {len(nodes) - 1} has no edge")
        return topology

    @property
    def N(self) -> int:
        """The number of workers in this graph."""
        return 1 + max((j for _, j in self.edges), default=0)

    def check_workers(self, N: int) -> None:
        super().check_workers(N)
        if len(self._near) != N:
            raise ConfigError(
                f"Graph: its edges join ranks 0 to {self.N - 1}, {self.N} workers, but N is {N}"
            )

    def neighbours(self, rank: int, N: int, round: int = 0, seed: int = 0) -> tuple[int, ...]:
        self.check_rank(rank, N)
        return self._near[rank]

    def row(self, rank: int, N: int, round: int = 0, seed: int = 0) -> Row:
        neighbours = self.neighbours(rank, N)
        if self.weights == "fastest":
            return full_weight_row(
                rank, {j: self._fastest[min(rank, j), max(rank, j)] for j in neighbours}
            )
        half = 0.5 if self.weights == "lazy" else 1.0
        return full_weight_row(
            rank, {j: half / (1 + max(len(neighbours), len(self._near[j]))) for j in neighbours}
        )

    def degree(self, N: int) -> int:
        self.check_workers(N)
        return max(len(neighbours) for neighbours in self._near)

    def spectral_gap(self, N: int) -> float:
        values = np.linalg.eigvalsh(self.mixing(N))  # ascending; the last is the 1 of the mean
        return gap_from_rho(max(abs(values[0]), abs(values[-2]))) if N > 1 else 1.0

    @cached_property
    def _near(self) -> list[tuple[int, ...]]:
        adjacent: list[set[int]] = [set() for _ in range(self.N)]
        for i, j in self.edges:
            if i != j:
                adjacent[i].add(j)
                adjacent[j].add(i)
        return [tuple(sorted(ranks)) for ranks in adjacent]

    @cached_property
    def _fastest(self) -> dict[Edge, float]:
        edges = [edge for edge in self.edges if edge[0] != edge[1]]
        return dict(zip(edges, fastest(self.N, edges), strict=True))

    @staticmethod
    def _edge(pair: Any) -> Edge:
        # JSON gives lists instead of tuples, and numpy has its own integer types.
        if isinstance(pair, (tuple, list)) and len(pair) == 2:
            ranks = [int(r) for r in pair if isinstance(r, (int, np.integer)) and r >= 0]
            if len(ranks) == 2 and max(ranks) < MOST_WORKERS and bool not in map(type, pair):
                return min(ranks), max(ranks)
        raise ConfigError(f"Graph: {pair!r} is not an edge; write a pair of ranks such as (0, 1)")


def fastest(N: int, edges: Sequence[tuple[int, int]]) -> list[float]:
    """Returns the edge weights w for which |lambda_2| of W = I - sum_l w_l a_l a_l^T is smallest.

    Minimize s with -sI <= W - J <= sI, w >= 0 and no worker's weights above 1, by Newton steps
    along the central path of the logarithmic barrier

        phi = t s - log det(sI - M) - log det(sI + M) - sum log w - sum log r,   M = W - J,

    where r is the weight that each worker's edges leave to itself. At t the point on the path is at
    most (2N + edges + N)/t from the optimum. That point is unique, so ranks find the same one with
    any linear algebra library: over shuffled ranks and edges it moved by less than 1e-11. Weights
    are rounded down to a grid of 2^-20, which removes that difference and makes rows sum to 1
    exactly.

    Args:
        N: the number of workers, at most 64.
        edges: pairs of distinct ranks that connect all workers.

    Source: Boyd, Diaconis, Xiao, "Fastest mixing Markov chain on a graph" (2004).
    Differs: they follow a subgradient, which stalls near 1e-2 and, where eigenvalues coincide,
        depends on the eigenvectors that the library happens to return.
    """
    A = np.zeros((len(edges), N))  # a_l = e_i - e_j
    for number, (i, j) in enumerate(edges):
        A[number, i], A[number, j] = 1.0, -1.0
    touches = np.abs(A)
    degree = touches.sum(0)
    s, w = 1.0, 1 / (1 + np.maximum(*(degree[list(ends)] for ends in zip(*edges, strict=True))))
    t, t_end = 1.0, (3 * N + len(edges)) / DISTANCE
    while True:
        s, w = _center(s, w, t, A, touches)
        if t >= t_end:
            return [float(v) for v in np.floor(w * GRID) / GRID]
        t = min(8 * t, t_end)


def _center(s: float, w: Matrix, t: float, A: Matrix, touches: Matrix) -> tuple[float, Matrix]:
    """Returns the (s, w) that minimizes the barrier function of `fastest`, by Newton's method.

    Args:
        s: the initial bound on |lambda_2|.
        w: (edges,), the initial edge weights. With `s`, they must be inside the barrier's domain.
        t: the position on the central path.
        A: (edges, N), the signed incidence matrix.
        touches: (edges, N), the absolute values of `A`.
    """
    E, N = A.shape
    for _ in range(100):
        M = _spread(w, A)
        P, Q = (np.linalg.inv(s * np.eye(N) + sign * M) for sign in (-1, 1))
        r = 1 - w @ touches
        AP, AQ = A @ P, A @ Q
        gradient = np.empty(1 + E)
        gradient[0] = t - np.trace(P) - np.trace(Q)
        gradient[1:] = ((AQ - AP) * A).sum(1) - 1 / w + touches @ (1 / r)
        H = np.empty((1 + E, 1 + E))
        H[0, 0] = (P * P).sum() + (Q * Q).sum()
        H[0, 1:] = H[1:, 0] = (AP * AP).sum(1) - (AQ * AQ).sum(1)
        H[1:, 1:] = (AP @ A.T) ** 2 + (AQ @ A.T) ** 2 + (touches / r**2) @ touches.T
        H[1:, 1:] += np.diag(1 / w**2)
        step = -np.linalg.solve(H, gradient)
        decrement = float(-gradient @ step)
        if decrement < 1e-12:
            break
        # Damped Newton: it never leaves the domain, and takes full steps at a small decrement.
        size = 1.0 if decrement < 0.0625 else 1 / (1 + decrement**0.5)
        s, w = s + size * float(step[0]), w + size * step[1:]
    return s, w


def _spread(w: Matrix, A: Matrix) -> Matrix:
    N = A.shape[1]
    return np.asarray(np.eye(N) - (A.T * w) @ A - 1 / N)
