"""Which of this machine's network interfaces Gloo and NCCL would take."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterable

from thinwire.base.network import address_towards, interfaces, is_loopback, is_own, resolved

LOOKUP = 3.0
"""Seconds for a name server; behind a tunnel it may never answer."""


def interface_of(address: str) -> str | None:
    """Returns the name of the interface that has this address."""
    return next((name for name, each in interfaces().items() if address in each), None)


def resolved_soon(name: str) -> list[str]:
    """Returns the addresses of a name; none if it has none, or if no answer comes in time."""
    found: list[str] = []
    thread = threading.Thread(target=lambda: found.extend(resolved(name)), daemon=True)
    thread.start()
    thread.join(LOOKUP)
    return list(found)


def default_address() -> str:
    """Returns the address that Gloo takes where nothing names an interface.

    It is what the host's name means there, if the machine has that address, and else loopback.
    Debian and Ubuntu write 127.0.1.1 for it into /etc/hosts.
    """
    return next(filter(is_own, resolved_soon(socket.gethostname())), "127.0.0.1")


def own_address(towards: str) -> tuple[str, str | None]:
    """Returns the address at which others reach this machine, and what is wrong with it, or None.

    Args:
        towards: the address of another machine.
    """
    address, known = address_towards(towards), interfaces()
    if not known:
        return address, None
    right = interface_of(address)
    for variable, choose in (
        ("NCCL_SOCKET_IFNAME", nccl_takes),
        ("GLOO_SOCKET_IFNAME", _gloo_takes),
    ):
        if not (wish := os.environ.get(variable)):
            continue
        taken = [known[name][0] for name in choose(wish, known)]
        here = f"{variable}={wish} on {socket.gethostname()}"
        advice = f"; {towards} is reached by {right}: set {variable}={right} there" if right else ""
        if not taken:
            return address, f"{here} names no interface with an address{advice}"
        if all(map(is_loopback, taken)) and not is_loopback(address):
            return address, f"{here} is {taken[0]}, which no other machine can reach{advice}"
        if choose is _gloo_takes:
            return taken[0], None
    return address, None


def _gloo_takes(wish: str, names: Iterable[str]) -> list[str]:
    return [name for name in names if name == wish.partition(",")[0]]


def nccl_takes(wish: str, names: Iterable[str]) -> list[str]:
    """Returns the interfaces that a value of NCCL_SOCKET_IFNAME allows.

    Example:
        >>> names = ["lo", "eth0", "eth1", "wg0"]
        >>> nccl_takes("eth", names), nccl_takes("=eth,wg0", names), nccl_takes("^lo,eth", names)
        (['eth0', 'eth1'], ['wg0'], ['wg0'])
    """
    excluded, wish = wish.startswith("^"), wish.removeprefix("^")
    exact, listed = wish.startswith("="), tuple(filter(None, wish.removeprefix("=").split(",")))
    return [n for n in names if (n in listed if exact else n.startswith(listed)) != excluded]
