"""Exchanges: what each worker sends in a round, and to which others. They share `base.py`."""

from functools import partial
from typing import TYPE_CHECKING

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
from thinwire.moved import moved_baseline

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

if not TYPE_CHECKING:  # With this function, type checkers would accept any name.
    __getattr__ = partial(moved_baseline, __name__)
