"""A listener's address, and the names that are valid in its folder."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import NamedTuple

from thinwire.base.location import shown
from thinwire.base.text import brief
from thinwire.errors import ConfigError

SCHEME = "thinwire://"
HOST_AND_PORT = re.compile(r"([\w.-]+|\[[0-9a-fA-F:.]+\]):(\d{1,9})", re.ASCII)
_NAME = re.compile(r"(\w[\w.-]{0,199}(/|\Z)){0,8}", re.ASCII)


def checked_name(name: str) -> str:
    """Returns an object or folder name unchanged; raises a ConfigError if it is not a safe path.

    Example:
        >>> checked_name("rounds/12/0.first")
        'rounds/12/0.first'
    """
    if not _NAME.fullmatch(name):
        raise ConfigError(
            f"{brief(name)} is not a valid name in a listener's folder: use letters, digits, '_', "
            "'.' and '-', and do not begin a path component with '.' or '-'"
        )
    return name


@dataclass(frozen=True)
class Address:
    """A listener's host and port, and a subfolder that is either empty or ends with a slash."""

    host: str
    port: int
    folder: str = ""

    @staticmethod
    def of(text: str) -> Address:
        """Parses HOST:PORT or a URL; raises a ConfigError if the text is neither.

        Example:
            >>> Address.of("thinwire://[::1]:7077/second")
            Address(host='[::1]', port=7077, folder='second/')
        """
        target, _, folder = text.removeprefix(SCHEME).rstrip("/").partition("/")
        match = HOST_AND_PORT.fullmatch(target)
        if match is None or not 0 < int(match[2]) < 1 << 16:
            raise ConfigError(
                f"{brief(shown(text))} is not a valid address: write HOST:PORT, with a port from 1 "
                "to 65535"
            )
        return Address(match[1], int(match[2]), checked_name(folder and f"{folder}/"))

    @property
    def target(self) -> str:
        """The address as HOST:PORT, without the subfolder."""
        return f"{self.host}:{self.port}"

    def __str__(self) -> str:
        return f"{SCHEME}{self.target}/{self.folder}".rstrip("/")


class Deputy(NamedTuple):
    """A machine's peer port that serves the run while the listener does not answer.

    Args:
        target: the port's address, as HOST:PORT.
        is_own: whether the port is on this machine.
    """

    target: str
    is_own: bool = False
