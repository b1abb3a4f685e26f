"""Exchanges, which define what each worker sends in a round and to whom. Read `base.py` first."""

from thinwire.algorithm.exchange.allreduce import AllReduce
from thinwire.algorithm.exchange.asynchronous import Asynchronous
from thinwire.algorithm.exchange.auto import Auto
from thinwire.algorithm.exchange.base import (
    Exchange,
    ExchangeState,
    Feedback,
    NoFeedback,
    RoundCoroutine,
)
from thinwire.algorithm.exchange.bound import DropAbove
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.gather import Gather
from thinwire.algorithm.exchange.gossip import Gossip
from thinwire.algorithm.exchange.hub import (
    ByWeight,
    Exact,
    FixedN,
    Hub,
    LiveCount,
    PerWorker,
    Staleness,
    Stream,
)
from thinwire.algorithm.exchange.ring import Ring
from thinwire.algorithm.exchange.server import Server
from thinwire.algorithm.exchange.sharded import Sharded

__all__ = [
    "AllReduce",
    "Asynchronous",
    "Auto",
    "ByWeight",
    "DropAbove",
    "Exact",
    "Exchange",
    "ExchangeState",
    "Feedback",
    "FixedN",
    "Gather",
    "Gossip",
    "Hub",
    "LiveCount",
    "NoFeedback",
    "PerWorker",
    "Ring",
    "RoundContext",
    "RoundCoroutine",
    "Server",
    "Sharded",
    "Staleness",
    "Stream",
]
