"""How an experiment without a stored page ends: its table in a file and on the screen."""

from __future__ import annotations

from pathlib import Path


def publish(text: str, out: Path) -> None:
    """Writes the table to its file and shows it."""
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(text, encoding="utf-8")
    print(text)
