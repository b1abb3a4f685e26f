"""Run: one method's run, as read from its logs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from sys import float_info
from typing import Any, TypeGuard

Line = dict[str, Any]


@dataclass(eq=False)
class Run:
    """One method's run, with all its resumptions.

    Args:
        file: of the log; if several logs are one run, the last one.
        task: what was learned.
        method: the method's name.
        head: the log's first line.
        rounds: its round lines.
        evaluations: its evaluation lines.
        result: its result line, or nothing.
        status: "done", "interrupted", "failed", or "unfinished" if the log has no end.
        error: why it failed, if it did.
        notes: its warnings, and what compression has cost it.
    """

    file: Path
    task: str
    method: str
    head: Line
    rounds: list[Line] = field(default_factory=list)
    evaluations: list[Line] = field(default_factory=list)
    result: Line = field(default_factory=dict)
    status: str = "unfinished"
    error: str = ""
    notes: list[str] = field(default_factory=list)

    @property
    def settings(self) -> Line:
        """The run's settings, from the log's first line."""
        return dict(self.head.get("settings") or {})

    @property
    def seed(self) -> int | None:
        """The run's seed, if it has one."""
        return self.head.get("seed")

    @property
    def drawable(self) -> bool:
        """Whether there is anything to draw."""
        return bool(self.rounds or self.evaluations)


def finite(value: object) -> TypeGuard[float]:
    """Whether a value is a number that can be drawn: no NaN, no infinity, no text, no boolean.

    Example:
        >>> finite(0.5), finite(float("nan")), finite(True), finite(10**400), finite("0.5")
        (True, False, False, False, False)
    """
    number = isinstance(value, (int, float)) and not isinstance(value, bool)
    return number and -float_info.max <= value <= float_info.max  # type: ignore[operator]


def names_of(files: Sequence[Path]) -> dict[Path, str]:
    """Returns a short name for each file: its last parts, as many as tell it from the others.

    Example:
        >>> list(names_of([Path("runs/a/log.jsonl"), Path("runs/b/log.jsonl")]).values())
        ['a/log.jsonl', 'b/log.jsonl']
    """
    parts = 1
    every = list(dict.fromkeys(files))
    while True:
        names = {file: "/".join(file.parts[-parts:]) for file in every}
        if len(set(names.values())) == len(every) or parts >= max(len(f.parts) for f in every):
            return names
        parts += 1
