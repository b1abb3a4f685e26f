"""`thinwire key`: the key file with which workers encrypt their frames."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def key(
    file: Annotated[Path, typer.Argument(help="The file to create, such as run.key.")],
) -> None:
    """Create a key file that encrypts the traffic between machines.

    Copy the file to each machine over a secure channel, such as scp, and pass
    it to `thinwire run --key`. In Python, pass it as key= to tw.Private,
    tw.Bucket or Quorum. You don't need a key file if you use an invitation.

    Anyone who has the file can read and change what the machines send. An
    existing file is never overwritten.
    """
    from thinwire.base.encryption import make_key_file
    from thinwire.cli.output import echo

    made = make_key_file(file)
    echo(f"{file}: a new key, fingerprint {made.fingerprint}. Copy the file to each worker")
