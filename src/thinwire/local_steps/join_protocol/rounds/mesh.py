"""Sends a machine's updates directly to its peers, so that the listener need not relay them.

    links/peers/2.5e0c1d2f   machine 2 takes connections, which have this token in their names
    links/relayed/1.2        machines 1 and 2 cannot reach each other

The listener still gets every update, and only the updates that it has stored count. A copy from a
peer just saves the download. If anything fails here, a machine reads the stored update.

A copy must be the update that was stored. So a machine sends none if the store has one already,
and it takes a new token, which ends its connections, before it posts a round for a second time.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from thinwire.base.host import Bytes
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.channel import RUNNING
from thinwire.coordination.store.calls import Create, Names, Pause, Remove, StoreCoroutine, now
from thinwire.coordination.store.driver import Driver
from thinwire.local_steps.join_protocol.state.members import MachineMembership
from thinwire.transport.peers.dialer import DIRECT_TIMEOUT
from thinwire.transport.peers.messages import Call, Kind, Message, Network, Tag

TOKENS = "links/peers"
RELAYED = "links/relayed"
CONNECT_TIMEOUT = 3 * DIRECT_TIMEOUT
"""Seconds for which a new run waits to learn which machines reach each other."""
MAX_POLL = 0.5
_UPDATE = re.compile(r"rounds/(\d+)/(\d+)")


class _PeerLink:
    """The connection to one machine, and the updates that it has brought.

    Attributes:
        made_in: the round in which the connection was made.
        posted: the latest round in which the other machine is known to have posted.
        copies: the other machine's latest two updates, keyed by round.
    """

    def __init__(
        self, network: Network, name: str, is_first: bool, round: int, wake: Callable[[], None]
    ) -> None:
        self.name = name
        self.made_in = round
        self.posted = round
        self.copies: dict[int, Bytes] = {}
        self._flushes = 0
        self._flushed = 0
        self._wake = wake
        self.connection = network.connect(Call(name, is_first, self._take, wake))

    @property
    def is_direct(self) -> bool:
        return self.connection.state == "open" and not self.connection.is_relayed

    @property
    def has_ended(self) -> bool:
        return self.connection.state in ("broken", "failed")

    def flush(self) -> None:
        """Requests a reply, which arrives after everything that the peer has sent so far."""
        self._flushes += 1
        self.connection.send(Message(Tag(Kind.FLUSH, self._flushes), 0))

    def may_bring(self, round: int) -> bool:
        """Returns whether an update that was stored before `flush` may still be on its way."""
        return self.is_direct and self._flushed < self._flushes and round not in self.copies

    def _take(self, message: Message) -> None:
        number = message.tag.exchange
        if message.tag.kind == Kind.FLUSH:
            self.connection.send(Message(Tag(Kind.FLUSHED, number), 0))
            return
        if message.tag.kind == Kind.FLUSHED:
            self._flushed = number
        else:
            self.posted = number
            self.copies[number] = message.data
            for old in [round for round in list(self.copies) if round < number - 1]:
                self.copies.pop(old, None)
        self._wake()


class UpdateMesh:
    """One machine's direct connections to the other machines, except the listener.

    Args:
        membership: tracks the running machines.
        driver: provides the listener's store.
        network: makes the connections; None if the run has no listener.
    """

    def __init__(
        self, membership: MachineMembership, driver: Driver, network: Network | None
    ) -> None:
        self._membership = membership
        self._machine = membership.identity.machine
        self._driver = driver
        self._network = None if membership.identity.listens else network
        self._links: dict[int, _PeerLink] = {}
        self._token = ""
        self._round = 0
        self._posted = -1
        self._unreachable: set[int] = set()

    def connect(self) -> StoreCoroutine[None]:
        """Starts to open the missing connections, without waiting for them."""
        if self._network is None:
            return
        peers = self._membership.peers
        running = {m for m, peer in peers.items() if peer.state in RUNNING}
        tokens = sorted((yield Names(TOKENS)))
        if _machine_tokens(self._machine, tokens) != [self._token]:
            yield from self._replace_token(tokens, is_needed=len(running) >= 2)
        tokens_by_peer = {m: _machine_tokens(m, tokens) for m in running}
        names = {
            m: ".".join(sorted((self._token, *peer_tokens)))
            for m, peer_tokens in tokens_by_peer.items()
            if peer_tokens
        }
        for machine, link in list(self._links.items()):
            is_due = link.has_ended and link.made_in != self._round
            if link.name != names.get(machine) or (is_due and not link.connection.is_relayed):
                self._links.pop(machine).connection.close()
            elif link.connection.is_relayed and link.connection.state != "connecting":
                if not link.has_ended:  # It would only occupy the listener's port.
                    link.connection.close(flushes=True)
                yield from self._note_unreachable(machine)
        for machine in sorted(names.keys() - self._links.keys()):
            if self._token and self._network is not None:
                self._links[machine] = _PeerLink(
                    self._network, names[machine], self._machine < machine, self._round, self._wake
                )
        self._mute()

    def await_connections(self) -> StoreCoroutine[None]:
        """Waits up to `CONNECT_TIMEOUT` seconds to learn which machines are reachable."""
        deadline = (yield from now()) + CONNECT_TIMEOUT
        yield from self.connect()
        while any(link.connection.state == "connecting" for link in self._links.values()):
            if (yield Pause(MAX_POLL)) > deadline:
                break
            yield from self.connect()

    def send(self, name: str, update: bytes) -> StoreCoroutine[None]:
        """Queues copies of an update that is about to be stored under this name."""
        if self._network is None or not (parsed := _UPDATE.fullmatch(name)):
            return
        round = self._round = int(parsed[1])
        if round <= self._posted:
            self._token = ""
        self._posted = round
        # Later rounds must not wait for a newcomer's connections.
        yield from self.connect() if round else self.await_connections()
        if not self._links or (yield from _is_stored(name)):
            return
        for link in self._links.values():
            if link.is_direct:
                # Updates must not pile up for a machine that has fallen behind.
                data = update if link.posted >= round - 1 else b""
                link.connection.send(Message(Tag(Kind.UPDATE, round), self._machine, data))

    def carries(self, name: str) -> bool:
        """Returns whether an object is an update of a machine with a direct connection."""
        parsed = _UPDATE.fullmatch(name)
        link = self._links.get(int(parsed[2])) if parsed else None
        return link is not None and link.is_direct

    def receive(self, names: Sequence[str]) -> StoreCoroutine[dict[str, bytes | None]]:
        """Returns the copies of updates that it `carries`, and None for those not yet stored.

        The result lacks the updates that must be read from the store.
        """
        found: dict[str, bytes | None] = {}
        awaited: dict[str, tuple[_PeerLink, int]] = {}
        for name in names:
            if not (yield from _is_stored(name)):
                found[name] = None
        yield from self.connect()  # Afterwards, since a new token is stored before its updates.
        for name in filter(self.carries, sorted({*names} - found.keys())):
            round, machine = map(int, name.split("/")[1:])
            link = self._links[machine]
            awaited[name] = link, round
            if round not in link.copies:
                link.flush()
        yield from self._await_copies(list(awaited.values()))
        for name, (link, round) in awaited.items():
            if copy := link.copies.pop(round, None):
                found[name] = bytes(copy)
        return found

    def close(self) -> None:
        """Ends all connections, and closes this machine's port."""
        network = self._network
        self._network = None
        if network is not None:
            network.close()

    def _await_copies(self, awaited: Sequence[tuple[_PeerLink, int]]) -> StoreCoroutine[None]:
        if not any(link.may_bring(round) for link, round in awaited):
            return
        self._driver.on_transfer(True)
        try:
            while any(link.may_bring(round) for link, round in awaited):
                yield Pause(MAX_POLL)
        finally:
            self._driver.on_transfer(False)
        self._wake()  # These pauses may have consumed the event that the round waits for next.

    def _replace_token(self, tokens: Sequence[str], is_needed: bool) -> StoreCoroutine[None]:
        if stale := [f"{TOKENS}/{token}" for token in _machine_tokens(self._machine, tokens)]:
            yield Remove(tuple(stale))
        if is_needed or stale:
            self._token = f"{self._machine}.{self._driver.system.random_bytes(4).hex()}"
            yield Create(f"{TOKENS}/{self._token}", b"")

    def _note_unreachable(self, machine: int) -> StoreCoroutine[None]:
        if machine in self._unreachable:
            return
        self._unreachable.add(machine)
        first, second = sorted((machine, self._machine))
        yield Create(f"{RELAYED}/{first}.{second}", b"")
        if len(self._unreachable) == 1:
            log_warning(
                "unreachable",
                "machines %d and %d cannot connect to each other, so the listener relays their "
                "updates. Each such pair adds two updates to its link in every round. To avoid "
                "that, allow TCP between the machines", first, second, mild=True,
            )  # fmt: skip

    def _mute(self) -> None:
        direct = [str(machine) for machine, link in self._links.items() if link.is_direct]
        self._driver.store.mute("rounds", direct)

    def _wake(self) -> None:
        assert self._driver.store.changes is not None
        self._driver.store.changes.set()


def _machine_tokens(machine: int, tokens: Sequence[str]) -> list[str]:
    return [token for token in tokens if token.startswith(f"{machine}.")]


def _is_stored(name: str) -> StoreCoroutine[bool]:
    folder, _, last = name.rpartition("/")
    return last in (yield Names(folder))
