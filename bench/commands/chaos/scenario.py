"""Generates random fault scenarios. The same seed and number always give the same scenario."""

from __future__ import annotations

import random
from dataclasses import asdict, dataclass
from typing import Any

KINDS = ("sync", "elastic", "ring", "gossip")
N = 4
ROUNDS = 50
DEADLINE = 3.0
"""Seconds after which the others continue without a silent worker."""
FIRST, LAST = 4, ROUNDS - 8
"""The bounds of the rounds in which a fault may occur; `LAST` is exclusive."""
FOR_GOOD = 0.5
"""The probability that an elastic worker which is killed does not come back."""
SPOILS = 14
"""The first round in which snapshots may be corrupted."""


@dataclass(frozen=True)
class Event:
    """One fault of one worker, in its own process or outside it.

    Args:
        what: "kill" (SIGKILL), "exit" (it ends itself), "stop" (SIGSTOP, and SIGCONT after some
            seconds), "slow" (every message is late for a few rounds), "cut" (its connections
            break), "lose" (a message never comes), "term" (SIGTERM), "full" (its disk is full),
            "flip" or "short" (killed, and its newest snapshot then corrupted or truncated).
        who: the worker's number.
        round: the round in or after which the fault occurs.
        turn: the index of the message within that round at which the fault occurs.
        seconds: the fault's duration. For the "kill" of an elastic worker, the delay until the
            worker returns, or 0 if it never does.
    """

    what: str
    who: int
    round: int
    turn: int
    seconds: float = 0.0


@dataclass(frozen=True)
class Scenario:
    """A training run and the faults that are injected into it.

    Args:
        number: the scenario's number.
        seed: the seed for the model, the data order and the compressors.
        kind: the kind of exchange, one of `KINDS`.
        form: the specific exchange of that kind; see `FORMS`.
        events: the faults, in the order of their rounds.
        hosts: whether each worker has its own network namespace, whose link is slowed and cut.
    """

    number: int
    seed: int
    kind: str
    form: str
    events: tuple[Event, ...]
    hosts: bool = False

    def as_dict(self) -> dict[str, Any]:
        """Returns the scenario as plain data."""
        return asdict(self)

    @staticmethod
    def of(data: dict[str, Any]) -> Scenario:
        """Builds a scenario from the output of `as_dict`."""
        return Scenario(**{**data, "events": tuple(Event(**e) for e in data["events"])})


FORMS = {
    "sync": ("server", "gather"),
    "elastic": ("gather", "server", "ring"),
    "ring": ("ring", "two-phase", "gather"),
    "gossip": ("gossip", "choco"),
}
LINK = ("slow", "cut")
"""Faults of a link, not of a worker."""
HARM = {
    "sync": ("kill", "exit", "stop", "slow", "cut", "term", "full", "flip", "short"),
    "ring": ("kill", "exit", "stop", "slow", "cut", "term", "full", "flip", "short"),
    "gossip": ("kill", "exit", "stop", "slow", "lose", "term", "full", "flip", "short"),
    "elastic": ("kill", "exit", "stop", "slow", "cut", "flip"),
}


def draw_scenario(
    seed: int, number: int, kinds: tuple[str, ...] = KINDS, hosts: bool = False
) -> Scenario:
    """Generates the fault scenario for a seed and a number.

    Args:
        seed: the seed of all scenarios.
        number: the scenario's number, from 0; kinds take turns.
        kinds: the kinds to choose from.
        hosts: whether each worker has its own network namespace.

    Example:
        >>> draw_scenario(0, 1) == draw_scenario(0, 1), draw_scenario(0, 1) == draw_scenario(1, 1)
        (True, False)
        >>> Scenario.of(draw_scenario(0, 1).as_dict()) == draw_scenario(0, 1)
        True
    """
    draw = random.Random(seed * 1_000_003 + number)
    kind = kinds[number % len(kinds)]
    form = draw.choice(FORMS[kind])
    rounds = sorted(draw.sample(range(FIRST, LAST), draw.randint(1, 3)))
    events, gone = [], False
    for round in rounds:
        # There must be an intact snapshot before the one that is damaged.
        harm = [h for h in HARM[kind] if round >= SPOILS or h not in ("flip", "short")]
        what = draw.choice(harm)
        seconds = _lasts(what, kind, hosts, draw)
        if kind == "elastic" and what in ("kill", "exit"):
            # Only one of the four workers may stay away; without two there is no majority.
            stays_away = not gone and draw.random() < FOR_GOOD
            seconds = 0.0 if stays_away else seconds
            gone = gone or stays_away
        events.append(Event(what, draw.randrange(N), round, draw.randrange(6), seconds))
    return Scenario(number, draw.randrange(1 << 20), kind, form, _spared(events), hosts)


def _lasts(what: str, kind: str, hosts: bool, draw: random.Random) -> float:
    if what == "stop":
        return round(draw.choice((draw.uniform(0.2, 1.0), DEADLINE + draw.uniform(0.5, 1.0))), 2)
    if what in LINK and hosts:
        return round(draw.uniform(0.5, 1.5) + (DEADLINE if what == "cut" else 0.0), 2)
    if what == "slow":
        return round(draw.uniform(0.005, 0.02), 3)
    if kind == "elastic" and what in ("kill", "exit", "flip"):
        return round(draw.uniform(0.2, 1.5), 2)
    return 0.0


def _spared(events: list[Event]) -> tuple[Event, ...]:
    """Drops the events of any worker that has already left permanently."""
    gone: set[int] = set()
    left = []
    for event in events:
        if event.who not in gone:
            left.append(event)
        if event.what in ("kill", "exit") and not event.seconds:
            gone.add(event.who)
    return tuple(left)
