"""Ways to move frames between ranks; none knows a tensor, a round or an algorithm.

base.py defines the requests that a coroutine yields, and run.py carries them out on a `Transport`.
process_group.py is the transport for torch.distributed. These rules hold for its rounds:

- Each rank sends to its right neighbour first. In rank order, all ranks would send to rank 0.
- Frames never use NCCL. It has one queue for each pair of ranks, so two ranks that both receive
  would wait forever.
- Timings and requests to stop travel with a round's frames. Only with `Asynchronous` does a check
  for a stop cost a round trip.
- Each `LocalSGD` has its own process group, so its frames cannot mix with others. waits.py detects
  deadlocks between several groups.
"""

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
