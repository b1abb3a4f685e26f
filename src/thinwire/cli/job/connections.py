"""Finds each machine's address and interface, and tests the connections as the doctor does.

Gloo connects every machine with every other, on ports that the system chooses. Without these tests,
a firewall or a wrong interface would make a job hang without a message.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import astuple
from typing import Any, NamedTuple

from thinwire.cli.addresses import LOOPBACK, addresses_of
from thinwire.cli.hosts.checks import count_gpus
from thinwire.cli.hosts.messages import Examine, Gathered, Reach
from thinwire.cli.hosts.remote import RemoteHost
from thinwire.cli.line import examined_lines
from thinwire.cli.probes import Listener
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import Address


class Network(NamedTuple):
    """What the machines of a job have found. This machine comes first in each list.

    Args:
        address: the address at which all hosts reach this machine.
        interfaces: the interface of each machine that leads to the others; None if unknown.
        gpus: the number of each machine's GPUs.
    """

    address: str
    interfaces: Sequence[str | None]
    gpus: Sequence[int]


def examine(remotes: Sequence[RemoteHost], names: Sequence[str], listen: Address) -> Network:
    """Tests the connections between all machines, which have these names.

    Raises:
        ConfigError: a machine cannot reach another, or a host has failed.
    """
    with ThreadPoolExecutor(1) as pool:
        own_gpus = pool.submit(count_gpus)
        address, host_gpus = _own_address(remotes, listen)

    def gather(_: str, value: Any) -> list[Any]:
        values = [value, *(remote.answer(Gathered).values[0] for remote in remotes)]
        for remote in remotes:
            remote.send(Gathered(values))
        return values

    for number, remote in enumerate(remotes, 1):
        remote.send(Examine(number, names[number], address))
    found = examined_lines(gather, 0, address, names[0], measures=False)
    if found["problem"]:
        raise ConfigError(found["problem"])
    interfaces = [machine["interface"] for machine in found["machines"]]
    return Network(address, interfaces, [own_gpus.result(), *host_gpus])


def _own_address(remotes: Sequence[RemoteHost], listen: Address) -> tuple[str, list[int]]:
    """Returns the first of this machine's addresses that all hosts reach, and the hosts' GPUs."""
    # A host may be another account, or a container, on this very machine.
    candidates = dict.fromkeys(
        [*(each.host.strip("[]") for each in addresses_of(listen)), LOOPBACK]
    )
    with ExitStack() as stack:
        targets = []
        for candidate in candidates:
            with suppress(ConfigError):  # A provider's public address is not this machine's own.
                targets.append(stack.enter_context(Listener(candidate)).target)
        for remote in remotes:
            remote.send(Reach([astuple(target) for target in targets]))
        answers = [remote.answer(Gathered).values for remote in remotes]
    gpus = [count for count, _ in answers]
    failures = [reasons for _, reasons in answers]
    for index, target in enumerate(targets):
        if not any(reasons[index] for reasons in failures):
            return target.address, gpus
    remote, reasons = min(zip(remotes, failures, strict=True), key=lambda pair: pair[1].count(None))
    address, reason = next((t.address, r) for t, r in zip(targets, reasons, strict=True) if r)
    raise ConfigError(
        f"{remote.name.login} cannot connect to this machine at {address} ({reason}). This method "
        "opens connections both ways, on ports that the system chooses. If this machine has a "
        f"firewall, let it accept TCP from {remote.name.login} on all ports. If a router with NAT "
        "is between them, join them by a tunnel such as WireGuard, or leave out --preset"
    )
