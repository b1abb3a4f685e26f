"""How every bench ends: its table in a file and on the screen."""

from __future__ import annotations

from pathlib import Path


def publish(text: str, out: Path) -> None:
    """Writes the table to its file and shows it."""
    out.write_text(text, encoding="utf-8")
    print(text)
