"""An invitation: a listener's addresses and its key, as one word that survives copying.

    tw1-  base32( key 32 | HOST:PORT[,HOST:PORT...] | CRC-32 4 )

An invitation is a secret. It is passed in an environment variable, since process lists show
arguments, and error messages never include any part of it.
"""

from __future__ import annotations

import base64
import os
import re
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from thinwire.base.encryption import SECRET, make_key_file
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import Address

VARIABLE = "THINWIRE_JOIN"
PREFIX = "tw1-"
CHECKSUM = 4
MAX_LENGTH = 1000
_ADDED_BY_COPYING = re.compile(r"""[\s"'`\\\u200b\ufeff]""")
_INVITATION_PATTERN = re.compile(rf"{PREFIX}\w{{40}}")


@dataclass(frozen=True)
class Invitation:
    r"""Everything that a machine needs to join a listener.

    Args:
        address: the address at which the listener is most likely reachable.
        secret: the listener's key.
        alternatives: the listener's other addresses.

    Example:
        >>> text = Invitation(Address("10.0.0.1", 7077), bytes(32)).text
        >>> Invitation.read(f" {text[:30]}\r\n  {text[30:].upper()}").address.target
        '10.0.0.1:7077'
    """

    address: Address
    secret: bytes = field(repr=False)
    alternatives: tuple[Address, ...] = ()

    @property
    def addresses(self) -> list[Address]:
        """All of the listener's addresses, starting with the most likely to be reachable."""
        return [self.address, *self.alternatives]

    @property
    def text(self) -> str:
        """The invitation encoded as a single word, which `read` parses."""
        body = self.secret + ",".join(address.target for address in self.addresses).encode()
        data = body + zlib.crc32(body).to_bytes(CHECKSUM, "little")
        return PREFIX + base64.b32encode(data).decode().rstrip("=").lower()

    @staticmethod
    def read(text: str) -> Invitation:
        """Parses an invitation; raises a ConfigError if it is damaged."""
        word = _cleaned(text[:MAX_LENGTH])
        letters = word.removeprefix(PREFIX)
        with suppress(ValueError, ConfigError):
            data = base64.b32decode(letters + "=" * (-len(letters) % 8), casefold=True)
            first, *alternatives = map(Address.of, data[SECRET:-CHECKSUM].decode().split(","))
            invitation = Invitation(first, data[:SECRET], tuple(alternatives))
            if invitation.text == word:
                return invitation
        reason = f"its {len(word)} characters are incomplete, or one is wrong"
        if not word.startswith(PREFIX):
            reason = f"it does not begin with {PREFIX}"
        raise ConfigError(
            f"the invitation is damaged: {reason}. Copy it into {VARIABLE} again; "
            "`thinwire invite` prints it on the first machine"
        )

    @contextmanager
    def key_file(self) -> Iterator[Path]:
        """Yields a temporary file with the invitation's key, which only this user can read."""
        with tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True) as folder:
            file = Path(folder, "invitation.key")
            make_key_file(file, lambda _: self.secret)
            yield file


def _cleaned(text: str) -> str:
    return _ADDED_BY_COPYING.sub("", text).removeprefix(f"{VARIABLE}=").lower()


def looks_like_invitation(text: str) -> bool:
    """Returns whether an argument holds an invitation, perhaps a damaged one."""
    return _INVITATION_PATTERN.search(_cleaned(text)) is not None


def take_from_environment() -> Invitation | None:
    """Returns the user's invitation, if any, and hides it from all later child processes."""
    text = os.environ.pop(VARIABLE, None)
    if text is not None and not text.strip():
        # Otherwise the command would silently run without the other machines.
        raise ConfigError(f"{VARIABLE} is empty: give it the invitation, or unset it")
    return None if text is None else Invitation.read(text)
