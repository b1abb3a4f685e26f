"""Every error thinwire raises, in one tree.

ThinwireError
  ConfigError(ValueError)   two settings disagree; raised as soon as you create them
  FrameError                received bytes are not a frame of this run
  TransportError            bytes could not be sent or received
    PeerLost                the connection to one rank broke
    RoundTimeout            a round waited longer than the timeout
  NonFiniteError            a NaN or an infinity, with rank, round and tensor
  DivergedError             replicas that must be equal differ
  SnapshotError             a snapshot could not be written, or none can be read
"""

from __future__ import annotations


class ThinwireError(Exception):
    """The root: catch this to catch everything thinwire raises on purpose."""


class ConfigError(ThinwireError, ValueError):
    """Two settings disagree, or one is out of range; nothing has been sent or changed."""


class FrameError(ThinwireError):
    """A received frame cannot be used: it is truncated, altered, or of another run or round."""


class TransportError(ThinwireError):
    """The transport could not move a frame."""


ALL = -1
"""Stands for all ranks where a collective of the engine times out without naming a rank."""
AFTER_LOSS = (
    "Read the last line of its log, which may name another rank; then resume from your last "
    "checkpoint. If it ended without an error, check that all ranks take as many steps"
)


class PeerLost(TransportError):
    """The connection to one rank broke.

    Args:
        rank: the rank whose connection broke.
        why: the error message of the transport below, such as Gloo.
    """

    def __init__(self, rank: int, why: str) -> None:
        self.rank = rank
        self.why = why
        # A rank that stops closes all its connections, so the first failure spreads: the rank that
        # this one lost is rarely the rank that failed first.
        super().__init__(f"lost rank {rank}: {why}. {AFTER_LOSS}")


class RoundTimeout(TransportError):
    """A round waited for a rank longer than the group's timeout allows.

    Args:
        rank: the rank that this one waited for; -1 for all others.
        why: the error message of the transport below, such as Gloo.
        line: what is wrong with a line, if the wait failed because of that.
    """

    def __init__(self, rank: int, why: str, line: str | None = None) -> None:
        self.rank = rank
        self.why = why
        self.line = line
        whom = "all others" if rank == ALL else f"rank {rank}"
        slow = (
            f"{why}. If it is only slow, give the process group a longer timeout; if you set "
            "Watch(deadline=Deadline(hard=...)), raise that one too"
        )
        super().__init__(f"waited too long for {whom}: {line or slow}")


class NonFiniteError(ThinwireError):
    """A pseudo-gradient holds a NaN or an infinity; no rank applied this round's updates.

    Args:
        found: (rank, tensor name) of each worker with such a value; rank -1 stands for the sum
            over all ranks.
        round: the round that failed.
    """

    def __init__(self, found: list[tuple[int, str]], round: int) -> None:
        self.found = found
        self.round = round
        where = "; ".join(
            f"rank {rank}, tensor {name!r}" if rank >= 0 else f"the sum over ranks, tensor {name!r}"
            for rank, name in found
        )
        super().__init__(
            f"NaN or infinity in round {round}: {where}. Nothing was applied here; "
            "lower the learning rate, clip the gradients or check that worker's data"
        )


class DivergedError(ThinwireError):
    """Replicas that must hold the same bits differ; every rank raises the same error.

    Args:
        ranks: those that differ from the majority; without a majority, all that hold the tensor.
        tensor: the first tensor that differs.
        round: rounds done when the ranks compared it.
    """

    def __init__(self, ranks: list[int], tensor: str, round: int) -> None:
        self.ranks = ranks
        self.tensor = tensor
        self.round = round
        whose = f"rank {ranks[0]} differs" if len(ranks) == 1 else f"ranks {ranks} differ"
        super().__init__(
            f"after {round} rounds {whose} from the rest or from each other, first in {tensor}. "
            "These replicas must be bit-identical: resume all ranks from the last snapshot, then "
            "check what writes to the parameters between rounds, and that machine's memory"
        )


class SnapshotError(ThinwireError):
    """A snapshot could not be written, or no readable snapshot exists."""
