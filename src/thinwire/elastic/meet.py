"""Quorum requests, the handshake within a quorum, and the decision that its workers share."""

from __future__ import annotations

import json
from collections.abc import Generator, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from isal.isal_zlib import crc32

from thinwire.algorithm.exchange.consensus import HELLO_BOUND, difference
from thinwire.algorithm.serialization.frame import Address, Kind, seal, unseal
from thinwire.elastic.history import TermId
from thinwire.errors import FrameError, TransportError
from thinwire.transport.ranks import base
from thinwire.transport.ranks.base import CommStep, Recv, Send, sendrecv

MEET_PART = 0xFFE0
"""The part number of the messages in which a quorum's workers report their progress."""
DONE_PART = 0xFFE2
"""The part number of the messages that confirm that a worker has the round's result."""


@dataclass(frozen=True)
class QuorumRequest:
    """A request for a quorum of the currently available workers, and for this worker's rank in it.

    Args:
        failed: why the last quorum broke; the next one then uses new connections.
        waiting: whether this worker cannot continue until another worker joins.
        leaving: whether to give up after the deadline, since this worker is leaving.
    """

    failed: Exception | None = None
    waiting: bool = False
    leaving: bool = False


@dataclass(frozen=True)
class QuorumRank:
    """A worker's place in a quorum.

    Args:
        rank: this worker's rank in the quorum.
        size: the number of workers; 0 if this one is leaving and the others are gone.
        fresh: whether this quorum differs from the previous one, and has new connections.
    """

    rank: int
    size: int
    fresh: bool


ElasticOp = base.CommOp | QuorumRequest
ElasticResult = base.CommResult | QuorumRank
type ElasticCoroutine[R] = Generator[ElasticOp, ElasticResult, R]


def forget_frames(error: Exception) -> None:
    """Frees an error's stack frames, which keep the old group alive while peers await its end."""
    error.__traceback__ = error.__cause__ = error.__context__ = None


def on_subgroup[R](
    coroutine: Generator[base.CommOp, base.CommResult, R], members: Sequence[int]
) -> ElasticCoroutine[R]:
    """Runs a coroutine among some workers of a quorum, renumbered from 0 in the quorum's order.

    Args:
        coroutine: a coroutine of a round.
        members: the quorum ranks of the participating workers, in ascending order.

    Example:
        >>> from thinwire.transport.ranks.base import Send, sendrecv
        >>> ask = next(on_subgroup(sendrecv((Send(1, b"frame", 9),), (Recv(0, 9),)), [1, 3]))
        >>> ask.sends[0].to, ask.recvs[0].source
        (3, 1)
    """

    def forward_to(take: Recv) -> int | None:
        return None if take.forward_to is None else members[take.forward_to]

    try:
        ask = next(coroutine)
        while True:
            if isinstance(ask, CommStep):
                sends = tuple(replace(p, to=members[p.to]) for p in ask.sends)
                recvs, upcoming = (
                    tuple(
                        replace(t, source=members[t.source], forward_to=forward_to(t)) for t in some
                    )
                    for some in (ask.recvs, ask.upcoming)
                )
                ask = CommStep(sends, recvs, upcoming, shares=ask.shares, flush=ask.flush)
            try:
                answer = yield ask
            except (TransportError, FrameError) as error:
                # The coroutine may have to report this to the other ranks of its site.
                ask = coroutine.throw(error)
                continue
            assert not isinstance(answer, QuorumRank)
            ask = coroutine.send(answer)
    except StopIteration as stop:
        result: R = stop.value
        return result
    finally:
        coroutine.close()


@dataclass(frozen=True)
class Decision:
    """The decision that every worker of a quorum derives identically from the handshake messages.

    Args:
        generation: this quorum's number and fingerprint, which are unique in this history.
        leader: the rank of the most advanced worker.
        up_to_date: the workers that have the same history and model as the leader.
        members: the up-to-date workers that have finished their local steps.
        names: the names of all workers, in rank order.
        problems: the reasons why workers cannot take part, by rank.
        diverged: the workers that have the leader's history, but hold different bits.
        ending: the workers that end training with weights that their programs have loaded.
    """

    generation: TermId
    leader: int
    up_to_date: tuple[int, ...]
    members: tuple[int, ...]
    names: tuple[str, ...]
    problems: dict[int, str]
    diverged: tuple[int, ...]
    ending: tuple[int, ...] = ()

    def to_json(self) -> dict[str, Any]:
        """Returns the decision as plain data."""
        return {**asdict(self), "problems": list(self.problems.items())}


def merged(decisions: Sequence[dict[str, Any]]) -> Decision:
    """Merges the decisions that a site's ranks reached with their counterparts into one.

    Args:
        decisions: the result of `Decision.to_json` on each rank of the site.

    Example:
        >>> one = Decision((3, 9), 1, (0, 1, 2), (1, 2), ("a", "b", "c"), {}, ())
        >>> other = Decision((3, 8), 1, (1, 2), (1, 2), ("a", "b", "c"), {0: "its H"}, ())
        >>> decision = merged([one.to_json(), other.to_json()])
        >>> decision.up_to_date, decision.members, decision.problems
        ((1, 2), (1, 2), {0: 'its H'})
    """

    def in_all(name: str) -> tuple[int, ...]:
        return tuple(sorted(set.intersection(*(set(part[name]) for part in decisions))))

    fingerprints = json.dumps([part["generation"][1] for part in decisions])
    return Decision(
        generation=(decisions[0]["generation"][0], crc32(fingerprints.encode())),
        leader=decisions[0]["leader"],
        up_to_date=in_all("up_to_date"),
        members=in_all("members"),
        names=tuple(decisions[0]["names"]),
        problems={rank: why for part in reversed(decisions) for rank, why in part["problems"]},
        diverged=tuple(sorted({rank for part in decisions for rank in part["diverged"]})),
        ending=in_all("ending"),
    )


def quorum_handshake(
    own: dict[str, Any], rank: int, size: int
) -> Generator[base.CommOp, base.CommResult, tuple[list[dict[str, Any]], int]]:
    """Exchanges hellos in a quorum; returns all of them in rank order, and their fingerprint.

    Args:
        own: this worker's hello.
        rank: this worker's rank in the quorum.
        size: the quorum's number of workers.

    Raises:
        FrameError: a worker's hello cannot be read.

    Cost: 1 step; sends and receives (size - 1) hellos.
    """
    info = seal(Kind.HELLO, Address(0, 0, rank, MEET_PART), json.dumps(own).encode())
    others = [other for other in range(size) if other != rank]
    received = yield from sendrecv(
        tuple(Send(other, info, HELLO_BOUND) for other in others),
        tuple(Recv(other, HELLO_BOUND) for other in others),
    )
    frames = dict(zip([*others, rank], [*received, info], strict=True))
    hellos, fingerprint = [], 0
    for other in range(size):
        _, body = unseal(frames[other], Address(0, 0, other, MEET_PART), Kind.HELLO)
        hellos.append(_read(body, other))
        fingerprint = crc32(body, fingerprint)
    return hellos, fingerprint


def decide(hellos: Sequence[dict[str, Any]], fingerprint: int, N: int) -> Decision:
    """Derives a quorum's decision from its workers' handshake messages (hellos).

    The most advanced worker leads: the one with the most rounds, then with the latest quorum.

    Args:
        hellos: the hellos of all workers, in rank order.
        fingerprint: the checksum of the hellos.
        N: the maximum number of workers in the group.

    Example:
        >>> one = {"name": "a", "round": 3, "stamp": 2, "last": [2, 5], "start": "x", "ready": True}
        >>> late = {**one, "name": "b", "round": 2, "last": [1, 4], "start": "y"}
        >>> decision = decide([late, one, {**one, "name": "c"}], fingerprint=9, N=3)
        >>> decision.leader, decision.members, decision.generation
        (1, (1, 2), (3, 9))
    """
    changed = [r for r, h in enumerate(hellos) if h.get("changed")]

    def precedence(r: int) -> tuple[int, ...]:
        # A change by the program counts only if all workers that kept training have made it.
        trusted = (not hellos[r]["ready"], r in changed) if changed else ()
        return -hellos[r]["round"], -hellos[r]["stamp"], *trusted, r

    order = sorted(range(len(hellos)), key=precedence)
    leader = order[0]
    lead = hellos[leader]
    problems = {}
    for rank, hello in enumerate(hellos):
        differs = hello.get("problem") or difference(lead, hello, rank)
        if differs:
            problems[rank] = differs
        elif hello["name"] in [other["name"] for other in hellos[:rank]]:
            problems[rank] = f"two workers are called {hello['name']!r}; give each its own name"
    for rank in order[N:]:
        problems.setdefault(
            rank,
            f"this quorum has {len(hellos)} workers, but Quorum(N={N}) allows at most {N}; stop "
            "this one, or give all of them a larger N",
        )
    # Before the first round workers may hold different parameters: all take the leader's.
    same = [
        r for r, h in enumerate(hellos) if (h["round"], h["last"]) == (lead["round"], lead["last"])
    ]
    up_to_date = tuple(r for r in same if hellos[r]["start"] == lead["start"])
    ending = tuple(r for r, h in enumerate(hellos) if h.get("ends"))
    apart = [r for r in same if r not in up_to_date and not ending]
    for rank in set(apart) & set(changed):
        problems.setdefault(
            rank,
            f"round {lead['round']}: on worker {hellos[rank]['name']!r} {hellos[rank]['changed']}, "
            f"and it no longer holds the model of worker {lead['name']!r}. Load weights before "
            "LocalSGD is made, or the same ones on all workers after the same round",
        )
    comparable = lead["last"] is not None and leader not in changed
    diverged = tuple(r for r in apart if r not in changed) if comparable else ()
    return Decision(
        generation=(1 + max(h["stamp"] for h in hellos), fingerprint),
        leader=leader,
        up_to_date=up_to_date,
        members=tuple(r for r in up_to_date if hellos[r]["ready"]),
        names=tuple(h["name"] for h in hellos),
        problems=problems,
        diverged=diverged,
        ending=ending,
    )


def _read(body: memoryview, rank: int) -> dict[str, Any]:
    try:
        info = json.loads(bytes(body))
        kinds = {"name": str, "round": int, "stamp": int, "start": str, "ready": bool}
        if all(type(info[name]) is kind for name, kind in kinds.items()) and "last" in info:
            hello: dict[str, Any] = info
            return hello
    except (ValueError, RecursionError, TypeError, KeyError):
        pass
    raise FrameError(f"frame from rank {rank}: its hello to the quorum cannot be read")
