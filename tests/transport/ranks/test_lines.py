"""A dead line is told from a slow rank, by what the kernel knows of the connections."""

import socket
import threading
from types import SimpleNamespace

import pytest
import torch.distributed as dist

from thinwire.errors import RoundTimeout
from thinwire.transport.ranks import groups, lines, waits
from thinwire.transport.ranks.board import Board
from thinwire.transport.ranks.lines import Connection, Lines, Peers

HERE, THERE, THIRD = "10.0.0.1", "10.0.0.2", "10.0.0.3"


@pytest.fixture
def watched():
    watcher, peers = Lines(), Peers(0, {1: [THERE], 2: [THERE], 3: [THIRD]})
    watcher.watch(peers)
    return watcher, peers


def idle(now, remote=THERE):
    """A connection whose probes are answered."""
    return Connection(HERE, remote, silent=now % lines.IDLE)


def test_a_slow_rank_is_no_fault_of_the_line(watched, caplog):
    watcher, peers = watched
    for now in range(0, 3600, 2):
        watcher.look([idle(now), idle(now + 3)], now)
        assert watcher.fault(peers) is None
    assert not caplog.messages


def test_one_lost_probe_is_no_fault(watched):
    watcher, peers = watched
    watcher.look([Connection(HERE, THERE, silent=lines.IDLE + lines.BETWEEN_PROBES)], 0)
    assert watcher.fault(peers) is None


@pytest.mark.parametrize("resent", [0, 9], ids=["idle", "busy"])
def test_a_dead_line_is_named_within_a_minute_and_again_when_it_returns(watched, caplog, resent):
    watcher, peers = watched
    for now in range(0, 200, 2):
        watcher.look([Connection(HERE, THERE, silent=now, resent=resent), idle(now, THIRD)], now)
    assert "nothing has come from the machine of ranks 1, 2 (10.0.0.2)" in watcher.fault(peers, 3)
    assert [message.split(" for ")[1][:5] for message in caplog.messages] == [
        "46 s,", "92 s,", "184 s",
    ]  # fmt: skip
    caplog.clear()
    # The busy connection is still waiting for its next try.
    for now in range(200, 300, 2):
        watcher.look([Connection(HERE, THERE, silent=now, resent=9), idle(now)], now)
        assert watcher.fault(peers) is None
    assert caplog.messages == ["rank 0: 10.0.0.2 answers again [unreachable]"]


def test_a_connection_that_is_stuck_while_others_answer_points_to_the_mtu(watched, caplog):
    watcher, peers = watched
    for now in range(0, 60, 2):
        watcher.look([Connection(HERE, THERE, silent=now, resent=5), idle(now)], now)
    (message,) = caplog.messages
    assert "MTU" in message
    assert "MTU" in watcher.fault(peers)


def test_a_dead_connection_of_the_program_to_another_host_is_not_logged(watched, caplog):
    watcher, peers = watched
    watcher.look([Connection(HERE, "10.9.9.9", silent=500), idle(0)], 0)
    assert (watcher.fault(peers), caplog.messages) == (None, [])


def test_connections_inside_this_machine_are_left_as_they_are():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as near,
        socket.socket(type=socket.SOCK_DGRAM) as datagrams,
    ):
        for each in (server, near):
            assert lines._examined(each.fileno(), is_new=True) is None
        with pytest.raises(OSError, match="not"):
            lines._examined(datagrams.fileno(), is_new=True)
        assert not near.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        near.sendall(b"still open")


def test_a_board_holds_the_last_entry_of_each_name():
    store = dist.HashStore()
    assert Board(store, "board").read() == {}
    for name, value in (("a", 1), ("b", ["two\nlines"]), ("a", 3)):
        Board(store, "board").post(name, value)
    assert Board(store, "board").read() == {"a": 3, "b": ["two\nlines"]}


def test_a_master_whose_name_is_loopback_listens_towards_another_rank(monkeypatch):
    monkeypatch.setattr(groups, "address_towards", {THERE: HERE}.get)
    assert groups.reachable("127.0.0.1", ["127.0.0.1", None, THERE]) == HERE


def test_a_start_that_fails_on_a_dead_line_names_the_machine(monkeypatch, caplog):
    watcher = Lines()
    monkeypatch.setattr(watcher, "keep_alive", lambda: [idle(0)])

    def start():
        with watcher.starting(rank=1):
            watcher.look([Connection(HERE, THERE, silent=50)], 50)
            raise RuntimeError("the store's own words")

    with pytest.raises(RoundTimeout, match=f"nothing has come from the machine at {THERE}"):
        start()
    assert caplog.messages[0].startswith("rank 1: nothing has come from the machine at")


def test_a_long_wait_is_named_although_the_store_never_answers(monkeypatch, caplog):
    monkeypatch.setattr(waits.Waits, "_start", lambda self: None)
    monkeypatch.setattr(waits, "ANSWER", 0.01)
    monkeypatch.setattr(waits, "TICK", 1.0)
    back = threading.Event()
    store = SimpleNamespace(set=lambda *_: back.wait(60), check=lambda _: False)
    watcher = waits.Waits(store, 0, 2)
    watcher.add(progress := waits.Progress("a", "is in a round", 0, [0, 1], wait=("posted", 1, 1)))
    for _ in range(int(waits.LONG) + 1):
        watcher.look()
    back.set()
    assert caplog.messages == [f"rank 0 {progress.place}, and has waited 30 s for rank 1 [waiting]"]
