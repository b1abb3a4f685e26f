"""The vote by which numbered machines give up split steps that save no time.

    machines/plans/vote-2    how many optimizers machine 2 would restart; 0 is a veto

The command then starts again, which is safe only if no machine has saved anything. So a machine
that agrees takes no step until it knows the result. Each vote is created once, and one that does
not come is made a veto, so all machines find the same result, also after a crash.
"""

from __future__ import annotations

from thinwire.base.backoff import doubling
from thinwire.bucket.calls import MIN_POLL, Create, Get, Pause, StoreCoroutine, now

VOTE_TIMEOUT = 60.0
VETO = b"0"


def _name(machine: int) -> str:
    return f"machines/plans/vote-{machine}"


def cast_vote(machine: int, machines: int, optimizers: int) -> StoreCoroutine[int]:
    """Stores this machine's vote, and returns what `result_of_vote` does."""
    yield Create(_name(machine), b"%d" % optimizers)
    return (yield from result_of_vote(machine, machines))


def result_of_vote(machine: int, machines: int) -> StoreCoroutine[int]:
    """Returns how many optimizers all machines have agreed to restart; 0 if they have not."""
    names = tuple(map(_name, range(machines)))
    began = yield from now()
    pauses = doubling(MIN_POLL, 1.0)
    while True:
        votes = yield Get(names)
        own = votes[machine] or VETO
        if own == VETO or not own.isdigit() or {*votes} - {own, None}:
            return 0
        if None not in votes:
            return int(own)
        if (yield Pause(next(pauses))) - began > VOTE_TIMEOUT:
            yield Create(names[votes.index(None)], VETO)
