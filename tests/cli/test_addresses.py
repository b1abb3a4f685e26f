"""An invitation names addresses that work, and a machine that reaches none says why."""

import os
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from tests.helpers.ports import free_port
from thinwire.base.encryption import make_key_file
from thinwire.cli import addresses, reach
from thinwire.errors import ConfigError
from thinwire.transport.listener import loading_grpc, open_place
from thinwire.transport.listener.address import Address

ANY = Address("0.0.0.0", 7077)
VAST = {"PUBLIC_IPADDR": "203.0.113.5\n", "VAST_TCP_PORT_7077": "40122"}
RUNPOD = {"RUNPOD_PUBLIC_IP": "203.0.113.5", "RUNPOD_TCP_PORT_7077": "40122"}


def pretend(monkeypatch, routed: list[str], **interfaces: list[str]) -> None:
    """Gives this machine these interfaces, and default routes from these addresses."""

    def towards(host: str) -> str:
        for own in routed:
            if (":" in own) == (":" in host):
                return own
        raise ConfigError("no route")

    def entry(host: str) -> SimpleNamespace:
        return SimpleNamespace(address=host, netmask="ffff::" if ":" in host else "255.255.255.0")

    entries = {name: [*map(entry, hosts)] for name, hosts in interfaces.items()}
    entries["lo"] = [entry("127.0.0.1"), entry("::1")]
    monkeypatch.setattr(addresses, "address_towards", towards)
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: entries)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: {"down": SimpleNamespace(isup=False)})


@pytest.mark.parametrize(
    ("routed", "interfaces", "hosts"),
    [
        (["fd77::1"], {"eth0": ["fe80::1%eth0", "fd77::1"]}, ["[fd77::1]"]),
        ([], {"eth0": ["fd77::1"], "down": ["10.1.0.1"]}, ["[fd77::1]"]),
        (
            ["10.0.0.2"],
            {"docker0": ["172.17.0.1"], "eth0": ["169.254.0.7"], "wlan0": ["10.0.0.2"]},
            ["10.0.0.2", "169.254.0.7"],
        ),
        ([], {}, ["127.0.0.1"]),
    ],
)
def test_it_names_every_interface_that_leads_outside(monkeypatch, routed, interfaces, hosts):
    pretend(monkeypatch, routed, **interfaces)
    assert [each.host for each in addresses.addresses_of(ANY, {})] == hosts


@pytest.mark.parametrize("variables", [VAST, RUNPOD])
def test_a_published_address_comes_first_unless_the_user_names_one(monkeypatch, variables) -> None:
    pretend(monkeypatch, ["172.17.0.2"], eth0=["172.17.0.2"])
    found = addresses.addresses_of(ANY, variables)
    assert [each.target for each in found] == ["203.0.113.5:40122", "172.17.0.2:7077"]
    assert addresses.addresses_of(found[1], variables) == found[1:]
    assert not addresses.why_unreachable(ANY, variables)
    assert "TCP_PORT_8000 is not" in addresses.why_unreachable(Address("[::]", 8000), variables)


@pytest.mark.parametrize(
    ("file", "release", "hint"),
    [
        ("/.dockerenv", "6.1", "docker run -p"),
        ("", "5.15-microsoft-standard", "WSL2"),
        ("", "", ""),
    ],
)
def test_a_listener_with_a_hidden_address_gives_a_hint(monkeypatch, file, release, hint) -> None:
    pretend(monkeypatch, ["172.17.0.2"], eth0=["172.17.0.2"])
    monkeypatch.setattr(os.path, "exists", lambda path: path == file)
    monkeypatch.setattr("platform.release", lambda: release)
    why = addresses.why_unreachable(ANY, {})
    assert (hint in why, bool(why)) == (True, bool(hint))


@pytest.mark.parametrize(
    ("host", "failure", "cause"),
    [
        ("10.0.0.1", "", "a firewall blocks its TCP port 7077"),
        ("172.17.0.2", "", "inside Docker or WSL2"),
        ("10.0.0.1", "Connection refused", "start the listener"),
        ("[fd77::1]", "Network is unreachable", "no IPv6 route"),
        ("pc.local", "its name has no address", "cannot resolve pc.local"),
    ],
)
def test_each_failure_has_its_likely_cause(monkeypatch, host, failure, cause) -> None:
    pretend(monkeypatch, [], eth0=["10.0.0.2"])
    for name in ("grpc_proxy", "https_proxy", "http_proxy"):
        monkeypatch.delenv(name, raising=False)
    assert cause in reach.likely_cause(Address(host, 7077), failure)


@pytest.fixture
def listen(tmp_path, monkeypatch):
    pytest.importorskip("grpc")
    with loading_grpc():
        from thinwire.transport.listener.listener import Listener
    monkeypatch.chdir(tmp_path)
    key = make_key_file(Path("key"))
    return lambda: closing(Listener(Path("run"), Address("127.0.0.1", 0), key))


def test_a_machine_takes_the_address_that_answers(listen) -> None:
    with listen() as listener, socket.create_server(("127.0.0.1", 0)) as silent:
        ports = (silent.getsockname()[1], free_port(), listener.port)
        tried = [Address("127.0.0.1", port) for port in ports]
        assert reach.find_listener(tried, Path("key"), 30) == tried[2]
        make_key_file(Path("other"))
        with pytest.raises(ConfigError, match="has another key"):
            reach.find_listener(tried[1:], Path("other"), 30)
        assert str(open_place(str(tried[2]), key="key", is_own=True)) == "this machine's own folder"


def test_a_name_resolves_as_it_does_for_other_programs(listen) -> None:
    # In a new process, since gRPC chooses its resolver once. Only the C library knows this form.
    with listen() as listener:
        program = (
            "from thinwire.transport.listener import open_place; "
            f"open_place('thinwire://127.1:{listener.port}', key='key').names('')"
        )
        own = {
            n: v for n, v in os.environ.items() if not n.lower().endswith(("resolver", "_proxy"))
        }
        subprocess.run([sys.executable, "-c", program], env=own, check=True, timeout=30)


def test_it_says_once_what_it_has_tried_and_keeps_trying(listen, monkeypatch, caplog) -> None:
    assert reach.EXPLAIN_AFTER < 10
    monkeypatch.setattr(reach, "EXPLAIN_AFTER", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = Address(*silent.getsockname())
        with pytest.raises(ConfigError, match="cannot be reached at"):
            reach.find_listener([address], Path("key"), 0.6)
    assert caplog.text.count(f"does not answer at {address.target} (no answer). That address") == 1
