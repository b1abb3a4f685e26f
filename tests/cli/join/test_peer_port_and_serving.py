"""A machine's ports follow it to a new address, and its own processes do not notice the change."""

from __future__ import annotations

import socket
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.helpers.waiting import until
from thinwire.base.encryption import make_key_file
from thinwire.base.traffic import Traffic
from thinwire.cli.addresses import local_address
from thinwire.cli.join import peer_port, serving
from thinwire.transport.listener import open_place
from thinwire.transport.listener.address import Address

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="uses all of 127.0.0.0/8")
OLD, NEW = "127.0.0.2", "127.0.0.3"


class Lease:
    """Stands for DHCP: the machine has one address, to which the name `desk` leads."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.host = OLD
        resolve = socket.getaddrinfo

        def resolve_desk(host, *more, **named):
            return resolve(self.host if host == "desk" else host, *more, **named)

        patch.setattr(socket, "getaddrinfo", resolve_desk)
        patch.setattr(peer_port, "address_towards", lambda *_: self.host)
        patch.setattr(serving, "ADDRESS_INTERVAL", 0.01)
        for module in ("cli.join.peer_port", "cli.join.serving"):
            patch.setattr(f"thinwire.{module}.is_own", lambda host: host == self.host)
        for module in ("cli.addresses", "cli.join.serving"):
            patch.setattr(f"thinwire.{module}.is_loopback", "127.0.0.1".__eq__)


@pytest.fixture
def lease(monkeypatch) -> Lease:
    return Lease(monkeypatch)


@pytest.fixture
def key(tmp_path: Path, monkeypatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    make_key_file(tmp_path / "key")
    return tmp_path / "key"


def free_port() -> int:
    with socket.create_server(("", 0)) as free:
        return free.getsockname()[1]


def read_at(target: str, key: Path) -> bytes | None:
    with closing(open_place(f"thinwire://{target}", key=key)) as store:
        return store.get("machines/deputy")


@pytest.mark.parametrize("is_chosen", [False, True])
def test_a_peer_port_keeps_serving_at_the_machines_new_address(lease, key, is_chosen) -> None:
    choice = Address("0.0.0.0", free_port()) if is_chosen else True
    port = peer_port.RealPeerPort([Address("127.0.0.1", free_port())], key, choice, Traffic())
    port.assign(seed=1, machine=2)
    try:
        before = port.announce(is_needed=True)
        port.store().create("machines/deputy", b"serves")
        assert port.announce(is_needed=True) == before
        lease.host = NEW
        after = port.announce(is_needed=False)
        assert [Address.of(each.announced).host for each in (before, after)] == [OLD, NEW]
        assert after.own == before.own
        assert read_at(after.announced, key) == read_at(after.own, key) == b"serves"
    finally:
        port.close(keeps_states=False)


@pytest.mark.parametrize("host", ["desk", OLD])
def test_a_listener_follows_its_name_or_warns_of_its_lost_address(
    lease, key, tmp_path, caplog, host
) -> None:
    listen = Address(host, free_port())
    with closing(serving.Server(tmp_path / "run", listen, key, machine=0)) as server:
        server.open()
        open_place(str(tmp_path / "run"), key=key).create("machines/deputy", b"serves")
        lease.host = NEW
        if host == OLD:
            until(lambda: f"{OLD} no longer leads to this machine" in caplog.text)
        else:
            until(lambda: NEW in server._listener.hosts)
            assert read_at(f"{NEW}:{listen.port}", key) == b"serves"
        assert local_address(listen).host == "127.0.0.1"
        assert read_at(local_address(listen).target, key) == b"serves"
