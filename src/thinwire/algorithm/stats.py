"""Traffic, measured: the bytes of every frame, by kind and direction, and of each round."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from thinwire.algorithm.exchange.bound import HELD
from thinwire.algorithm.serialization.frame import BUFFER_PART, REPAIR_PART, Kind, kind_of, part_of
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
"""The key under which each kind of frame is counted; programs and saved states know these."""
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
"""Rounds in a row after which the log asks to look at that machine."""
LOOK = f", for the {LONG_HELD}th round in a row. Look at that machine and its data"


HeldBack = tuple[tuple[int, float, int], ...]
"""Workers whose updates were much longer than the others': rank, the share with which its update
counted, from 0 to 1, and for how many rounds in a row."""


class Stats:
    """Counts the frames of one worker; every figure is a sum of `len(frame)`.

    The attributes count this rank's frames. `link`, `ddp_link` and the text are those of the link
    that it shares with the other ranks of its machine. The run's figure is that of the busiest
    link; see `thinwire.base.busiest`.

    Attributes:
        framed: bytes of the frames this worker made, by kind. As in the papers, each frame counts
            once, however many receive it, and also if this worker itself does.
        sent: bytes of frames sent to other ranks, by kind, each copy counted.
        received: bytes of frames received from other ranks, by kind.
        reduced: dense bytes given to the engine's all-reduce, which makes no frames.
        lost: frames this worker waited for that never came.
        repairs: dense rounds among this worker and its neighbours, which replaced what it had
            missed; their bytes are "REPAIR" in the counts by kind.
        rounds: rounds done.
        gradients: bytes of a float32 gradient for each local step of these rounds.
        spared: by how many bytes DDP's gradients would have been smaller than that, since they
            are sparse or have 16 bits.
        program: bytes that the program's own collectives have put on this worker's link.
        stayed: the bytes of "sent", "received" and "program" that did not cross the link, or that
            another rank counts for it.
        shared: with which ranks this one shares its link.
        speaks: whether this rank sends its whole site's update, and not only its own part.
        unknown: above 0 if the program's or DDP's bytes cannot be told, so that no ratio is given.
        shares: the share with which each rank's update counted in the last round, if there is a
            bound.
        held: by rank, the rounds in a row in which its update counted less than half.
        witness: called with each frame this worker makes, once, and each that it receives; None to
            call nothing.
        link_meter: in join mode, counts all that crosses the machine's link, not only the frames.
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
            d: parameters.
            N: workers; 0 if their number is not fixed.
            local_steps: of the round.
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
            size: the bytes.
            sharing: how many ranks on this link take part, for all of which a ring passes it once;
                None for all on it, 0 if the collective reaches no other machine.
        """
        self.program += size
        sharing = self.shared.ranks if sharing is None else sharing
        if sharing != 1:
            self.stayed["program"] += size - (size // sharing if sharing else 0)

    def add_start(self, start: Stats) -> None:
        """Adds the frames that the worker has exchanged before these counters were made."""
        self.sent.update(start.sent)
        self.received.update(start.received)
        self.stayed.update(start.stayed)

    def leave_out(self, near: Sequence[int]) -> None:
        """Takes the frames so far from and to these ranks off the link: they share this machine."""
        for (way, rank), size in self._by_rank.items():
            if rank in near:
                self.stayed[way] += size
        self._by_rank.clear()

    def _count_way(self, way: str, rank: int, size: int) -> None:
        if rank in self.shared.near:
            self.stayed[way] += size
        else:
            self._by_rank[way, rank] += size

    def crossed(self) -> list[int]:
        """Returns what this rank has put on the link: bytes sent, received, and the program's."""
        ring = ring_bytes(self.reduced, self._N or self.shared.workers)
        out, back = (ring * crosses for crosses in self.shared.ring)
        return [
            self.sent.total() - self.stayed["sent"] + out,
            self.received.total() - self.stayed["received"] + back,
            self.program - self.stayed["program"],
        ]

    def count_link(self, crossed: Sequence[int]) -> None:
        """Takes the sum of `crossed` over all ranks that share the link, this one included."""
        if self.shared.ranks > 1:
            self._others = [a - b for a, b in zip(crossed, self.crossed(), strict=True)]

    def claim_nothing(self) -> None:
        """Notes that this run cannot be compared with DDP."""
        self.unknown = 1

    @property
    def link(self) -> int:
        """Bytes on this machine's link: those sent or those received, whichever are more.

        Start-up and the program's own collectives are included. An all-reduce counts as a ring's.
        The other ranks of the machine count with what they had sent by the end of the last round.
        """
        sent, received, program = self.on_link()
        return max(sent, received) + program

    def on_link(self) -> list[int]:
        """Returns `crossed` of all ranks together that share this one's link."""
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
        own = self._model + ring_bytes(self.gradients - self.spared, self._N)
        return own if self.shared.site == 1 else round(own * self.shared.replica)

    @property
    def fewer_than_ddp(self) -> float | None:
        """`ddp_link` / `link`: how many times fewer bytes this link carried; None if unknown."""
        return None if self.unknown else times_fewer(self.link, self.ddp_link)

    @property
    def uplink(self) -> int:
        """Framed bytes of this worker's messages: the papers' uplink-only figure."""
        return sum(self.framed[kind] for kind in UP)

    def asked(self, ask: GroupOp, rank: int) -> None:
        """Counts what a request sends."""
        if isinstance(ask, AllReduceOp):
            self.reduced += 4 * len(ask.vector)
            return
        if ask.shares:
            self._count_shares(ask.shares)
        made = {id(post.frame): post.frame for post in ask.sends if not post.forwarded}
        for frame in made.values():
            self.framed[category_of(frame)] += len(frame)
            if self.witness is not None:
                self.witness(frame, True)
        for post in ask.sends:
            if post.to != rank:
                self.sent[category_of(post.frame)] += len(post.frame)
                self._count_way("sent", post.to, len(post.frame))

    def answered(self, ask: GroupOp, answer: CommResult, rank: int) -> None:
        """Counts what the answer to a request brings."""
        if isinstance(ask, CommStep) and isinstance(answer, list):
            kinds = [category_of(frame) for frame in answer]
            for take, frame, kind in zip(ask.recvs, answer, kinds, strict=True):
                if take.source != rank:
                    self.received[kind] += len(frame)
                    self._count_way("received", take.source, len(frame))
                if self.witness is not None:
                    self.witness(frame, False)
            self.lost += kinds.count(LOST)
            self.repairs += set(kinds) - {KEYS[Kind.HELLO]} == {REPAIR}

    def _count_shares(self, shares: Sequence[float]) -> None:
        if len(shares) != len(self.shares):
            self.held.clear()  # Ranks have new numbers.
        self.shares = list(shares)
        self.held = Counter(
            {rank: self.held[rank] + 1 for rank, share in enumerate(shares) if share < HELD}
        )

    def held_back(self) -> HeldBack:
        """Returns the workers whose updates counted less than half in the last round."""
        return tuple((rank, self.shares[rank], rounds) for rank, rounds in self.held.items())

    @property
    def fewer(self) -> float:
        """The papers' uplink figure: `gradients` over this worker's own updates, each once.

        It leaves out copies, replies and start-up; `fewer_than_ddp` counts them.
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
        own = f" The program's own collectives added {format_size(program)}." * bool(program)
        if self.unknown:
            return f"{text}.{own} What this saves against DDP is not known"
        if (times := self.fewer_than_ddp) is not None:
            return (
                f"{text}, start-up included.{own} {self.shared} carried "
                f"{fewer_or_more(times)} ({format_size(self.ddp_link)} each way)"
            )
        whose = "worker" if self.shared.site == 1 or self.speaks else "rank"
        return (
            f"{text}. This {whose}'s own updates were {format_size(self.uplink + self.reduced)}: "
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
        """Returns all counts as plain data, from which a resumed run counts on."""
        counts = {name: value for name, value in vars(self).items() if name not in NOT_SUMS}
        return {n: dict(v) if isinstance(v, Counter) else v for n, v in counts.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continues from counts that `state_dict` returned."""
        for name, own in self.state_dict().items():
            count = state.get(name, own)
            setattr(self, name, Counter(count) if isinstance(own, dict) else count)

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


def category_of(frame: Bytes) -> str:
    """Returns a frame's kind by name; "LOST" if none came, "BUFFERS" or "REPAIR" by its part."""
    if not frame:
        return LOST
    part = part_of(frame)
    if part in PARTS:
        return PARTS[part]
    return KEYS.get(kind_of(frame), "UNKNOWN")


COUNTED = ("uplink", "sent", "received", "lost", "repair_bytes")
"""The figures of a `RoundReport` that the ranks of one replica add up."""


@dataclass(frozen=True)
class RoundReport:
    """What one round did, as seen by its worker: all ranks together that hold its replica.

    Args:
        round: the round's number, from 0.
        local_steps: H of that round.
        uplink: framed bytes of this worker's message.
        sent: bytes sent to other ranks.
        received: bytes received from other ranks.
        residual_cleared: whether the residual was cleared before it, since the learning rate fell.
        lost: frames that this worker waited for and that never came.
        repaired: whether a dense round among this worker and its neighbours replaced what it had
            missed before.
        repair_bytes: bytes of such rounds, its own and its neighbours', sent and received.
        skipped: whether a value was not finite, so that no update was applied. This worker's
            pseudo-gradient of the round is lost.
        dropped: ranks whose updates were left out because they were not finite. Their
            pseudo-gradients of the round are lost.
        took: seconds from its start to its end, coding included; 0 if one process runs all ranks.
        waited: seconds that local steps waited for it.
        held: workers whose updates counted less than half, since they were much longer than the
            others': (rank, share, rounds in a row) for each. Needs an exchange with a bound.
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
        """Returns what one rank of a site sends to the others, to be added up."""
        return {name: getattr(self, name) for name in (*COUNTED, "repaired", "held")}

    def of_all(self, counts: Sequence[dict[str, Any]]) -> RoundReport:
        """Returns the worker's report, given the `counts` of each of its ranks."""
        together: dict[str, Any] = {n: sum(each[n] for each in counts) for n in COUNTED}
        repaired = any(each["repaired"] for each in counts)
        # Each rank knows the norms of its own part. The part that was cut most is reported.
        parts = sorted((p for each in counts for p in each["held"]), key=lambda p: -p[1])
        held = {part[0]: (part[0], part[1], part[2]) for part in parts}
        return replace(self, **together, repaired=repaired, held=tuple(held.values()))

    def log(self, rank: int) -> None:
        """Logs what a user should know of the round."""
        where = f"rank {rank}, round {self.round}"
        if self.lost:
            log_warning(
                "missed-round",
                "%s: %d frames never came; it will ask its neighbours for full replicas",
                where, self.lost,
            )  # fmt: skip
        for held, share, rounds in self.held:
            # All ranks know it. Rank 0 and the worker itself log it, at first and once it lasts.
            if rank in (0, held) and rounds in (1, LONG_HELD):
                log_warning(
                    "outlier-worker",
                    "%s: the update of rank %d counts %.2g, since it is much longer than the "
                    "others'%s", where, held, share, LOOK if rounds == LONG_HELD else "",
                )  # fmt: skip
        if self.repaired:
            log_warning(
                "missed-round", "%s: repaired by one dense round with its neighbours", where
            )
