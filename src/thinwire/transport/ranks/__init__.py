"""Ways to move frames between ranks; none knows a tensor, a round or an algorithm."""

from thinwire.transport.ranks.base import (
    AllReduceOp,
    Alone,
    CommCoroutine,
    CommOp,
    CommResult,
    CommStep,
    Recv,
    Send,
    SiteOp,
    Transport,
)
from thinwire.transport.ranks.emulated import Paced, PacedTransport
from thinwire.transport.ranks.private import Private, PrivateTransport
from thinwire.transport.ranks.process_group import DistributedTransport

__all__ = [
    "AllReduceOp",
    "Alone",
    "CommCoroutine",
    "CommOp",
    "CommResult",
    "CommStep",
    "DistributedTransport",
    "Paced",
    "PacedTransport",
    "Private",
    "PrivateTransport",
    "Recv",
    "Send",
    "SiteOp",
    "Transport",
]
