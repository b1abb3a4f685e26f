"""Training processes connect through one port or directly, and nobody else gets in."""

import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from queue import SimpleQueue

import pytest

from tests.helpers.waiting import until
from thinwire.base.encryption import SharedKey
from thinwire.base.platforms import linux
from thinwire.base.traffic import Traffic
from thinwire.transport.listener import stream, switchboard
from thinwire.transport.listener.acceptor import Acceptor
from thinwire.transport.listener.address import Address
from thinwire.transport.listener.stream import MAX_RECORD, Stream
from thinwire.transport.listener.switchboard import Switchboard
from thinwire.transport.peers import dialer, tcp
from thinwire.transport.peers.dialer import Dialer, Ports
from thinwire.transport.peers.messages import Call, Kind, Message, Tag

KEY = SharedKey(bytes(32))
TAG = Tag(Kind.SHARD, 1 << 40, 3, 0xFFFFFFFF, 5)


def _port(stack, traffic):
    board = Switchboard(KEY, socket.socket, traffic)
    port = stack.enter_context(closing(Acceptor("127.0.0.1", 0, board.serve, 8)))
    stack.callback(board.close)
    return port


class Pair:
    """Two processes, the listener's port, and a peer port for each process that `may_listen`."""

    def __init__(self, stack, is_listener=False, may_listen=(True, True)):
        self.relayed = Traffic()
        self.port = _port(stack, self.relayed)
        self.peer_ports = [_port(stack, Traffic()) if each else None for each in may_listen]
        self.received = SimpleQueue()
        self.networks = []
        for number, own in enumerate(self.peer_ports):
            target = f"127.0.0.1:{own.port}" if own else ""
            listener = Address("127.0.0.1", self.port.port)
            ports = Ports(listener, is_listener and not number, target, target)
            network = tcp.TcpNetwork(Dialer(lambda ports=ports: ports, KEY), Traffic())
            self.networks.append(stack.enter_context(closing(network)))
        self.connect("pair")

    def connect(self, name):
        self.ends = [
            network.connect(Call(name, not number, self.received.put, lambda: None))
            for number, network in enumerate(self.networks)
        ]
        until(lambda: all(each.state == "open" for each in self.ends))

    def carries(self, size=3 * MAX_RECORD):
        data = os.urandom(size)
        for end in self.ends:
            end.send(Message(TAG, 7, data))
        return all(self.received.get(timeout=20)[:3] == (TAG, 7, data) for _ in self.ends)


@pytest.fixture
def stack():
    before = set(threading.enumerate())
    with ExitStack() as stack:
        yield stack
    until(lambda: set(threading.enumerate()) <= before)


@pytest.mark.parametrize("takes_socket", [linux.IS_PRESENT, False])
def test_the_listeners_process_needs_no_further_port(stack, monkeypatch, takes_socket) -> None:
    monkeypatch.setattr(linux, "IS_PRESENT", takes_socket)
    pair = Pair(stack, is_listener=True, may_listen=(False, False))
    if takes_socket:
        until(lambda: not pair.port._served)
        pair.port.close()
    assert all(map(pair.carries, (0, 1, MAX_RECORD, 3 * MAX_RECORD)))
    assert [end.leads_to_listener for end in pair.ends] == [False, True]
    assert pair.relayed.on_link() == (0, 0)


@pytest.mark.parametrize("may_listen", [(True, True), (True, False), (False, True), (False, False)])
def test_one_open_port_is_enough_and_else_the_listener_relays(stack, may_listen) -> None:
    pair = Pair(stack, may_listen=may_listen)
    assert pair.carries()
    assert {end.is_relayed for end in pair.ends} == {not any(may_listen)}
    assert (pair.relayed.on_link()[0] > MAX_RECORD) == (not any(may_listen))


@pytest.mark.skipif(
    not os.path.exists("/proc/sys/net/ipv4/tcp_rto_max_ms"), reason="needs Linux 6.15"
)
@pytest.mark.parametrize("is_listener", [True, False])
def test_both_ends_retransmit_soon_after_an_outage_and_outlast_it(stack, is_listener) -> None:
    for end in Pair(stack, is_listener).ends:
        (connected,) = {each for each in end._sockets if each.fileno() >= 0}
        assert connected.getsockopt(socket.IPPROTO_TCP, linux._TCP_RTO_MAX_MS) == 2000
        timeout_ms = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        assert timeout_ms > 1e3 * tcp.SILENCE_TIMEOUT


@pytest.mark.parametrize("fault", ["repeated", "length", "data", "oversized"])
def test_a_wrong_message_ends_the_connection(stack, monkeypatch, fault) -> None:
    pair = Pair(stack)
    write = Stream._write

    def damaged(self, data):
        if len(data) > 1000 and fault == "repeated":
            write(self, data)
        elif len(data) > 1000 and fault != "oversized":
            data[1 if fault == "length" else 500] ^= 1
        write(self, data)

    monkeypatch.setattr(stream.Stream, "_write", damaged)
    monkeypatch.setattr(tcp, "MAX_MESSAGE", 1 << (18 if fault == "oversized" else 30))
    pair.ends[0].send(Message(TAG, 0, bytes(2 * MAX_RECORD)))
    until(lambda: {end.state for end in pair.ends} == {"broken"}, 5)
    assert pair.received.empty()


def test_a_direct_connection_that_drops_large_packets_gives_way_to_the_relay(stack, monkeypatch):
    write = Stream._write
    monkeypatch.setattr(dialer, "TEST_TIMEOUT", 0.5)
    with monkeypatch.context() as patch:
        patch.setattr(Stream, "_write", lambda self, data: len(data) > 9000 or write(self, data))
        pair = Pair(stack)
    assert all(end.is_relayed for end in pair.ends)
    assert pair.carries()


def test_direct_connections_that_keep_going_silent_give_way_to_the_relay(stack, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(tcp, "SILENCE_TIMEOUT", 0.2)
        pair = Pair(stack)
        for attempt in range(2 * dialer.MAX_SILENCES):
            if not pair.ends[0].is_relayed:
                until(lambda: {end.state for end in pair.ends} == {"broken"})
                pair.connect(f"again.{attempt}")
    assert all(end.is_relayed for end in pair.ends)


def test_a_long_connection_gets_fresh_keys(monkeypatch) -> None:
    monkeypatch.setattr(stream, "KEY_BYTES", 3000)
    first, second = socket.socketpair()
    with first, second, ThreadPoolExecutor(1) as pool:
        opening = pool.submit(Stream, second, KEY, "test", False)
        sender = Stream(first, KEY, "test", True)
        receiver = opening.result()
        ciphers = []
        for _ in range(9):
            ciphers.append(sender._send_cipher)
            sender.send(data := os.urandom(1000))
            assert receiver.receive(memoryview(bytearray(1000))) == data
    assert len({bytes(each.encrypt(bytes(12), b"", None)) for each in ciphers}) == 3


def test_a_port_tells_a_caller_the_address_that_it_sees(stack) -> None:
    with socket.create_connection(("127.0.0.1", _port(stack, Traffic()).port), 5) as caller:
        assert switchboard.host_as_seen(caller, KEY) == "127.0.0.1"
