"""A listener's folder as a store: what it costs, who may use it, and what survives a failure."""

from __future__ import annotations

import errno
import json
import os
import socket
import sys
import threading
import time
import tracemalloc
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.helpers.ports import free_port
from tests.helpers.waiting import until
from tests.transport.listener.forwarder import Forwarder
from thinwire.base.encryption import SharedKey, make_key_file
from thinwire.base.store import Store, open_store
from thinwire.base.traffic import Traffic
from thinwire.cli import main
from thinwire.coordination.store.calls import Create, Pause, StoreCoroutine, StoreOp
from thinwire.coordination.store.driver import Driver, followed
from thinwire.errors import ConfigError, FrameError
from thinwire.transport.listener import loading_grpc, open_place
from thinwire.transport.listener.address import Address, Deputy
from thinwire.transport.listener.lanes import LANES
from thinwire.transport.listener.messages import PIECE, Follow, Kind, Message, decrypted, encrypted
from thinwire.transport.listener.view import View

with loading_grpc():
    grpc = pytest.importorskip("grpc")
    from thinwire.transport.listener import connection
    from thinwire.transport.listener.listener import Listener


class Served:
    """A listener on loopback, with its folder and key."""

    def __init__(self, root: Path) -> None:
        self.folder, self.file, self.port = root / "run", root / "key", free_port()
        self.key = make_key_file(self.file)
        self.start()

    def start(self, key: SharedKey | None = None, traffic: Traffic | None = None) -> None:
        address = Address("127.0.0.1", self.port)
        self.listener = Listener(self.folder, address, key or self.key, traffic)
        self.port = self.listener.port

    def client(self, inside: str = "", port: int = 0, follows: bool = True) -> Store:
        url = f"thinwire://127.0.0.1:{port or self.port}/{inside}"
        return open_place(url, key=self.file, follow=followed(2) if follows else None)

    def files(self) -> list[str]:
        return sorted(f.name for f in self.folder.rglob("*") if f.is_file() and f.name != ".lock")


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Served]:
    monkeypatch.setattr(
        "thinwire.transport.listener.store.LANES_MIN_RTT", 0
    )  # Every large object opens lanes.
    yield (served := Served(tmp_path))
    served.listener.close()


@pytest.fixture
def line(served: Served) -> Iterator[Forwarder]:
    with closing(Forwarder(served.port)) as line:
        yield line


def test_the_doctor_measures_the_link_to_a_listener_that_is_capped(
    served, tmp_path, capsys, monkeypatch
) -> None:
    served.listener.close()
    served.start(traffic=Traffic(8e6))
    monkeypatch.setattr("thinwire.cli.listener_link.SECONDS", 0.5)
    words = ["doctor", f"127.0.0.1:{served.port}", "--key", str(served.file)]
    with pytest.raises(SystemExit) as stop:
        main([*words, "--json", str(tmp_path / "found.json")])
    assert not stop.value.code
    found = json.loads((tmp_path / "found.json").read_text())["results"][0]["listener"]
    assert (found["up"], found["down"]) == pytest.approx((8e6, 8e6), rel=0.5)
    assert os.listdir(served.folder) == [".lock"]
    plan = capsys.readouterr().out.splitlines()[-1].split()
    with pytest.raises(SystemExit) as stop:
        main([*plan[1:], "--no-coding"])
    assert not stop.value.code
    served.listener.close()
    with pytest.raises(SystemExit, match="2"):
        main(words)
    assert "does not answer" in capsys.readouterr().err


@pytest.mark.parametrize("where", ["port", "folder"])
def test_a_client_keeps_to_its_cap_each_way(served: Served, where: str) -> None:
    place = f"thinwire://127.0.0.1:{served.port}" if where == "port" else served.folder / "other"
    store = open_place(place, key=served.file, traffic=Traffic(8e6))
    data = bytes(300_000)
    for call in (lambda: store.create("large", data), lambda: store.get("large")):
        began = time.monotonic()
        assert call()
        assert time.monotonic() - began > 0.28


def asking(ask: StoreOp) -> StoreCoroutine[Any]:
    return (yield ask)


@pytest.mark.parametrize("follows", [False, True])
@pytest.mark.parametrize("inside", ["", "optimizer-1"])
def test_a_port_is_a_store_whose_folder_the_key_opens(
    served: Served, inside: str, follows: bool
) -> None:
    store = served.client(inside, follows=follows)
    assert (store.get("rounds/0/0"), store.names("rounds")) == (None, [])
    for rank, size in enumerate((0, PIECE - 84, PIECE - 83, 9 * PIECE)):
        name, data = f"rounds/0/{rank}", os.urandom(size)
        assert store.create(name, data)
        assert not store.create(name, data)
        folder = open_store(served.folder / inside, key=served.file)
        assert store.get(name) == folder.get(name) == data
    store.remove(["rounds/0/1", "rounds/0/"])
    for each in (store, served.client(inside, follows=follows)):
        assert sorted(each.names("rounds/0")) == ["0", "2", "3"]
    store.remove(["rounds/0/0", "rounds/0/2", "rounds/0/3", "rounds/0/"])
    assert (store.names(""), store.names("rounds")) == (["rounds"], [])


def test_of_many_that_create_one_object_one_succeeds_and_all_see_it(served: Served) -> None:
    def create(n: int) -> tuple[bool, bytes | None]:
        store = served.client()
        return store.create("lists/0", bytes([n])), store.get("lists/0")

    with ThreadPoolExecutor(6) as threads:
        created, seen = zip(*threads.map(create, range(6)), strict=True)
    assert sum(created) == 1
    assert set(seen) == {bytes([created.index(True)])}


def test_a_frame_comes_once_without_a_request_and_ends_a_pause(
    served: Served, line: Forwarder
) -> None:
    far, near, frame = served.client(port=line.port), served.client(), os.urandom(20_000)
    far.create("rounds/0/1", frame)
    assert far.names("rounds/0") == ["1"]  # So its own frame ends the first pause, not the second.
    driver, began = Driver(far, 1), time.monotonic()
    driver.drive(asking(Pause(0.01)))
    line.change["up"] = lambda _: b""
    (writer := threading.Timer(0.05, near.create, ("rounds/0/0", frame))).start()
    assert driver.drive(asking(Pause(60))) - began < 30
    writer.join()
    assert (far.get("rounds/0/0"), far.get("lists/0"), far.names("rounds")) == (frame, None, ["0"])
    assert len(frame) < line.passed["down"] < 1.2 * len(frame)


def test_a_muted_frame_is_named_and_can_be_read_but_is_not_pushed(
    served: Served, line: Forwarder
) -> None:
    far, near, frame = served.client(port=line.port), served.client(), os.urandom(50_000)
    far.names("rounds")
    far.mute("rounds", ["2"])
    far.create("rounds/0/1", b"")
    for rank in (2, 0):
        near.create(f"rounds/0/{rank}", frame)
    until(lambda: far.get("rounds/0/0") == frame)
    assert line.passed["down"] // len(frame) == 1
    assert far.get("rounds/0/2") == frame


def test_a_client_that_has_stopped_working_is_sent_few_frames(
    served: Served, line: Forwarder
) -> None:
    far, near, frame = served.client(port=line.port), served.client(), os.urandom(50_000)
    far.create("rounds/0/1", b"")
    for round in range(20):
        near.create(f"rounds/{round}/0", frame)
    until(lambda: far.get("rounds/19/0") == frame)
    assert line.passed["down"] // len(frame) == followed(2).ahead + 1


def test_a_view_does_not_grow_with_the_rounds() -> None:
    view = View()
    tracemalloc.start()
    for round in range(2000):
        for name in (f"lists/{round}", f"rounds/{round}/0"):
            view.add(name)
        for name in (f"rounds/{round - 3}/0", f"rounds/{round - 3}/"):
            view.discard(name)
    held = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/view.py")])
    tracemalloc.stop()
    assert 0 < sum(trace.size for trace in held.traces) < 10_000
    assert (len(view.names("lists")), "lists/7" in view, "lists/07" in view) == (2000, True, False)


@pytest.mark.slow
def test_a_create_whose_answer_is_lost_without_a_reset_is_still_its_own(
    served: Served, line: Forwarder, monkeypatch: pytest.MonkeyPatch
) -> None:
    served.client().create("lists/1", b"same")
    store, wait = served.client(port=line.port), connection.Connection._wait

    def gives_up_once_it_has_arrived(*args: Any) -> Any:
        until((served.folder / name).exists)
        patch.setattr(connection, "SILENCE", 0.1)
        return wait(*args)

    for name, own in (("lists/0", True), ("lists/1", False)):
        store.names("")
        with monkeypatch.context() as patch:
            patch.setattr(connection.Connection, "_wait", gives_up_once_it_has_arrived)
            patch.setitem(line.change, "down", lambda _: b"")
            with pytest.raises(ConnectionError, match=r"silent for 0\.1 s"):
                store.create(name, b"same")
        assert store.create(name, b"same") == own


def test_an_upload_that_breaks_off_leaves_nothing(served: Served, line: Forwarder) -> None:
    line.change["up"] = lambda data: data * (line.passed["up"] < 30 * PIECE)
    with ThreadPoolExecutor(1) as thread:
        upload = thread.submit(served.client(port=line.port).create, "state/0", bytes(40 * PIECE))
        until(served.files)
        line.close()
        assert isinstance(upload.exception(), ConnectionError)
    until(lambda: not served.files())


def test_a_broken_lane_ends_its_session_and_leaves_no_thread(
    served: Served, line: Forwarder
) -> None:
    def threads() -> set[threading.Thread]:
        return {each for each in threading.enumerate() if "thinwire-listener" not in each.name}

    before, store, data = threads(), served.client(port=line.port), os.urandom(9 * PIECE)
    store.create("state/0", data)
    assert len(line.sockets) == 1 + 2 * (1 + LANES)
    line.sockets[-1].shutdown(socket.SHUT_RDWR)
    until(lambda: threads() <= before)
    assert store.get("state/0") == data


def test_clients_wait_for_a_listener_that_starts_late_or_returns_with_another_key(
    served: Served, caplog: pytest.LogCaptureFixture
) -> None:
    driver = Driver(store := served.client(), 60)
    served.listener.close()
    with ThreadPoolExecutor(1) as thread:
        created = thread.submit(driver.drive, asking(Create("lists/0", b"list")))
        until(lambda: "Connection refused" in caplog.text)
        served.start()
        assert created.result()
    served.listener.close()
    served.start(SharedKey(bytes(32)))
    for why in (None, "another key"):
        with pytest.raises(ConnectionError, match=why):
            store.names("")
    served.listener.close()
    served.start()
    assert store.get("lists/0") == b"list"


def test_a_full_disk_is_named_and_the_session_goes_on(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left")

    store = served.client()
    with monkeypatch.context() as patch:
        patch.setattr(Path, "mkdir", full)
        with pytest.raises(OSError, match="No space left, on the listener's machine"):
            store.create("state/0", bytes(3 * PIECE))
    assert store.create("state/0", b"whole")
    assert store.get("state/0") == b"whole"


@pytest.mark.parametrize("way", ["up", "down"])
def test_bytes_that_change_on_the_way_end_the_session(
    served: Served, line: Forwarder, way: str
) -> None:
    store = served.client(port=line.port)
    store.create("first", bytes(5000))
    line.change[way] = lambda d: d[:2000] + bytes([d[2000] ^ 1]) + d[2001:] if d[2000:] else d
    with pytest.raises(ConnectionError):
        store.create("second", bytes(5000)) if way == "up" else store.get("first")
    assert served.files() == ["first"]


def test_a_message_is_valid_once_and_in_its_own_stream() -> None:
    key, sent = SharedKey(bytes(32)), [Message(Kind.REMOVE, 1, "a"), Message(Kind.GET, 2, "b")]
    first, second = encrypted(sent, key, b"up")
    assert list(decrypted([first, second], key, b"up")) == sent
    for received, stream in (([first, first], b"up"), ([second], b"up"), ([first], b"down")):
        with pytest.raises(FrameError):
            list(decrypted(received, key, stream))


def test_no_name_leaves_the_folder(served: Served) -> None:
    at = Address("127.0.0.1", served.port)
    with closing(connection.Connection(at, served.key, Follow(), threading.Event())) as session:
        for name in ("../key", str(served.file), "a/../../key", ".lock", "a//b", "a\\b", "a\n"):
            for kind in (Kind.GET, Kind.CREATE, Kind.NAMES, Kind.REMOVE, Kind.FOLLOW):
                with pytest.raises(ConfigError, match="is not a valid name"):
                    session.ask(kind, name)
    with pytest.raises(ConfigError, match="is not a valid name"):
        connection.Connection(at, served.key, Follow(("..",)), threading.Event())


def test_mistakes_are_named(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, other = f"thinwire://127.0.0.1:{served.port}", make_key_file(tmp_path / "other")
    with pytest.raises(ConfigError, match=f"{served.key.fingerprint}.*{other.fingerprint}"):
        open_place(url, key=tmp_path / "other").names("")
    with pytest.raises(ConfigError, match="needs the listener's key"):
        open_place(url)
    with pytest.raises(ConfigError, match="write HOST:PORT"):
        open_place("thinwire://127.0.0.1", key=served.file)
    # Windows has its own words for a port that is in use, and Wine gives only the error's number.
    with pytest.raises(ConfigError, match=r"Address already in use|Only one usage|Error 0x2740"):
        Listener(tmp_path / "second", Address.of(url), other)
    with pytest.raises(ConfigError, match="another listener serves"):
        Listener(served.folder, Address("127.0.0.1", 0), other)
    monkeypatch.setitem(sys.modules, "grpc", None)
    for module in ("store", "connection"):
        monkeypatch.delitem(sys.modules, f"thinwire.transport.listener.{module}")
    with pytest.raises(ConfigError, match='pip install "grpcio>='):
        served.client()


@pytest.mark.parametrize(("narrow", "lanes"), [(0, 4), (1e15, 1)])
def test_only_a_link_with_bandwidth_gets_lanes(served, monkeypatch, narrow, lanes) -> None:
    monkeypatch.setattr("thinwire.transport.listener.store.LANES_MIN_BANDWIDTH", narrow)
    store = served.client()
    for size in (20_000, 200_000):
        assert store.create(str(size), bytes(size))
    assert len(store._store._connection._calls) == lanes


def test_only_the_listener_is_called_through_a_proxy(served, monkeypatch) -> None:
    uses_proxy = []
    open_channel = grpc.insecure_channel

    def note(target, options):
        uses_proxy.append(dict(options)["grpc.enable_http_proxy"])
        return open_channel(target, [*options[:-1], ("grpc.enable_http_proxy", 0)])

    monkeypatch.setattr(grpc, "insecure_channel", note)
    monkeypatch.setattr(connection, "_is_this_machine", lambda _: False)
    target = f"127.0.0.1:{served.port}"
    for deputy in (None, Deputy(target)):
        store = open_place(f"thinwire://{target}", key=served.file, deputy=lambda d=deputy: d)
        with closing(store):
            store.names("")
    assert uses_proxy == [1, 0]
