"""Connections between simulated scripts; see thinwire/transport/peers/."""

from __future__ import annotations

from collections import deque
from functools import partial
from itertools import pairwise

from tests.integration.simulator.network import latency
from thinwire.transport.listener.switchboard import PAIRING_TIMEOUT
from thinwire.transport.peers.dialer import DIRECT_TIMEOUT
from thinwire.transport.peers.messages import Call, Kind, Message
from thinwire.transport.peers.tcp import SILENCE_TIMEOUT


class PeerNetwork:
    """The `Network` of one script. Each message counts as a write, at which a fault may strike."""

    def __init__(self, cluster, machine, process) -> None:
        self.cluster = cluster
        self.machine = machine
        self.process = process
        self.connections: list[PeerConnection] = []
        process.on_exit.append(self.cut)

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
        self.host_delay = 0.0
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
        self._other = other = cluster.callers.pop(call.name, None)
        if other is None or not other.is_alive:
            self._other = None
            cluster.callers[call.name] = self
            self._scheduler.after(PAIRING_TIMEOUT, lambda: self._other or self.close())
            return
        other._other = self
        machines = self._machine, other._machine
        is_direct = any(
            m.listens or (m.hardware.is_reachable and call.may_listen) for m in machines
        )
        self.is_relayed = other.is_relayed = not is_direct
        seconds = 8 * latency(self._machine.link, other._machine.link)
        if call.may_listen and not is_direct:
            seconds += 2 * DIRECT_TIMEOUT
        for end in (self, other):
            self._scheduler.after(seconds, end._open)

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
            self._scheduler.after(self.trip / 2, self._other.close)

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
        host = self._cluster.machines[self._cluster.scenario.listener]
        if not (self.is_alive and host.listener.is_open):
            self.close()
            return
        links = [self._machine.link, self._other._machine.link]
        if self.is_relayed:
            links.insert(1, host.link)
            host.listener.on_close.append(self.close)
        self._hops = list(pairwise(links))
        self.trip = 2 * sum(latency(*hop) for hop in self._hops)
        self.leads_to_listener = self._other._machine.listens
        self.state = "open"
        self._queue = deque((message, self._scheduler.now) for message, _ in self._queue)
        self._send_next()
        self._changed()

    def _send_next(self) -> None:
        while self.state == "open" and self._queue and not self._transfers:
            message, departed = self._queue.popleft()
            tag = message.tag
            is_large = tag.kind in (Kind.SHARD, Kind.SUM) or (
                tag.kind == Kind.WEIGHTS and tag.number
            )
            size = (len(message.data) - 1) * self._cluster.weights.scale if is_large else 0
            if tag.kind == Kind.UPDATE and message.data:
                size = self._cluster.weights.of("rounds/0/0", message.data)
            deliver = partial(self._deliver, message, departed)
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
