"""What is wrong between a worker and its hub is said at once, where waiting does not mend it."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.helpers.waiting import until
from tests.hub.live_hub import AccessControl, Live, certificates, join, live, train
from thinwire.errors import TransportError
from thinwire.hub.endpoint import proxy_for

VARIABLES = ("grpc_proxy", "https_proxy", "http_proxy", "no_grpc_proxy", "no_proxy")


@pytest.fixture(autouse=True)
def without_proxies(monkeypatch) -> None:
    for variable in VARIABLES:
        monkeypatch.delenv(variable, raising=False)


@contextmanager
def refusing_proxy(answer: bytes) -> Iterator[tuple[str, list[bytes]]]:
    """Yields the address of a proxy on loopback that answers so, and what it is asked."""
    asked: list[bytes] = []
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            while True:
                try:
                    caller, _ = server.accept()
                except OSError:
                    return
                with caller:
                    asked.append(caller.recv(4096))
                    caller.sendall(answer)

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield f"127.0.0.1:{server.getsockname()[1]}", asked
        server.shutdown(socket.SHUT_RDWR)
        thread.join(10)


@contextmanager
def said_at_once(words: str) -> Iterator[pytest.ExceptionInfo[TransportError]]:
    """Expects the error within seconds from a worker that would wait for minutes."""
    began = time.monotonic()
    with pytest.raises(TransportError, match=words) as caught:
        yield caught
    assert time.monotonic() - began < 60.0


@pytest.mark.exhaustive
@pytest.mark.network
def test_what_is_wrong_with_a_certificate_is_said_at_once(tmp_path: Path) -> None:
    pem = certificates(tmp_path)
    for name, signer, words in (
        ("expired", "authority", "not accepted: certificate has expired. It must be valid today"),
        ("alice", "authority", r"not accepted: .*'localhost'\. It must"),
        ("hub", "other", "not accepted: .*issuer.* be signed by authority="),
    ):
        with (
            live(
                tmp_path / f"{name}-state", entry=AccessControl(pem[name], pem[f"{name}.key"])
            ) as hub,
            said_at_once(words),
        ):
            join(hub, authority=pem[signer], patience=300.0)


@pytest.mark.network
def test_tls_on_one_side_alone_is_said_at_once(tmp_path: Path) -> None:
    pem = certificates(tmp_path)
    with (
        live(tmp_path / "plain") as hub,
        said_at_once("the TLS connection failed .*leave out authority="),
    ):
        join(hub, authority=pem["authority"], patience=300.0)
    with (
        live(tmp_path / "tls", entry=AccessControl(pem["hub"], pem["hub.key"])) as hub,
        said_at_once("the hub uses TLS, and this side does not; give authority="),
    ):
        join(hub, patience=300.0)


@pytest.mark.exhaustive
@pytest.mark.network
def test_a_certificate_that_expires_amid_training_is_named_and_waited_for(
    tmp_path: Path, caplog
) -> None:
    pem = certificates(tmp_path)
    first = Live(tmp_path / "state", entry=AccessControl(pem["hub"], pem["hub.key"]))
    optimizer, model = join(first, authority=pem["authority"], patience=60.0)
    train(optimizer, model, 1)
    first.stop()
    where = f"127.0.0.1:{first.port}"
    expired = Live(
        tmp_path / "state", where, entry=AccessControl(pem["expired"], pem["expired.key"])
    )
    trains = threading.Thread(target=train, args=(optimizer, model, 1), daemon=True)
    trains.start()
    until(lambda: "certificate has expired" in caplog.text)
    expired.stop()
    with live(
        tmp_path / "state", listen=where, entry=AccessControl(pem["hub"], pem["hub.key"])
    ) as hub:
        trains.join(60)
        assert hub.state.applied == 2
        optimizer.leave()


@pytest.mark.network
def test_a_hub_on_this_machine_is_reached_without_the_proxy(tmp_path: Path, monkeypatch) -> None:
    with refusing_proxy(b"HTTP/1.1 403 Forbidden\r\n\r\n") as (proxy, asked):
        monkeypatch.setenv("http_proxy", f"http://{proxy}")
        with live(tmp_path) as hub:
            for host in ("localhost", "127.0.0.1"):
                join(f"{host}:{hub.port}")[0].leave()
        assert asked == []


@pytest.mark.network
def test_a_proxy_that_refuses_is_named_and_no_proxy_helps(tmp_path: Path, monkeypatch) -> None:
    # 0.0.0.0 is this machine, too, but no loopback address.
    with (
        live(tmp_path) as hub,
        refusing_proxy(b"HTTP/1.1 403 Forbidden\r\n\r\n") as (proxy, asked),
    ):
        monkeypatch.setenv("http_proxy", f"http://me:secret@{proxy}")
        with said_at_once(
            rf"the proxy {proxy} .*http_proxy.* 403 .*add 0.0.0.0 to .*no_proxy"
        ) as e:
            join(f"0.0.0.0:{hub.port}", patience=300.0)
        assert "secret" not in str(e.value)
        assert asked[0].startswith(f"CONNECT 0.0.0.0:{hub.port} ".encode())
        monkeypatch.setenv("no_proxy", "0.0.0.0")
        join(f"0.0.0.0:{hub.port}")[0].leave()


@pytest.mark.network
def test_a_proxy_that_does_not_reach_the_hub_yet_is_waited_for(monkeypatch) -> None:
    with refusing_proxy(b"HTTP/1.1 503 Service Unavailable\r\n\r\n") as (proxy, asked):
        monkeypatch.setenv("http_proxy", f"http://{proxy}")
        with pytest.raises(TransportError, match=r"for 0\.5 s: the proxy .* 503 "):
            join("0.0.0.0:1", patience=0.5)
    assert len(asked) > 2


@pytest.mark.parametrize(
    ("host", "variables", "variable"),
    [
        ("hub.example", {"http_proxy": "http://p:1"}, "http_proxy"),
        ("hub.example", {"http_proxy": "http://p:1", "https_proxy": "http://q:1"}, "https_proxy"),
        ("hub.example", {"http_proxy": "https://p:1"}, None),
        ("hub.example", {"http_proxy": "http://p:1", "no_proxy": "a.org, .example"}, None),
        ("hub.example", {"http_proxy": "http://p:1", "no_proxy": "*"}, None),
        ("hub.example", {"http_proxy": "http://p:1", "no_proxy": "a.org,"}, "http_proxy"),
        ("10.1.2.3", {"http_proxy": "http://p:1", "no_proxy": "10.0.0.0/8"}, None),
        ("11.1.2.3", {"http_proxy": "http://p:1", "no_proxy": "10.0.0.0/8"}, "http_proxy"),
        ("::1", {"grpc_proxy": "http://p:1"}, None),
        ("hub.example", {}, None),
    ],
)
def test_the_proxy_is_the_one_that_grpc_takes(monkeypatch, host, variables, variable) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    proxy = proxy_for(host)
    assert (proxy and proxy.variable) == variable
