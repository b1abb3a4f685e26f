"""Finds the address at which other machines reach this one."""

from __future__ import annotations

import socket

from thinwire.errors import ConfigError


def address_towards(host: str, port: int = 9) -> str:
    """Returns this machine's address on the way to a host, IPv4 or IPv6; sends nothing.

    Args:
        host: a name or an address.
        port: the port there; it matters only where routes depend on it.

    Raises:
        ConfigError: the name has no address, or there is no route to any of its addresses.

    Example:
        >>> address_towards("127.0.0.1")
        '127.0.0.1'
    """
    try:
        found = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_DGRAM)
    except (OSError, UnicodeError) as error:
        raise ConfigError(
            f"{socket.gethostname()} cannot resolve the name {host!r}; give an address, as "
            "`ip address` shows it on that machine"
        ) from error
    why = None
    # A name may have addresses of both families, of which a tunnel carries one.
    for family, kind, _, _, there in found:
        try:
            with socket.socket(family, kind) as asked:
                asked.connect(there)
                return str(asked.getsockname()[0])
        except OSError as error:
            why = error
    raise ConfigError(
        f"{socket.gethostname()} has no route to {host}: {why and why.strerror}. Look at its "
        "cable, wireless network or VPN, and at the address"
    ) from why
