"""A hub's settings, which every worker adopts: H, compressor, rules, seed; and the tensors."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

from thinwire.algorithm.compress import FOR_HUBS, Compressor
from thinwire.algorithm.exchange import Hub
from thinwire.algorithm.exchange.consensus import mismatch
from thinwire.algorithm.outer import Adopt
from thinwire.base.arguments import in_range, of_kind, whole
from thinwire.base.flat import Spans
from thinwire.base.schedules import HSchedule, check_schedule, schedule_json
from thinwire.base.text import brief, one_line
from thinwire.base.value import Value
from thinwire.errors import ConfigError

Description = dict[str, Any]
"""A worker's or a hub's settings and tensors, as plain data."""


@dataclass(frozen=True)
class HubSettings:
    """The settings of one run on a hub.

    Args:
        H: the most local steps of a round: a number, a schedule or `RandomGaps`.
        seconds: of computing, after which a round ends, even before H steps; None for H steps.
        compressor: the operator of the workers' messages.
        exchange: the rules of the hub.
        seed: of the random choices.
    """

    H: HSchedule = 8
    seconds: float | None = None
    compressor: Compressor = field(default_factory=lambda: FOR_HUBS)
    exchange: Hub = field(default_factory=Hub)
    seed: int = 0

    def __post_init__(self) -> None:
        if callable(self.H):
            raise ConfigError(
                "a hub cannot send its workers a function H; give a number or a schedule"
            )
        check_schedule(self.H)
        of_kind(self, "compressor", self.compressor, Compressor)
        of_kind(self, "exchange", self.exchange, Hub)
        whole(self, "seed", self.seed, 0, (1 << 63) - 1)
        if self.seconds is not None:
            in_range(self, "seconds", self.seconds, 1e-3, 1e6)

    def as_dict(self) -> Description:
        """Returns the settings as plain data."""
        return {
            "H": schedule_json(self.H),
            "seconds": self.seconds,
            "compressor": self.compressor.to_json(),
            "exchange": self.exchange.to_json(),
            "outer": Adopt().to_json(),
            "seed": self.seed,
        }

    @staticmethod
    def from_dict(data: Description) -> HubSettings:
        """Returns the settings that `as_dict` wrote.

        Raises:
            ConfigError: something is missing, or this version does not know it.
        """
        known = HubSettings().as_dict()
        if not isinstance(data, dict) or data.keys() != known.keys():
            given = sorted(map(str, data)) if isinstance(data, dict) else data
            raise ConfigError(f"a hub's settings are {', '.join(known)}; these are {brief(given)}")
        if data["outer"] != known["outer"]:
            raise ConfigError(
                f"outer is {brief(data['outer'])}, but a worker of a hub takes over the hub's "
                f"model, which is {known['outer']!r}; set the outer step of the hub: "
                "Hub(outer=...)"
            )
        try:
            H = data["H"]
            if isinstance(H, dict):
                H = Value.from_json(H)
            elif isinstance(H, list):
                H = tuple(tuple(pair) if isinstance(pair, list) else pair for pair in H)
            return HubSettings(
                H=H,
                seconds=data["seconds"],
                compressor=Value.from_json(data["compressor"]),
                exchange=Value.from_json(data["exchange"]),
                seed=data["seed"],
            )
        except (KeyError, TypeError, ValueError) as error:
            reason = one_line(error, 1500)  # It may repeat a value of any length.
            raise ConfigError(f"the hub's settings cannot be read: {reason}") from None


def difference(hub: Description, worker: Description) -> tuple[str, str] | None:
    """Returns ("settings" or "tensors", both sides in words) where a worker differs, or None.

    Example:
        >>> hub = {"settings": {"H": 8}, "tensors": []}
        >>> print(difference(hub, {"settings": {"H": 4}, "tensors": []})[1])
        H is 4 here and 8 on the hub; leave it out to adopt the hub's
    """
    found = mismatch(hub, worker, strict=True)
    if found is None:
        return None
    kind, what, there, here = found
    way = {"settings": "leave it out to adopt the hub's", "tensors": "build the same model"}
    return kind, f"{what} is {here} here and {there} on the hub; {way[kind]}"


def read_description(text: str) -> Description:
    """Returns a worker's settings and tensors from JSON.

    Raises:
        ValueError: the text holds something else.
    """
    given = json.loads(text)
    sound = isinstance(given, dict) and isinstance(given.get("settings"), dict)
    sound = sound and isinstance(given.get("tensors"), list)
    if not sound or not all(
        isinstance(t, list) and all(isinstance(part, str) for part in t) for t in given["tensors"]
    ):
        raise ValueError("it lacks settings or tensors")
    description: Description = given
    return description


def spans_of(tensors: list[list[str]]) -> Spans:
    """Returns the spans of described tensors."""
    shapes = (t[1].strip("(),").split(",") for t in tensors)
    return Spans(
        tuple(t[0] for t in tensors),
        tuple(tuple(int(n) for n in shape if n.strip()) for shape in shapes),
    )
