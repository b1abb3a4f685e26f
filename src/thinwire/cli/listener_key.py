"""A listener's key: in its folder, and in the user's cache for the next experiment's folder.

The names in the folder begin with a dot, so the listener does not serve them.
"""

from __future__ import annotations

import os
import zlib
from contextlib import suppress
from pathlib import Path

from thinwire.base.encryption import SECRET, make_key_file, read_key_file, replace_key_file
from thinwire.base.files import make_folder
from thinwire.errors import ConfigError

ADDRESS_FILE = ".address"


def _remembered_keys() -> Path:
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return Path(cache, "thinwire", "keys")


def _file_of_directory() -> Path:
    # An invitation to one project must not open another.
    return _remembered_keys() / f"{zlib.crc32(os.getcwdb()):08x}.key"


def secret_of_directory() -> bytes:
    """Returns the key that listeners in the working directory have had, or a new one."""
    with suppress(OSError, ConfigError):
        return read_key_file(_file_of_directory()).secret
    return os.urandom(SECRET)


def remember(secret: bytes) -> None:
    """Makes a key that of the working directory, unless it has one."""
    # If this fails, only a new folder gets a new invitation.
    with suppress(OSError, ConfigError):
        make_folder(_remembered_keys(), 0o700)
        make_key_file(_file_of_directory(), lambda _: secret)


def replace_remembered(old: bytes, new: bytes) -> None:
    """Gives every directory that has had one key the other."""
    for file in _remembered_keys().glob("*.key"):
        try:
            is_old = read_key_file(file).secret == old
        except ConfigError:
            continue
        if is_old:
            replace_key_file(file, new)
