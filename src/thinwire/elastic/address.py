"""Chooses the address at which the other workers of an elastic group reach this one.

torchft's default is the hostname, which machines in different networks rarely resolve. Every
worker reaches the lighthouse, so the address on the way there is the better guess.
"""

from __future__ import annotations

import os
import socket
from dataclasses import dataclass
from itertools import chain
from urllib.parse import urlsplit

from thinwire.base.network import address_towards, interfaces, is_loopback, is_own, resolved
from thinwire.errors import ConfigError


@dataclass(frozen=True)
class Address:
    """Where a worker can be reached.

    Args:
        host: the name or address of its store and manager, as the lighthouse passes it on.
        gloo: the address at which Gloo listens; None leaves the choice to torch.
    """

    host: str
    gloo: str | None


def host_of(lighthouse: str) -> str:
    """Returns the name or address in a lighthouse's URL.

    Raises:
        ConfigError: it is no such URL.

    Example:
        >>> host_of("http://[fd77::1]:29510")
        'fd77::1'
    """
    try:
        parts = urlsplit(lighthouse)
        if parts.scheme in ("http", "https") and parts.hostname and parts.port != 0:
            return parts.hostname
    except ValueError:
        pass  # The port is no number, as after an IPv6 address without brackets.
    raise ConfigError(
        f"{lighthouse!r} is not a lighthouse's address; write http://host:port, or "
        "http://[address]:port with IPv6"
    )


def in_url(host: str) -> str:
    """Returns a name or an address as it is written before a port."""
    return f"[{host}]" if ":" in host else host


def own_address(lighthouse: str, host: str | None) -> Address:
    """Returns where this worker can be reached.

    Args:
        lighthouse: the lighthouse's name or address.
        host: the user's choice, or None.

    Raises:
        ConfigError: the lighthouse's name does not resolve, or there is no route to it.
    """
    towards = address_towards(lighthouse)
    if named := os.environ.get("GLOO_SOCKET_IFNAME"):
        # Frames go to that interface, so the others must reach it in any case.
        there = interfaces().get(named.partition(",")[0], [towards])
        return Address(host or there[0], None)
    if host is not None:
        # On this machine a name may mean loopback, and a router's address cannot be listened at.
        usable = (a for a in resolved(host) if is_own(a) and (a == host or not is_loopback(a)))
        return Address(host, next(usable, None if is_loopback(towards) else towards))
    if is_loopback(towards):
        # The lighthouse is on this machine, so the way there says nothing about the way to others.
        own = (*resolved(socket.gethostname()), *chain(*interfaces().values()))
        towards = next((a for a in own if is_own(a) and not is_loopback(a)), towards)
    return Address(towards, towards)
