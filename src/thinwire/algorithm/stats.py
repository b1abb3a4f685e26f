"""Measured traffic: the bytes of all frames by kind and direction, and a report for each round."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from thinwire.algorithm.exchange.bound import OUTLIER_SHARE
from thinwire.algorithm.serialization.frame import (
    BUFFER_PART,
    REPAIR_PART,
    Kind,
    part_of,
    peek_kind,
)
from thinwire.base.busiest import SharedLink, fewer_or_more, format_times, ring_bytes, times_fewer
from thinwire.base.host import Bytes
from thinwire.base.traffic import LinkMeter
from thinwire.base.units import format_size
from thinwire.base.warning import log_warning
from thinwire.transport.ranks.base import AllReduceOp, CommResult, CommStep, GroupOp

REPAIR = "REPAIR"
KEYS = {int(kind): kind.name for kind in Kind} | {
    Kind.UPDATE: "SAID", Kind.PARTS: "SAID", Kind.REPAIR_REQUEST: "PLEA",
}  # fmt: skip
"""The key under which each kind of frame is counted. Programs and saved states rely on the keys."""
UP = (
    *(KEYS[k] for k in (Kind.UPDATE, Kind.ALARM, Kind.CHANGED, Kind.SILENCE)),
    *(KEYS[k] for k in (Kind.REPAIR_REQUEST, Kind.NUMBER)),
    REPAIR,
)
DOWN = (Kind.REPLY.name, Kind.MEAN.name, Kind.REFUSAL.name, Kind.ANCHOR.name)
LOST = "LOST"
NOT_SUMS = (
    "shares",
    "held",
    "witness",
    "link_meter",
    "shared",
    "speaks",
    "_others",
    "_by_rank",
    "_d",
    "_N",
    "_model",
)
PARTS = {BUFFER_PART: "BUFFERS", REPAIR_PART: REPAIR}


LONG_HELD = 10
"""The number of consecutive down-weighted rounds after which the log asks to check the machine."""
LOOK = f", for the {LONG_HELD}th round in a row. Look at that machine and its data"


HeldBack = tuple[tuple[int, float, int], ...]
"""A (rank, weight from 0 to 1, consecutive rounds) triple for each worker whose update was
down-weighted because its norm was much larger than the other updates' norms."""


class Stats:
    """Counts the frames of one worker; every figure is a sum of `len(frame)`.

    The attributes count this rank's frames. `link`, `ddp_link` and the printed text describe the
    link that this rank shares with the other ranks of its machine. The figure for a whole run is
    the figure of its busiest link; see `thinwire.base.busiest`.

    Attributes:
        framed: bytes of the frames this worker made, by kind. As in the papers, each frame counts
            once, however many ranks receive it, including this rank.
        sent: bytes of frames sent to other ranks, by kind, each copy counted.
        received: bytes of frames received from other ranks, by kind.
        reduced: dense bytes given to the engine's all-reduce, which makes no frames.
        lost: the number of expected frames that never arrived.
        repairs: the number of dense rounds with the neighbours that replaced lost messages. Their
            bytes are "REPAIR" in the counts by kind.
        rounds: the number of completed rounds.
        gradients: the bytes of one float32 gradient for each local step of these rounds.
        spared: the part of `gradients` that DDP would not have sent, because its gradients are
            sparse or have 16 bits.
        program: bytes that the program's own collectives have put on this worker's link.
        stayed: the bytes of "sent", "received" and "program" that did not cross the link, or that
            another rank counts for this link.
        shared: describes the ranks that share this rank's link.
        speaks: whether this rank sends the whole update of a sharded replica, not only its shard.
        unknown: above 0 if the program's or DDP's bytes are unknown, so that no ratio is reported.
        shares: the weight of each rank's update in the last round, if the exchange has a bound.
        held: by rank, the number of consecutive rounds in which its update's weight was below 0.5.
        witness: an optional callback, which is called once with each frame that this worker makes,
            and with each frame that it receives.
        link_meter: in join mode, counts all bytes on the machine's link, not only the frames.
    """

    def __init__(self) -> None:
        self.framed: Counter[str] = Counter()
        self.sent: Counter[str] = Counter()
        self.received: Counter[str] = Counter()
        self.stayed: Counter[str] = Counter()
        self.shared, self._others = SharedLink(), [0, 0, 0]
        self._by_rank: Counter[tuple[str, int]] = Counter()
        self.speaks = False
        self.reduced = 0
        self.lost = 0
        self.repairs = 0
        self.rounds = self.gradients = self.spared = self.program = self.unknown = 0
        self.shares: list[float] = []
        self.held: Counter[int] = Counter()
        self.witness: Callable[[Bytes, bool], None] | None = None
        self.link_meter: LinkMeter | None = None
        self._d = self._N = self._model = 0

    def count_round(
        self, d: int, N: int, local_steps: int, dense: tuple[int, int] | None = None
    ) -> None:
        """Counts a finished round.

        Args:
            d: the number of parameters.
            N: the number of workers; 0 if it is not fixed.
            local_steps: the number of local steps in the round.
            dense: the bytes of the model and of a gradient, as DDP would send them; None for 4 d.
        """
        self.rounds += 1
        self.gradients += 4 * d * local_steps
        self._model, gradient = (min(n, 4 * d) for n in dense or (4 * d, 4 * d))
        self.spared += (4 * d - gradient) * local_steps
        self._d, self._N = d, N

    def count_program(self, size: int, sharing: int | None = None) -> None:
        """Counts bytes that a collective of the program has put on this rank's link.

        Args:
            size: the number of bytes.
            sharing: the number of ranks on this link that take part; a ring sends the bytes once
                for all of them. None means all ranks on the link, and 0 means that the collective
                reaches no other machine.
        """
        self.program += size
        sharing = self.shared.ranks if sharing is None else sharing
        if sharing != 1:
            self.stayed["program"] += size - (size // sharing if sharing else 0)

    def add_start(self, start: Stats) -> None:
        """Adds the frames that the worker exchanged at start-up, before these counters existed."""
        self.sent.update(start.sent)
        self.received.update(start.received)
        self.stayed.update(start.stayed)

    def leave_out(self, near: Sequence[int]) -> None:
        """Stops counting past frames to and from these ranks of the same machine as link bytes."""
        for (direction, rank), size in self._by_rank.items():
            if rank in near:
                self.stayed[direction] += size
        self._by_rank.clear()

    def _count_by_rank(self, direction: str, rank: int, size: int) -> None:
        if rank in self.shared.near:
            self.stayed[direction] += size
        else:
            self._by_rank[direction, rank] += size

    def crossed(self) -> list[int]:
        """Returns this rank's bytes on the link: sent, received, and the program's collectives."""
        ring = ring_bytes(self.reduced, self._N or self.shared.workers)
        ring_sent, ring_received = (ring * crosses for crosses in self.shared.ring)
        return [
            self.sent.total() - self.stayed["sent"] + ring_sent,
            self.received.total() - self.stayed["received"] + ring_received,
            self.program - self.stayed["program"],
        ]

    def count_link(self, crossed: Sequence[int]) -> None:
        """Records the sum of `crossed` over all ranks that share the link, including this one."""
        if self.shared.ranks > 1:
            self._others = [a - b for a, b in zip(crossed, self.crossed(), strict=True)]

    def claim_nothing(self) -> None:
        """Notes that this run cannot be compared with DDP."""
        self.unknown = 1

    @property
    def link(self) -> int:
        """The bytes on this machine's link: the larger of the bytes sent and the bytes received.

        Start-up and the program's own collectives are included. An all-reduce counts as a ring
        all-reduce. The machine's other ranks are counted up to the end of the last round.
        """
        sent, received, program = self.on_link()
        return max(sent, received) + program

    def on_link(self) -> list[int]:
        """Returns the sum of `crossed` over all ranks that share this rank's link."""
        if self.link_meter is not None:
            return [*self.link_meter.claim(), self.crossed()[-1]]
        return [a + b for a, b in zip(self.crossed(), self._others, strict=True)]

    @property
    def ddp_link(self) -> int:
        """Bytes that DDP would have put on this machine's link in as many steps.

        It is 0 until this process has finished a round, and if the number of workers is not fixed:
        with a hub, a bucket or a quorum.
        """
        if self._N < 2:
            return 0
        nbytes = self._model + ring_bytes(self.gradients - self.spared, self._N)
        return nbytes if self.shared.site == 1 else round(nbytes * self.shared.replica)

    @property
    def fewer_than_ddp(self) -> float | None:
        """`ddp_link` / `link`: how many times fewer bytes this link carried; None if unknown."""
        return None if self.unknown else times_fewer(self.link, self.ddp_link)

    @property
    def uplink(self) -> int:
        """Framed bytes of this worker's messages: the papers' uplink-only figure."""
        return sum(self.framed[kind] for kind in UP)

    def asked(self, ask: GroupOp, rank: int) -> None:
        """Counts the frames that a communication request sends."""
        if isinstance(ask, AllReduceOp):
            self.reduced += 4 * len(ask.vector)
            return
        if ask.shares:
            self._count_shares(ask.shares)
        new_frames = {id(send.frame): send.frame for send in ask.sends if not send.forwarded}
        for frame in new_frames.values():
            self.framed[frame_category(frame)] += len(frame)
            if self.witness is not None:
                self.witness(frame, True)
        for send in ask.sends:
            if send.to != rank:
                self.sent[frame_category(send.frame)] += len(send.frame)
                self._count_by_rank("sent", send.to, len(send.frame))

    def answered(self, ask: GroupOp, answer: CommResult, rank: int) -> None:
        """Counts the frames that a communication request has received."""
        if isinstance(ask, CommStep) and isinstance(answer, list):
            kinds = [frame_category(frame) for frame in answer]
            for recv, frame, kind in zip(ask.recvs, answer, kinds, strict=True):
                if recv.source != rank:
                    self.received[kind] += len(frame)
                    self._count_by_rank("received", recv.source, len(frame))
                if self.witness is not None:
                    self.witness(frame, False)
            self.lost += kinds.count(LOST)
            self.repairs += set(kinds) - {KEYS[Kind.HELLO]} == {REPAIR}

    def _count_shares(self, shares: Sequence[float]) -> None:
        if len(shares) != len(self.shares):
            self.held.clear()  # The ranks have been renumbered.
        self.shares = list(shares)
        self.held = Counter(
            {
                rank: self.held[rank] + 1
                for rank, share in enumerate(shares)
                if share < OUTLIER_SHARE
            }
        )

    def held_back(self) -> HeldBack:
        """Returns the workers whose updates had a weight below 0.5 in the last round."""
        return tuple((rank, self.shares[rank], rounds) for rank, rounds in self.held.items())

    @property
    def fewer(self) -> float:
        """The papers' uplink figure: `gradients` divided by the bytes of this worker's updates.

        Each update counts once. Copies, replies and start-up are left out, unlike in
        `fewer_than_ddp`.
        """
        parts = self.shared.replica if self.speaks else 1
        return parts * self.gradients / max(self.uplink + self.reduced, 1)

    @property
    def traffic(self) -> str:
        """The rounds, and the bytes that were sent and received, in words."""
        sent, received = map(format_size, self.on_link()[:2])
        return f"{self.rounds} round{'s' * (self.rounds != 1)}: sent {sent}, received {received}"

    def __repr__(self) -> str:
        text, program = self.traffic, self.on_link()[-1]
        note = f" The program's own collectives added {format_size(program)}." * bool(program)
        if self.unknown:
            return f"{text}.{note} What this saves against DDP is not known"
        if (times := self.fewer_than_ddp) is not None:
            return (
                f"{text}, start-up included.{note} {self.shared} carried "
                f"{fewer_or_more(times)} ({format_size(self.ddp_link)} each way)"
            )
        sender = "worker" if self.shared.site == 1 or self.speaks else "rank"
        return (
            f"{text}. This {sender}'s own updates were {format_size(self.uplink + self.reduced)}: "
            f"the papers' uplink figure is {format_times(self.fewer)}x"
        )

    def totals(self) -> tuple[int, int, int]:
        """Returns (uplink framed, sent, received) bytes so far."""
        return self.uplink, sum(self.sent.values()), sum(self.received.values())

    def mended(self) -> tuple[int, int, int]:
        """Returns (frames lost, repairs, bytes of repairs sent and received) so far."""
        return self.lost, self.repairs, self.sent[REPAIR] + self.received[REPAIR]

    def counters(self) -> tuple[int, ...]:
        """Returns `totals` and `mended` together; a round reports how they have grown."""
        return *self.totals(), *self.mended()

    def state_dict(self) -> dict[str, Any]:
        """Returns all counts as plain data, from which a resumed run continues."""
        counts = {name: value for name, value in vars(self).items() if name not in NOT_SUMS}
        return {n: dict(v) if isinstance(v, Counter) else v for n, v in counts.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continues from counts that `state_dict` returned."""
        for name, current in self.state_dict().items():
            count = state.get(name, current)
            setattr(self, name, Counter(count) if isinstance(current, dict) else count)

    def as_dict(self) -> dict[str, Any]:
        """Returns the totals as plain data."""
        return {
            "uplink_framed": self.uplink,
            "sent": dict(self.sent),
            "received": dict(self.received),
            "all_reduced": self.reduced,
            "lost": self.lost,
            "repairs": self.repairs,
        }


def frame_category(frame: Bytes) -> str:
    """Returns a frame's key in the counts: its kind, or "LOST", "BUFFERS" or "REPAIR"."""
    if not frame:
        return LOST
    part = part_of(frame)
    if part in PARTS:
        return PARTS[part]
    return KEYS.get(peek_kind(frame), "UNKNOWN")


COUNTED = ("uplink", "sent", "received", "lost", "repair_bytes")
"""The figures of a `RoundReport` that the ranks of one replica add up."""


@dataclass(frozen=True)
class RoundReport:
    """A summary of one round for one worker, summed over all ranks that hold its replica.

    Args:
        round: the round's number, from 0.
        local_steps: H of that round.
        uplink: framed bytes of this worker's message.
        sent: bytes sent to other ranks.
        received: bytes received from other ranks.
        residual_cleared: whether the residual was cleared before the round, because the learning
            rate fell.
        lost: the number of expected frames that never arrived.
        repaired: whether a dense round with the neighbours replaced messages that this worker had
            missed before.
        repair_bytes: bytes sent and received for repairs of this worker and of its neighbours.
        skipped: whether a value was not finite, so that no update was applied. This worker's
            pseudo-gradient of the round is lost.
        dropped: ranks whose updates were left out because they were not finite. Their
            pseudo-gradients of the round are lost.
        took: the round's duration in seconds, including compression; 0 if one process runs all
            ranks.
        waited: the seconds that local steps waited for the round.
        held: (rank, weight, consecutive rounds) for each worker whose update had a weight below 0.5
            because its norm was much larger than the others. Needs an exchange with a bound.
    """

    round: int
    local_steps: int
    uplink: int
    sent: int
    received: int
    residual_cleared: bool
    lost: int = 0
    repaired: bool = False
    repair_bytes: int = 0
    skipped: bool = False
    dropped: tuple[int, ...] = ()
    took: float = field(default=0.0, compare=False)
    waited: float = field(default=0.0, compare=False)
    held: HeldBack = ()

    def counts(self) -> dict[str, Any]:
        """Returns the figures that each rank of a sharded replica contributes to `of_all`."""
        return {name: getattr(self, name) for name in (*COUNTED, "repaired", "held")}

    def of_all(self, counts: Sequence[dict[str, Any]]) -> RoundReport:
        """Returns the worker's report, given the `counts` of each of its ranks."""
        totals: dict[str, Any] = {n: sum(rank_counts[n] for rank_counts in counts) for n in COUNTED}
        repaired = any(rank_counts["repaired"] for rank_counts in counts)
        # Each rank knows only the norms of its own shard. Report the shard with the lowest weight.
        parts = sorted(
            (p for rank_counts in counts for p in rank_counts["held"]), key=lambda p: -p[1]
        )
        held = {part[0]: (part[0], part[1], part[2]) for part in parts}
        return replace(self, **totals, repaired=repaired, held=tuple(held.values()))

    def log(self, rank: int) -> None:
        """Logs warnings about the round's lost frames, outlier workers and repairs."""
        where = f"rank {rank}, round {self.round}"
        if self.lost:
            log_warning(
                "missed-round",
                "%s: %d frames never came; it will ask its neighbours for full replicas",
                where, self.lost,
            )  # fmt: skip
        for outlier, share, rounds in self.held:
            # All ranks know of an outlier. Only rank 0 and the outlier itself log it: in the first
            # round, and again if it persists.
            if rank in (0, outlier) and rounds in (1, LONG_HELD):
                log_warning(
                    "outlier-worker",
                    "%s: the update of rank %d counts %.2g, since it is much longer than the "
                    "others'%s", where, outlier, share, LOOK if rounds == LONG_HELD else "",
                )  # fmt: skip
        if self.repaired:
            log_warning(
                "missed-round", "%s: repaired by one dense round with its neighbours", where
            )
