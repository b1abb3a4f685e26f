"""Connections between simulated scripts; see thinwire/transport/peers/."""

from __future__ import annotations

from collections import deque
from functools import partial
from itertools import pairwise

from tests.integration.simulator.network import latency
from thinwire.transport.listener.stream import HANDSHAKE_TIMEOUT
from thinwire.transport.listener.switchboard import PAIRING_TIMEOUT
from thinwire.transport.peers.dialer import DIRECT_TIMEOUT
from thinwire.transport.peers.messages import Call, Kind, Message
from thinwire.transport.peers.tcp import SILENCE_TIMEOUT


class PeerNetwork:
    """The `Network` of one script. Each message counts as a write, at which a fault may strike."""

    def __init__(self, cluster, machine, process, channel) -> None:
        self.channel = channel
        self.cluster = cluster
        self.machine = machine
        self.process = process
        self.connections: list[PeerConnection] = []
        process.on_exit.append(self.cut)
        cluster.cuts.on_change.append(self._cuts_change)

    def connect(self, call: Call) -> PeerConnection:
        self.connections.append(PeerConnection(self, call))
        return self.connections[-1]

    def close(self) -> None:
        for connection in self.connections:
            connection.close(flushes=True)
        if any(c.is_alive for c in self.connections):
            self.process.wait_until(lambda: not any(c.is_alive for c in self.connections), 1.0)
        self.cut()

    def cut(self) -> None:
        for connection in self.connections:
            connection.close()

    def _cuts_change(self) -> None:
        for connection in self.connections:
            if connection.state == "open":
                self.cluster.scheduler.after(SILENCE_TIMEOUT + 1e-6, connection.close_if_silent)

    def fall_silent(self, seconds: float) -> None:
        if seconds > SILENCE_TIMEOUT:
            self.cluster.scheduler.after(SILENCE_TIMEOUT, self.cut)


class PeerConnection:
    """One end. Its messages cross the links one after another."""

    def __init__(self, network: PeerNetwork, call: Call) -> None:
        self.state = "connecting"
        self.is_relayed = False
        self.leads_to_listener = False
        self.trip = 0.0
        self._cluster = cluster = network.cluster
        self._scheduler = cluster.scheduler
        self._machine = network.machine
        self._process = network.process
        self._call = call
        self._queue: deque[tuple[Message, float]] = deque()
        self._transfers = []
        self._hops = []
        self._under_way = 0
        self._is_closing = False
        self._other = None
        self._requested_at = self._scheduler.now
        self._has_port = bool(network.channel.view().announced_port)
        self._listener = listener = self._machine.port_of(network.channel.deputy())
        self._path = [self._machine.node, *([listener.node] if listener else [])]
        if cluster.cuts.is_cut(self._path):
            self._scheduler.after(HANDSHAKE_TIMEOUT, self.close)
            return
        if listener is None or not listener.is_open:
            self._scheduler.after(2 * self._machine.link.latency + 1e-3, self.close)
            return
        listener.on_close.append(self._listener_closes)
        other = cluster.callers.pop((call.name, listener), None)
        if other is None or not other.is_alive:
            cluster.callers[call.name, listener] = self
            self._scheduler.after(PAIRING_TIMEOUT, lambda: self._other or self.close())
            return
        self._other = other
        other._other = self
        ends = self, other
        is_direct = any(
            end._machine.node is listener.node
            or (end._machine.hardware.is_reachable and end._has_port)
            for end in ends
        )
        self.is_relayed = other.is_relayed = not is_direct
        seconds = 8 * latency(self._machine.link, other._machine.link)
        if not is_direct:
            seconds += DIRECT_TIMEOUT * sum(end._has_port for end in ends)
        for end in ends:
            end._path = [end._machine.node, listener.node, end._other._machine.node]
            self._scheduler.after(seconds, partial(cluster.cuts.when_open, end._path, end._open))
            self._scheduler.after(seconds + HANDSHAKE_TIMEOUT, end._give_up_call)

    @property
    def heard_at(self) -> float:
        time = self._requested_at
        if self.state == "open":
            quiet_since = self._cluster.cuts.quiet_since(self._path)
            time = self._scheduler.now if quiet_since is None else quiet_since
        return time + self._machine.node.clock_offset

    def close_if_silent(self) -> None:
        since = self._cluster.cuts.since(self._path)
        if since is not None and self._scheduler.now - since >= SILENCE_TIMEOUT:
            self.close()

    def _give_up_call(self) -> None:
        if self.state == "connecting":
            self.close()

    def _listener_closes(self) -> None:
        if self.state == "connecting" or self.is_relayed:
            self._cluster.cuts.when_open([self._machine.node, self._listener.node], self.close)

    @property
    def is_alive(self) -> bool:
        return self.state in ("connecting", "open")

    def send(self, message: Message) -> None:
        name = f"{Kind(message.tag.kind).name} {tuple(message.tag[1:])}"
        self._hook(name, False)
        if self.is_alive and not self._is_closing:
            self._queue.append((message, self._scheduler.now))
            self._send_next()
        self._hook(name, True)

    def close(self, flushes: bool = False) -> None:
        self._is_closing = True
        if not self.is_alive or (flushes and self.state == "open" and self._under_way):
            return
        self.state = "broken" if self.state == "open" else "failed"
        for transfer in self._transfers:
            self._cluster.network.cancel(transfer)
        self._changed()
        if self._other is not None:
            tell = partial(self._cluster.cuts.when_open, self._path, self._other.close)
            self._scheduler.after(self.trip / 2, tell)

    def _hook(self, name: str, is_after: bool) -> None:
        if self._scheduler.current is not None:  # Else a receiving thread answers.
            self._process.check_alive()
            try:
                self._machine.on_message(self._process, name, is_after)
            except ConnectionError:
                self.close()

    def _changed(self) -> None:
        self._call.on_change()
        self._machine.node.notify()

    def _open(self) -> None:
        listener = self._listener
        if not (self.is_alive and listener.is_open):
            self.close()
            return
        links = [self._machine.link, self._other._machine.link]
        if self.is_relayed:
            links.insert(1, listener.link)
        else:
            self._path = [self._machine.node, self._other._machine.node]
        self._hops = list(pairwise(links))
        self.trip = 2 * sum(latency(*hop) for hop in self._hops)
        self.leads_to_listener = self._other._machine.node is listener.node
        self.state = "open"
        self._queue = deque((message, self._scheduler.now) for message, _ in self._queue)
        self._send_next()
        self._changed()

    def _send_next(self) -> None:
        while self.state == "open" and self._queue and not self._transfers:
            message, departed = self._queue.popleft()
            tag = message.tag
            is_large = tag.kind in (Kind.SHARD, Kind.SUM) or (
                tag.kind in (Kind.WEIGHTS, Kind.STATE) and tag.number
            )
            size = (len(message.data) - 1) * self._cluster.weights.scale if is_large else 0
            if tag.kind == Kind.UPDATE and message.data:
                size = self._cluster.weights.of("rounds/0/0", message.data)
            arrive = partial(self._deliver, message, departed)
            deliver = partial(self._cluster.cuts.when_open, self._path, arrive)
            self._under_way += 1
            if size <= 0:
                self._scheduler.after(self.trip / 2, deliver)
                continue
            done = partial(self._has_crossed, deliver)
            self._transfers = [self._cluster.network.stream(*hop, size, done) for hop in self._hops]
            self._hops_left = len(self._hops)

    def _has_crossed(self, deliver) -> None:
        self._hops_left -= 1
        if not self._hops_left:
            self._transfers = []
            self._scheduler.after(self.trip / 2, deliver)
            self._send_next()

    def _deliver(self, message: Message, departed: float) -> None:
        other = self._other
        self._under_way -= 1
        if other.is_alive:
            offset = other._machine.node.clock_offset
            due = departed + self.trip / 2 + offset
            other._call.on_message(message._replace(due=due, arrived=self._scheduler.now + offset))
            other._machine.node.notify()
        if self._is_closing:
            self.close(flushes=True)
