"""Training processes connect through one port or directly, and nobody else gets in."""

import os
import socket
import struct
import threading
from contextlib import ExitStack, closing, suppress
from queue import SimpleQueue

import pytest

from tests.helpers.waiting import until
from thinwire.base.encryption import SharedKey
from thinwire.base.platforms import linux
from thinwire.base.traffic import Traffic
from thinwire.transport.listener import stream
from thinwire.transport.listener.acceptor import Acceptor
from thinwire.transport.listener.address import Address
from thinwire.transport.listener.stream import MAGIC, MAX_RECORD, Stream
from thinwire.transport.listener.switchboard import Switchboard
from thinwire.transport.peers import tcp
from thinwire.transport.peers.dialer import Dialer
from thinwire.transport.peers.messages import Call, Kind, Message, Tag

KEY = SharedKey(bytes(32))
TAG = Tag(Kind.SHARD, 1 << 40, 3, 0xFFFFFFFF, 5)


class Pair:
    """Two processes, and the listener's port."""

    def __init__(self, stack, is_listener=False, may_listen=(True, True), machines=3):
        self.relayed = Traffic()
        board = Switchboard(KEY, socket.socket, self.relayed)
        self.port = stack.enter_context(closing(Acceptor("127.0.0.1", 0, board.serve, 8)))
        address = Address("127.0.0.1", self.port.port)
        self.dialers = [Dialer(address, KEY, is_listener and not n, may_listen[n]) for n in (0, 1)]
        self.received = SimpleQueue()
        self.ends = []
        for number, dialer in enumerate(self.dialers):
            network = stack.enter_context(closing(tcp.TcpNetwork(dialer, Traffic())))
            call = Call("pair", not number, machines > 2, self.received.put, lambda: None)
            self.ends.append(network.connect(call))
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
    pair = Pair(stack, is_listener=True, machines=2)
    if takes_socket:
        until(lambda: not pair.port._served)
        pair.port.close()
    assert all(map(pair.carries, (0, 1, MAX_RECORD, 3 * MAX_RECORD)))
    assert [end.leads_to_listener for end in pair.ends] == [False, True]
    assert [dialer._port for dialer in pair.dialers] == [None, None]
    assert pair.relayed.on_link() == (0, 0)


@pytest.mark.parametrize("may_listen", [(True, True), (True, False), (False, True), (False, False)])
def test_one_open_port_is_enough_and_else_the_listener_relays(stack, may_listen) -> None:
    pair = Pair(stack, may_listen=may_listen)
    assert pair.carries()
    assert tuple(dialer._port is not None for dialer in pair.dialers) == may_listen
    assert {end.is_relayed for end in pair.ends} == {not any(may_listen)}
    assert (pair.relayed.on_link()[0] > MAX_RECORD) == (not any(may_listen))


@pytest.mark.parametrize("sent", ["noise", "another key", "a long record"])
def test_a_caller_without_the_key_is_sent_away_at_once(stack, sent) -> None:
    pair = Pair(stack)
    for port in (pair.port.port, pair.dialers[0]._port.port):
        with socket.create_connection(("127.0.0.1", port), 5) as caller, suppress(ConnectionError):
            if sent == "another key":
                Stream(caller, SharedKey(b"x" * 32), "peer", True).say("pair")
            elif sent == "a long record":
                caller.sendall(MAGIC + bytes(32) + struct.pack("<ii", 1000, ~1000))
            else:
                caller.sendall(b"t" * 100)
            assert len(b"".join(iter(lambda: caller.recv(100), b""))) <= 40
    assert pair.carries()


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
