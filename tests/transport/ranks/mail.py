"""Ranks in threads of one process, and a network between them that a test can attack."""

from __future__ import annotations

import queue
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import torch

from thinwire.base.host import Bytes
from thinwire.errors import ConfigError, PeerLost
from thinwire.transport.ranks.base import CommStep

Deliver = Callable[[int, int, bytes], None]
PATIENCE = 60.0


@dataclass
class Network:
    """Delivers frames between threads.

    Args:
        attack: is given sender, receiver, frame and what delivers a frame; None delivers them all.
    """

    attack: Callable[[int, int, bytes, Deliver], None] | None = None
    seen: list[tuple[int, int, bytes]] = field(default_factory=list)
    mail: dict[tuple[int, int], queue.Queue] = field(default_factory=dict)

    def box(self, sender: int, to: int) -> queue.Queue:
        # Not a defaultdict: two threads that miss at once would each get a queue of their own.
        return self.mail.setdefault((sender, to), queue.Queue())

    def deliver(self, sender: int, to: int, frame: bytes | None) -> None:
        self.box(sender, to).put(frame)

    def send(self, sender: int, to: int, frame: bytes) -> None:
        self.seen.append((sender, to, frame))
        if self.attack is None or sender == to:
            self.deliver(sender, to, frame)
        else:
            self.attack(sender, to, frame, self.deliver)


class MailTransport:
    """One rank's transport over a `Network`."""

    def __init__(self, network: Network, rank: int, size: int) -> None:
        self.network, self.rank, self.size = network, rank, size

    def sendrecv(self, step: CommStep) -> list[Bytes]:
        for post in step.sends:
            assert len(post.frame) <= post.max_bytes
            self.network.send(self.rank, post.to, bytes(post.frame))
        frames: list[Bytes] = []
        for take in step.recvs:
            frame = self.network.box(take.source, self.rank).get(timeout=PATIENCE)
            if frame is None:
                raise PeerLost(take.source, "it has ended")
            frames.append(frame)
        return frames

    def reduce(self, vector: torch.Tensor) -> torch.Tensor:
        raise ConfigError("the mail has no sums")

    def flush(self, patience: float | None = None) -> None:
        """Does nothing: frames are delivered at once."""


def together(network: Network, N: int, job: Callable[[int], Any]) -> list[Any]:
    """Runs a job for each rank in a thread; returns each rank's result, or its error."""

    def ended(rank: int) -> Any:
        try:
            return job(rank)
        except Exception as error:
            return error
        finally:
            for to in range(N):
                network.deliver(rank, to, None)

    with ThreadPoolExecutor(N) as threads:
        return list(threads.map(ended, range(N)))
