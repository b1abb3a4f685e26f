"""Finds the address at which other machines reach this one."""

from __future__ import annotations

import contextlib
import socket

import psutil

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


def interfaces() -> dict[str, list[str]]:
    """Returns each interface's IPv4 and IPv6 addresses, in Gloo's order.

    Link-local IPv6 addresses are left out: every interface has one, and it leads through no router.
    """
    found: dict[str, list[str]] = {}
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            is_ip = entry.family in (socket.AF_INET, socket.AF_INET6)
            if is_ip and not entry.address.startswith("fe80:"):
                found.setdefault(name, []).append(entry.address)
    return found


def family_of(address: str) -> socket.AddressFamily:
    """Returns whether an address is of IPv4 or of IPv6."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def is_loopback(address: str) -> bool:
    """Returns whether only this machine can reach an address."""
    return address.startswith("127.") or address == "::1"


def is_own(address: str) -> bool:
    """Returns whether this machine has an address."""
    with contextlib.suppress(OSError), socket.socket(family_of(address)) as tried:
        tried.bind((address, 0))
        return True
    return False


def resolved(name: str) -> list[str]:
    """Returns the addresses of a name, or none."""
    try:
        return [str(each[4][0]) for each in socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM)]
    except (OSError, UnicodeError):
        return []
