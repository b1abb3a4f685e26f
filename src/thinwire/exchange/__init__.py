"""Exchanges: what each worker sends in a round, and to which others. They share `base.py`."""

from thinwire.exchange.allreduce import AllReduce
from thinwire.exchange.asynchronous import Asynchronous
from thinwire.exchange.auto import Auto
from thinwire.exchange.base import Exchange, ExchangeState, Feedback, NoFeedback, RoundCoroutine
from thinwire.exchange.bound import DropAbove
from thinwire.exchange.context import RoundContext
from thinwire.exchange.gather import Gather
from thinwire.exchange.gossip import Gossip
from thinwire.exchange.hub import (
    ByWeight,
    Exact,
    FixedN,
    Hub,
    LiveCount,
    PerWorker,
    Staleness,
    Stream,
)
from thinwire.exchange.ring import Ring
from thinwire.exchange.server import Server
from thinwire.exchange.sharded import Sharded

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
