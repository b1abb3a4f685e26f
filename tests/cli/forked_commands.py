"""Commands that start at once, with the workers that they start; see `tests.helpers.forked`."""

from __future__ import annotations

from tests.helpers import forked


def thinwire(*arguments: str) -> list[str]:
    """Returns the command `thinwire` with these arguments."""
    python = forked.python()
    program = f"import sys, thinwire.cli; sys.executable = {python!r}; thinwire.cli.main()"
    return [python, "-c", program, *arguments]
