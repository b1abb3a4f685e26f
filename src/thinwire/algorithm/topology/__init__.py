"""Graphs for gossip: which workers are neighbours, and with what weights."""

from thinwire.algorithm.topology.base import Row, Topology
from thinwire.algorithm.topology.changing import OnePeerExponential, RandomMatching
from thinwire.algorithm.topology.static import (
    WEIGHTS,
    Complete,
    Exponential,
    Graph,
    Hypercube,
    RingGraph,
    Star,
    Static,
    Torus,
    Uniform,
    Weights,
)

TOPOLOGIES: dict[str, type[Topology]] = {
    "ring": RingGraph,
    "torus": Torus,
    "hypercube": Hypercube,
    "complete": Complete,
    "star": Star,
    "exponential": Exponential,
    "one-peer-exponential": OnePeerExponential,
    "random-matching": RandomMatching,
}
"""The topologies that need no settings for any N they allow, by name."""

__all__ = [
    "TOPOLOGIES",
    "WEIGHTS",
    "Complete",
    "Exponential",
    "Graph",
    "Hypercube",
    "OnePeerExponential",
    "RandomMatching",
    "RingGraph",
    "Row",
    "Star",
    "Static",
    "Topology",
    "Torus",
    "Uniform",
    "Weights",
]
