"""The lines between machines: which tests run in which order, and what their results mean.

Each machine listens at the address that Gloo would use there. A test that fails ends the others,
and all machines get the same sentence about it.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from typing import Any

from thinwire.base.network import address_towards, interfaces
from thinwire.cli.interfaces import (
    default_address,
    interface_of,
    nccl_takes,
    own_address,
    resolved_soon,
)
from thinwire.cli.probes import Listener, Target, failure_to_reach, measured, packet_sizes, reason
from thinwire.version import COMPATIBILITY, __version__, release_of

AllGather = Callable[[str, Any], list[Any]]
"""`gather(name, own)` returns the values that all machines give under that name, in their order."""
MOST_MEASURED = 8
"""Lines whose speed is measured, one after the other; all connections are tried in any case."""
AT_ONCE = 16
"""Machines that one machine calls at the same time."""
LEAST_MTU_OF_IPV6 = 1280
"""Linux turns IPv6 off on an interface with a lower MTU."""


@dataclass(frozen=True)
class Machine:
    """One machine, as it introduces itself to the others.

    Args:
        name: its host name.
        address: where it listens.
        interface: the one with that address; None where the system does not say.
        gloo: the address that Gloo takes there when nothing names an interface.
        port: where it answers these tests.
        key: what a caller must send first.
        thinwire: its version.
        compatibility: its `version.COMPATIBILITY`.
        problem: why the others cannot reach it, where it knows that itself.
        shadowed_by: another address of that interface, which Gloo takes if the interface is named.
        nccl: its NCCL_SOCKET_IFNAME, if that leaves out the interface.
    """

    name: str
    address: str
    interface: str | None
    gloo: str
    port: int
    key: str
    thinwire: str
    compatibility: int
    problem: str | None
    shadowed_by: str | None = None
    nccl: str | None = None

    @property
    def target(self) -> Target:
        """Where it answers tests."""
        return Target(self.address, self.port, self.key)


def examined_lines(
    gather: AllGather, number: int, first: str, name: str = "", measures: bool = True
) -> dict[str, Any]:
    """Returns how machines reach each other; all must call it, and all get the same answer.

    Args:
        gather: exchanges small values between the machines.
        number: of this machine, from 0.
        first: the address or name of machine 0.
        name: what messages call this machine; by default its host name.
        measures: whether the speed of the lines is measured, too.

    Returns:
        "ok"; "machines"; "problem", a sentence or None; "unresolved", the machines on which the
        name of machine 0 does not lead to it; "lines" from machine 0 to each other, with
        "round_trip_ms", the bits per second "to" and "from" it, headers included, and for both
        directions "loss" and "counted" as in `Measured`.
    """
    theirs = gather("route", address_towards(first) if number else None)
    # A name such as --master-addr boxa often means 127.0.1.1 on that machine itself.
    address, problem = own_address(first if number else theirs[1])
    with Listener(address) as listener:
        own = _introduced(name or socket.gethostname(), listener.target, problem)
        machines = [Machine(**each) for each in gather("machine", asdict(own))]
        knows = gather("name", not number or machines[0].address in resolved_soon(machines[0].name))
        problem = (
            next((m.problem for m in machines if m.problem), None)
            or other_version(machines)
            or unreached(machines, gather("reached", _to_each(failure_to_reach, machines, number)))
            or too_large(machines, gather("packets", _to_each(_packets, machines, number)))
        )
        lines: list[dict[str, Any]] = []
        if measures and not problem:
            lines, problem = _measured(gather, number, machines)
        gather("done", None)  # Until then others may still call this machine.
    shown = ("name", "address", "interface", "gloo", "shadowed_by", "nccl")
    return {
        "ok": problem is None,
        "machines": [{field: getattr(m, field) for field in shown} for m in machines],
        "lines": lines,
        "problem": problem,
        "unresolved": [each for each, known in enumerate(knows) if not known],
    }


def _introduced(name: str, at: Target, problem: str | None) -> Machine:
    interface, nccl = interface_of(at.address), os.environ.get("NCCL_SOCKET_IFNAME")
    first = interfaces()[interface][0] if interface else at.address
    return Machine(
        name, at.address, interface, default_address(), at.port, at.key,
        __version__, COMPATIBILITY, problem,
        shadowed_by=None if first == at.address else first,
        nccl=nccl if nccl and interface and not nccl_takes(nccl, [interface]) else None,
    )  # fmt: skip


def _to_each[T](
    test: Callable[[Target], T], machines: Sequence[Machine], number: int
) -> list[T | None]:
    """Returns the result of a test of each other machine, and None in this one's place."""
    with ThreadPoolExecutor(AT_ONCE) as pool:
        return list(pool.map(lambda m: None if m is machines[number] else test(m.target), machines))


def _packets(target: Target) -> tuple[int, int] | str | None:
    """Returns None if full packets arrive; else `packet_sizes`, or why the line has stopped."""
    try:
        arrives, sent = packet_sizes(target)
    except OSError as error:
        return reason(error)
    return None if arrives == sent else (arrives, sent)


def _measured(
    gather: AllGather, number: int, machines: Sequence[Machine]
) -> tuple[list[dict[str, Any]], str | None]:
    """Returns each line's figures, and why a line has stopped, or None.

    One direction is measured after the other, so that none disturbs another.
    """
    lines: list[dict[str, Any]] = []
    for other in range(1, min(len(machines), 1 + MOST_MEASURED)):
        both = []
        for here, there in ((0, other), (other, 0)):
            own: dict[str, Any] | str | None
            try:
                own = asdict(measured(machines[there].target)) if number == here else None
            except OSError as error:
                own = reason(error)
            both.append(gather(f"measured {here} {there}", own)[here])
            if isinstance(both[-1], str):
                return lines, _stopped(machines[here], machines[there], both[-1])
        to, back = both
        lines.append({
            "machine": other, "round_trip_ms": min(to["round_trip_ms"], back["round_trip_ms"]),
            "to": to["rate"], "from": back["rate"],
            "loss": [to["loss"], back["loss"]], "counted": [to["counted"], back["counted"]],
        })  # fmt: skip
    return lines, None


def _stopped(here: Machine, there: Machine, why: str) -> str:
    return (
        f"{here.name} connected to {there.name} at {there.address}, but then the connection "
        f"stopped ({why}). The link loses very many packets, or a firewall or a tunnel on it cuts "
        "connections that carry data. Check these, and run the doctor again"
    )


def too_large(
    machines: Sequence[Machine], found: Sequence[Sequence[Sequence[int] | str | None]]
) -> str | None:
    """Returns which line drops full packets, its MTU and the way out; None where no line does.

    Args:
        machines: in their order.
        found: of each machine, what `_packets` returned for each other one.
    """
    failed = [(a, b, each) for a, row in enumerate(found) for b, each in enumerate(row) if each]
    sizes = [(*each, a, b) for a, b, each in failed if not isinstance(each, str)]
    if not sizes:
        return next((_stopped(machines[a], machines[b], str(why)) for a, b, why in failed), None)
    mtu, sent, a, b = min(sizes)
    here, there = machines[a], machines[b]
    fact = (
        f"the MTU is wrong: packets of up to {mtu} bytes pass from {here.name} to {there.name}, "
        f"but TCP sends {sent}, and these vanish. Training would hang in its first round."
    )
    if ":" in there.address and mtu < LEAST_MTU_OF_IPV6:
        return (
            f"{fact} IPv6 needs an MTU of {LEAST_MTU_OF_IPV6}: make the tunnel carry that, or use "
            f"IPv4 addresses and an MTU of {mtu} on both ends"
        )
    commands = (
        f"`sudo ip link set dev {m.interface} mtu {mtu}` on {m.name} ({m.address})"
        if m.interface
        else f"set it to {mtu} for the interface with {m.address} on {m.name}"
        for m in (here, there)
    )
    return f"{fact} Lower the MTU on both ends: {', and '.join(commands)}"


def unreached(machines: Sequence[Machine], failures: Sequence[Sequence[str | None]]) -> str | None:
    """Returns which machine cannot reach which, why, and the way out; None where all can.

    Args:
        machines: in their order.
        failures: of each machine, why it could not connect to each other one.
    """
    for a, row in enumerate(failures):
        for b, why in enumerate(row):
            if why is None:
                continue
            here, there = machines[a], machines[b]
            back = failures[b][a] is None
            return (
                f"{here.name} cannot connect to {there.name} at {there.address} ({why})"
                + (f", though {there.name} can connect to {here.name}. " if back else ". ")
                + "Training opens connections both ways, on ports that the system chooses. If "
                f"{there.name} has a firewall, let it accept TCP from {here.address} on all ports "
                f"(`sudo ufw allow from {here.address}`). If a router with NAT is between them, "
                "join them by a tunnel, or train over a hub"
            )
    return None


def other_version(machines: Sequence[Machine]) -> str | None:
    """Returns which two machines have versions of thinwire that cannot train together, or None.

    A run refuses a machine by the same rule: its release or its `COMPATIBILITY` differs.
    """
    first = machines[0]
    for other in machines[1:]:
        if release_of(other.thinwire) != release_of(first.thinwire):
            difference = "which is another release"
        elif other.compatibility != first.compatibility:
            difference = "whose frames or arithmetic differ"
        else:
            continue
        return (
            f"{first.name} has thinwire {first.thinwire}, and {other.name} has "
            f"{other.thinwire}, {difference}: install the same version on both"
        )
    return None
