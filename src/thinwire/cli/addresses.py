"""Finds the addresses at which other machines may reach a listener, the likeliest first."""

from __future__ import annotations

import ipaddress
import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address

import psutil

from thinwire.base.network import address_towards, is_loopback, resolved
from thinwire.base.platforms import linux, native
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import Address

LOOPBACK = "127.0.0.1"
WILDCARD_HOSTS = {"0.0.0.0": LOOPBACK, "[::]": "localhost"}
"""Maps each wildcard address to a loopback address at which this machine reaches itself.

gRPC listens on IPv4 and on IPv6 at either of them."""
ELSEWHERE = ("192.0.2.1", "2001:db8::1")
"""Addresses reserved for documentation, which are only used to look up the default routes."""
PROVIDERS = (("PUBLIC_IPADDR", "VAST_TCP_PORT_"), ("RUNPOD_PUBLIC_IP", "RUNPOD_TCP_PORT_"))
"""Vast's and RunPod's variables: the public address, and the name prefix for public ports."""
INTERNAL_INTERFACES = ("docker", "br-", "virbr", "lxcbr", "lxdbr", "podman", "cni", "vmnet")
"""Bridges that lead only to this machine's own containers and virtual machines."""
MAX_ADDRESSES = 5
"""The maximum number of addresses in an invitation. Each address makes it longer."""
REMAP = "`thinwire invite --address HOST:PORT` prints an invitation with another address"


def parse_port(text: str) -> Address:
    """Parses HOST:PORT, or a PORT at all addresses; raises a ConfigError if it is invalid."""
    return Address.of(f"0.0.0.0:{text}" if text.isdecimal() else text)


def addresses_of(listen: Address, environment: Mapping[str, str] = os.environ) -> list[Address]:
    """Returns at least one address of a listener."""
    if listen.host not in WILDCARD_HOSTS:
        return [listen]
    own = [Address(f"[{host}]" if ":" in host else host, listen.port) for host in _own_hosts()]
    found = list(dict.fromkeys([*_published(listen.port, environment), *own]))
    return found[:MAX_ADDRESSES] or [Address(WILDCARD_HOSTS[listen.host], listen.port)]


def local_address(listen: Address) -> Address:
    """Returns where a listener's own processes reach it: on loopback, which no network changes."""
    if listen.host in WILDCARD_HOSTS:
        return replace(listen, host=WILDCARD_HOSTS[listen.host])
    is_local = any(map(is_loopback, resolved(listen.host.strip("[]"))))
    return listen if is_local else replace(listen, host=LOOPBACK)


def _published(port: int, environment: Mapping[str, str]) -> list[Address]:
    found = []
    for host, prefix in PROVIDERS:
        with suppress(KeyError, ConfigError):
            public_port = environment[f"{prefix}{port}"].strip()
            found.append(Address.of(f"{environment[host].strip()}:{public_port}"))
    return found


def _own_hosts() -> list[str]:
    """Returns the addresses on the default routes, and then one of each further interface."""
    routed = []
    for elsewhere in ELSEWHERE:
        with suppress(ConfigError):
            routed.append(address_towards(elsewhere))
    hosts = [host for host in routed if _leads_outside(host)]
    further = []
    states = psutil.net_if_stats()
    for name, entries in psutil.net_if_addrs().items():
        if name.startswith(INTERNAL_INTERFACES) or (name in states and not states[name].isup):
            continue
        usable = [entry.address for entry in entries if _leads_outside(entry.address)]
        if {*usable}.isdisjoint(hosts):
            further += sorted(usable, key=lambda host: ":" in host)[:1]
    return [*hosts, *further]


def _leads_outside(host: str) -> bool:
    ip = ip_of(host)
    if ip is None or ip.is_loopback:
        return False
    # Two PCs on one cable have link-local addresses. IPv6 ones also need the caller's interface.
    return ip.version == 4 or not ip.is_link_local


def ip_of(host: str) -> IPv4Address | IPv6Address | None:
    """Parses a host as an IP address; returns None if it is a host name."""
    with suppress(ValueError):
        return ipaddress.ip_address(host.strip("[]"))
    return None


def is_neighbour(ip: IPv4Address | IPv6Address) -> bool:
    """Returns whether an address lies in the subnet of one of this machine's interfaces."""
    for entry in (each for entries in psutil.net_if_addrs().values() for each in entries):
        own = ip_of(entry.address)
        mask = ip_of(entry.netmask or "")
        if own is None or mask is None or own.version != ip.version:
            continue
        if int(own) & int(mask) == int(ip) & int(mask):
            return True
    return False


def hardware_addresses() -> set[str]:
    """Returns the MAC addresses of this machine's own interfaces."""
    return {
        entry.address
        for name, entries in psutil.net_if_addrs().items()
        for entry in entries
        if entry.family == psutil.AF_LINK
        and entry.address.strip("0:")
        and not name.startswith(INTERNAL_INTERFACES)
    }


def why_unreachable(listen: Address, environment: Mapping[str, str] = os.environ) -> str:
    """Returns why other machines may not reach any address of a listener, or ""."""
    if listen.host not in WILDCARD_HOSTS or _published(listen.port, environment):
        return ""
    for host, prefix in PROVIDERS:
        if host in environment:
            return (
                f"{host} is set, but {prefix}{listen.port} is not, so the provider may not forward "
                f"port {listen.port}. Open it in the instance's settings, or listen on an open one"
            )
    own = [ip for ip in map(ip_of, _own_hosts()) if ip is not None]
    if not own:
        return f"{socket.gethostname()} has no network address, so only it can use the invitation"
    if any(ip.is_global for ip in own):
        return ""
    if os.path.exists("/.dockerenv") or os.path.exists("/run/.containerenv"):
        return (
            f"in a container, {own[0]} may be hidden from other machines. If so, publish the port, "
            f"as by `docker run -p {listen.port}:{listen.port}`; {REMAP}"
        )
    if linux.is_wsl():
        return (
            f"under WSL2, {own[0]} may be hidden from other machines. If so, set "
            f"networkingMode=mirrored in .wslconfig, or forward the port in Windows; {REMAP}"
        )
    return ""


def why_nobody_comes(listen: Address) -> str:
    """Returns firewall advice for a listener that no machine has reached; "" on loopback."""
    ip = ip_of(listen.host)
    if listen.host == "localhost" or (ip is not None and ip.is_loopback):
        return ""
    return (
        "no other machine has reached this one yet. If one is trying, a firewall may block TCP "
        f"port {listen.port} here: {native.firewall_advice(listen.port)}"
    )
