"""`thinwire key`: the key file with which workers encrypt their frames."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def key(
    file: Annotated[Path, typer.Argument(help="File to write, such as run.key.")],
) -> None:
    """Make a key file, with which workers encrypt what they send.

    Copy it to each worker over a channel that you trust, such as scp, and
    give its path to `thinwire run --key`, or in Python to
    tw.Private(None, key=...) or Quorum(..., key=...).
    Whoever has the file can read and change what workers send. A file that
    exists is never overwritten.
    """
    from thinwire.base.encryption import make_key_file
    from thinwire_cli.output import echo

    made = make_key_file(file)
    echo(f"{file}: a new key, fingerprint {made.fingerprint}. Copy the file to each worker")
