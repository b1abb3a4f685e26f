"""An elastic worker announces an address that the others can reach."""

from __future__ import annotations

import pytest

from thinwire.elastic import address
from thinwire.elastic.address import Address, host_of, own_address
from thinwire.errors import ConfigError

OWN = {"lo": ["127.0.0.1", "127.0.1.1"], "eth0": ["192.168.1.10"], "wg0": ["fd77::1"]}
ROUTES = {"192.168.1.11": "192.168.1.10", "fd77::2": "fd77::1", "localhost": "127.0.0.1"}
NAMES = {"attic": ["127.0.1.1"], "attic.vpn": ["fd77::1"], "nameless": []}


@pytest.fixture(autouse=True)
def attic(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes this a Debian machine with a cable and a tunnel."""
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    monkeypatch.setattr(address.socket, "gethostname", lambda: "attic")
    monkeypatch.setattr(address, "address_towards", ROUTES.__getitem__)
    monkeypatch.setattr(address, "interfaces", lambda: OWN)
    monkeypatch.setattr(address, "is_own", lambda a: any(a in each for each in OWN.values()))
    monkeypatch.setattr(address, "resolved", lambda name: NAMES.get(name, [name]))


@pytest.mark.parametrize(
    ("lighthouse", "host", "chosen"),
    [
        ("192.168.1.11", None, Address("192.168.1.10", "192.168.1.10")),
        ("fd77::2", None, Address("fd77::1", "fd77::1")),
        ("192.168.1.11", "attic.vpn", Address("attic.vpn", "fd77::1")),
        ("192.168.1.11", "attic", Address("attic", "192.168.1.10")),
        ("192.168.1.11", "203.0.113.5", Address("203.0.113.5", "192.168.1.10")),
        ("localhost", "192.168.1.10", Address("192.168.1.10", "192.168.1.10")),
        ("localhost", "127.0.0.1", Address("127.0.0.1", "127.0.0.1")),
        ("localhost", None, Address("192.168.1.10", "192.168.1.10")),
    ],
)
def test_the_way_to_the_lighthouse_decides_unless_a_host_is_given(lighthouse, host, chosen) -> None:
    assert own_address(lighthouse, host) == chosen


def test_a_named_interface_comes_before_the_way_to_the_lighthouse(monkeypatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "wg0,eth0")
    assert own_address("192.168.1.11", None) == Address("fd77::1", None)
    assert own_address("192.168.1.11", "attic") == Address("attic", None)


@pytest.mark.parametrize(
    ("name", "interfaces", "chosen"),
    [
        ("attic.vpn", OWN, "fd77::1"),
        ("nameless", OWN, "192.168.1.10"),
        ("nameless", {"lo": OWN["lo"]}, "127.0.0.1"),
    ],
)
def test_beside_the_lighthouse_an_address_is_announced_and_no_name(
    monkeypatch, name, interfaces, chosen
) -> None:
    monkeypatch.setattr(address.socket, "gethostname", lambda: name)
    monkeypatch.setattr(address, "interfaces", lambda: interfaces)
    assert own_address("localhost", None) == Address(chosen, chosen)


@pytest.mark.parametrize("url", ["http://fd77::1:29510", "http://:29510", "ftp://a:1", "a:29510"])
def test_a_url_without_a_clear_host_is_refused(url: str) -> None:
    with pytest.raises(ConfigError, match=r"http://\[address\]:port"):
        host_of(url)
