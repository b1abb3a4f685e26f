"""A hub that runs for a year: its certificate, its token and its log are renewed under it."""

from __future__ import annotations

import logging
import os
import signal
import socket
import ssl
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
import torch
from cryptography import x509

from tests.helpers.waiting import until
from tests.hub.live_hub import AccessControl, certificates, join, live, net, train
from thinwire.cli.hub import LogFile
from thinwire.errors import ConfigError
from thinwire.hub.access import end_of
from thinwire.hub.endpoint import HubEndpoint, HubRefused

HUB = "thinwire.hub"


def shown(port: int) -> bytes:
    """The certificate that a hub shows to a new caller."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with (
        socket.create_connection(("127.0.0.1", port), 10) as line,
        context.wrap_socket(line) as tls,
    ):
        return ssl.DER_cert_to_PEM_cert(tls.getpeercert(True)).strip().encode()


def test_the_end_of_a_certificate_is_read(tmp_path: Path) -> None:
    pem = certificates(tmp_path)
    for name in ("hub", "expired", "authority"):
        data = pem[name].read_bytes()
        ends = x509.load_pem_x509_certificate(data).not_valid_after_utc.timestamp()
        assert end_of(b"a chain may begin with words\n" + data + pem["bob"].read_bytes()) == ends
    for junk in (b"", b"junk", data.replace(b"M", b"?"), data[:60] + data[-60:]):
        assert end_of(junk) is None


@pytest.mark.network
def test_a_renewed_certificate_is_shown_to_who_comes_next(tmp_path: Path, caplog) -> None:
    caplog.set_level(logging.INFO, HUB)
    (tmp_path / "new").mkdir()
    old, new = certificates(tmp_path), certificates(tmp_path / "new")
    entry = AccessControl(old["hub"], old["hub.key"])
    with live(tmp_path / "state", entry=entry, metrics="127.0.0.1:0") as hub:
        optimizer, model = join(hub, worker="a", authority=old["authority"], patience=60.0)
        train(optimizer, model, 1)
        before = shown(hub.port)
        assert before == old["hub"].read_bytes().strip()
        # For a moment the certificate and its key are no pair.
        old["hub"].write_bytes(new["hub"].read_bytes())
        for _ in range(3):
            assert shown(hub.port) == before
        assert caplog.text.count("changed on the disk and cannot be used") == 1
        old["hub.key"].write_bytes(new["hub.key"].read_bytes())
        assert shown(hub.port) == new["hub"].read_bytes().strip()
        assert "the hub's certificate was renewed on the disk" in caplog.text
        # Who is there goes on; who dials again looks at its own files anew, too.
        train(optimizer, model, 1)
        old["authority"].write_bytes(new["authority"].read_bytes())
        optimizer.worker.members.transport._hang_up()
        train(optimizer, model, 1)
        assert hub.state.applied == 3
        optimizer.leave()
        port = hub.server._metrics.server_port
        text = urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10).read()
    figures = dict(
        line.split() for line in text.decode().splitlines() if line[0] != "#" and "{" not in line
    )
    assert 0.9 < float(figures["thinwire_hub_certificate_days"]) <= 1.0
    assert float(figures["thinwire_hub_journal_bytes"]) > 100
    assert float(figures["thinwire_hub_disk_free_bytes"]) > 0
    assert 0 <= float(figures["thinwire_hub_seconds_since_update"]) < 60
    assert "hub.pem expires in 1.0 days" in caplog.text


@pytest.mark.network
def test_a_renewed_authority_and_certificate_of_workers_count(tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    old, new = certificates(tmp_path), certificates(tmp_path / "new")
    entry = AccessControl(old["hub"], old["hub.key"], old["other"])
    signer = old["authority"].read_bytes()
    with live(tmp_path / "state", entry=entry) as hub:
        own = {"certificate": old["alice"], "key": old["alice.key"], "authority": old["authority"]}
        # The hub first knows another authority, then this one's workers, then those of a new one.
        old["other"].write_bytes(signer)
        optimizer, model = join(hub, worker="alice", **own)
        train(optimizer, model, 1)
        old["other"].write_bytes(new["authority"].read_bytes())
        for name in ("alice", "alice.key"):
            old[name].write_bytes(new[name].read_bytes())
        optimizer.worker.members.transport._hang_up()
        train(optimizer, model, 1)
        assert hub.state.applied == 2
        optimizer.leave()


@pytest.mark.network
def test_a_renewed_token_counts_from_the_next_caller_on(tmp_path: Path, caplog) -> None:
    caplog.set_level(logging.INFO, HUB)
    file = tmp_path / "token"
    file.write_text("the first secret\n")
    entry = AccessControl(token_file=file)
    assert "secret" not in repr(entry)
    with live(tmp_path / "state", entry=entry) as hub:
        optimizer, model = join(hub, worker="a", token="the first secret")
        file.write_text("short")
        HubEndpoint(hub.address, token="the first secret").status()
        assert "the token is shorter than 8 characters" in caplog.text
        file.write_text("the second secret\n")
        HubEndpoint(hub.address, token="the second secret").status()
        with pytest.raises(HubRefused, match="token is missing or wrong"):
            HubEndpoint(hub.address, token="the first secret").status()
        train(optimizer, model, 1)  # It entered before.
        optimizer.leave()
    with pytest.raises(ConfigError, match="not both"):
        AccessControl(token="a long secret", token_file=file)


def test_a_log_goes_on_where_its_name_is(tmp_path: Path, capsys) -> None:
    file, logger = tmp_path / "logs" / "hub.log", logging.getLogger("thinwire.hub.test")
    file.parent.mkdir()
    handler = LogFile(file, encoding="utf-8")
    logger.addHandler(handler)
    logger.propagate = False
    logger.setLevel(logging.ERROR)
    try:
        logger.error("one")
        file.rename(tmp_path / "hub.log.1")
        logger.error("two")
        assert (tmp_path / "hub.log.1").read_text() == "one\n"
        assert file.read_text() == "two\n"
        file.unlink()
        file.parent.rmdir()
        logger.error("three")  # Nobody is to end for want of a log.
        assert "three" in capsys.readouterr().err
        file.parent.mkdir()
        logger.error("four")
        assert file.read_text() == "four\n"
    finally:
        logger.removeHandler(handler)
        handler.close()


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.skipif(not hasattr(signal, "SIGHUP"), reason="Windows has no SIGHUP")
def test_signals_of_renewal_hooks_do_not_end_a_hub(tmp_path: Path) -> None:
    torch.save(dict(net().named_parameters()), tmp_path / "model.pt")
    log = tmp_path / "hub.log"
    process = subprocess.Popen(
        [
            sys.executable, "-m", "thinwire.cli", "hub", "--model-from", tmp_path / "model.pt",
            "--state", tmp_path / "state", "--listen", "127.0.0.1:0", "--H", "2", "--log", log,
        ],
        stderr=subprocess.DEVNULL,
    )  # fmt: skip
    try:
        until(lambda: log.exists() and "listens on" in log.read_text(), 120.0)
        address = log.read_text().split("listens on ")[1].split(",")[0]
        log.rename(tmp_path / "hub.log.1")
        for name in ("SIGHUP", "SIGUSR1", "SIGUSR2"):
            os.kill(process.pid, getattr(signal, name))
            until(
                lambda name=name: log.exists() and f"{name}: the hub continues" in log.read_text()
            )
        optimizer, model = join(address, worker="a", patience=30.0)
        train(optimizer, model, 1)
        optimizer.leave()
        process.terminate()
        assert process.wait(60) == 0
        assert "stopped: 1 updates applied" in log.read_text()
    finally:
        process.kill()
        process.wait()
