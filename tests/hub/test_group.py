"""A worker that stops halfway, asks wrongly, or was saved: what it is told, and what is left."""

from __future__ import annotations

import gc
import io
import logging
import re
import sys
import threading
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from rich.console import Console

import thinwire as tw
from tests.helpers.waiting import until
from tests.hub.live_hub import (
    SETTINGS,
    AccessControl,
    Limits,
    Rude,
    certificates,
    join,
    live,
    train,
)
from thinwire.cli import main
from thinwire.cli.hub import table
from thinwire.errors import ConfigError, TransportError
from thinwire.hub.endpoint import HubEndpoint, HubRefused
from thinwire.hub.hub_pb2 import Up
from thinwire.hub.settings import HubSettings


@pytest.mark.exhaustive
@pytest.mark.network
def test_after_an_interrupted_step_no_answer_is_taken_for_another(tmp_path: Path) -> None:
    with live(tmp_path) as hub:
        optimizer, model = join(hub, worker="a")
        train(optimizer, model, 1)
        transport = optimizer.worker.members.transport

        def interrupted() -> bytes:
            until(lambda: hub.state.applied == 2)
            raise KeyboardInterrupt

        transport._frame = interrupted
        with pytest.raises(KeyboardInterrupt):
            train(optimizer, model, 1)
        del transport._frame
        with pytest.raises(HubRefused, match=r"applied before.*resume="):
            train(optimizer, model, 1)
        again, model = join(hub, worker="a", resume=optimizer.state_dict())
        assert again.round == 2
        train(again, model, 1)
        assert hub.state.applied == 3
        again.leave()


@pytest.mark.exhaustive
@pytest.mark.network
def test_a_join_that_fails_takes_no_seat(tmp_path: Path) -> None:
    with live(tmp_path) as hub:
        with pytest.raises(ConfigError, match="not saved by LocalSGD"):
            join(hub, worker="a", resume={"round": 1})
        until(lambda: hub.server.core.live == 0)


@pytest.mark.exhaustive
@pytest.mark.network
def test_a_worker_of_a_hub_loads_its_state_and_knows_when_it_left(tmp_path: Path) -> None:
    with live(tmp_path / "state") as hub:
        optimizer, model = join(hub, worker="a")
        train(optimizer, model, 1)
        saved = optimizer.state_dict()
        optimizer.load_state_dict(saved)
        train(optimizer, model, 1)
        assert hub.state.applied == 2
        optimizer.leave()
        with pytest.raises(TransportError, match="has left its hub"):
            train(optimizer, model, 1)


@pytest.mark.exhaustive
@pytest.mark.network
def test_a_name_that_looks_like_markup_is_shown_as_it_is(tmp_path: Path) -> None:
    with live(tmp_path) as hub:
        for name in ("[/a]", "[red]b"):
            join(hub, worker=name)[0].leave()
        shown = io.StringIO()
        Console(file=shown, width=100).print(table(HubEndpoint(hub.address).status()))
        assert "[/a]" in shown.getvalue()
        assert "[red]b" in shown.getvalue()


@pytest.mark.exhaustive
@pytest.mark.network
def test_who_says_nothing_does_not_hold_up_a_drain(tmp_path: Path) -> None:
    with live(tmp_path) as hub:
        rude = Rude(hub.address)

        def silent():
            until(lambda: hub.server.service._sessions._nameless)
            hub.loop.call_soon_threadsafe(hub.server.stop)
            hub._thread.join(20)
            yield Up()

        code, sentence = rude.say_all(silent())
        assert (code, sentence[:25]) == ("UNAVAILABLE", "the hub is shutting down;")
        rude.close()


@pytest.mark.parametrize(
    ("asked", "words"),
    [
        ({"worker": 5}, "worker is 5"),
        ({"worker": "a\ud800"}, "a worker's name must consist of printable"),
        ({"exchange": "hub"}, "exchange is 'hub', but a hub has an exchange of its own"),
        ({"exchange": tw.Gather(bound=1.0)}, "thinwire hub --bound"),
        ({"compressor": 3}, "compressor is 3"),
        ({"H": 4.5}, "H=4.5: give a whole number"),
        ({"patience": -1.0}, "patience is -1.0"),
        ({"token": b"a long secret"}, "one line of printable ASCII"),
        ({"weight": 0}, "weight is 0"),
    ],
)
def test_what_cannot_be_asked_is_refused_before_anybody_is_called(asked, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        join("127.0.0.1:1", **asked)


@pytest.mark.parametrize(
    "address", ["hub", "", ":7077", "hub:", "hub:0", "hub:65536", "http://hub:1", None, 5]
)
def test_an_address_has_a_host_and_a_port(address) -> None:
    with pytest.raises(ConfigError, match="give host:port"):
        HubEndpoint(address)


def test_a_certificate_is_never_left_out_in_silence() -> None:
    with pytest.raises(ConfigError, match="can be used only with TLS"):
        HubEndpoint("hub:1", certificate=b"mine", key=b"my key")
    for half in ({"certificate": b"mine"}, {"key": b"my key"}):
        with pytest.raises(ConfigError, match="one of them is missing"):
            HubEndpoint("hub:1", authority=b"theirs", **half)
    shown = repr(HubEndpoint("hub:1", "a long secret", b"theirs", b"mine", b"my key"))
    assert shown == "HubEndpoint(address='hub:1', patience=300.0)"


def test_files_that_can_never_work_are_an_error_at_once(tmp_path: Path) -> None:
    pem = certificates(tmp_path)
    junk = tmp_path / "junk.pem"
    junk.write_text("junk")
    hub, own = pem["authority"], {"certificate": str(pem["alice"]), "key": pem["alice.key"]}
    for asked, words in (
        ({"authority": junk}, "junk.pem holds no authority's certificate"),
        ({"authority": str(tmp_path / "none")}, "none cannot be read"),
        ({"authority": hub, **own, "key": pem["hub.key"]}, "must be a certificate and its key"),
        ({"authority": hub, **own, "certificate": junk}, "must be a certificate and its key"),
    ):
        with pytest.raises(ConfigError, match=words):
            join("127.0.0.1:1", **asked)


def test_a_hub_begins_from_finite_parameters(tmp_path: Path) -> None:
    from thinwire.hub.server import HubServer
    from thinwire.hub.settings import HubSettings

    settings = HubSettings()
    bad = torch.nn.Parameter(torch.tensor([1.0, float("inf")]))
    for model, words in (
        ([], "no parameters"),
        ([("w", torch.nn.Parameter(torch.zeros(0)))], "no parameters"),
        ([("w", bad)], "'w' of the model holds a NaN or an infinity"),
        ([("w", torch.zeros(3, dtype=torch.int64))], "'w' of the model is torch.int64"),
    ):
        with pytest.raises(ConfigError, match=words):
            HubServer(settings, model, tmp_path / "state")
    assert not (tmp_path / "state").exists()


@pytest.mark.exhaustive
@pytest.mark.network
def test_a_worker_returns_to_a_hub_with_other_memory(tmp_path: Path) -> None:
    def with_memory(memory: int) -> HubSettings:
        exchange = replace(
            SETTINGS.exchange, downlink=replace(SETTINGS.exchange.downlink, memory=memory)
        )
        return replace(SETTINGS, exchange=exchange)

    with live(tmp_path, settings=with_memory(1 << 20)) as hub:
        optimizer, model = join(hub, worker="a")
        train(optimizer, model, 2)
        saved = optimizer.state_dict()
        optimizer.leave()
    with live(tmp_path, settings=with_memory(1 << 16)) as hub:
        again, model = join(hub, worker="a", resume=saved)
        assert again.round == 2
        assert torch.equal(again.residual, saved["mem"]["residual"])
        again.leave()


@pytest.mark.exhaustive
@pytest.mark.network
def test_a_worker_that_is_dropped_without_a_word_is_gone_from_its_hub(tmp_path: Path) -> None:
    def beats() -> set[threading.Thread]:
        return {t for t in threading.enumerate() if t.name == "thinwire-beat"} - of_other_tests

    of_other_tests = set(threading.enumerate())
    with live(tmp_path, limits=Limits(timeout=1.0)) as hub:
        optimizer, _ = join(hub, worker="a")
        assert hub.server.core.live == 1
        assert beats()
        del optimizer
        gc.collect()
        until(lambda: hub.server.core.live == 0)
        until(lambda: not beats())


def test_a_token_is_not_shown() -> None:
    assert "secret" not in repr(AccessControl(token="my-own-secret"))


@pytest.mark.parametrize("call", ["status", "join"])
def test_without_grpc_one_line_says_what_to_install(monkeypatch, capsys, call: str) -> None:
    for name in ("client", "endpoint"):  # Imported anew, and in vain.
        monkeypatch.delitem(sys.modules, f"thinwire.hub.{name}", raising=False)
    monkeypatch.setitem(sys.modules, "grpc", None)
    packages = '"grpcio>=.*" "protobuf>=.*" prometheus-client'
    words = rf"a hub needs gRPC and protobuf \(.*grpc.*\): pip install {packages}"
    if call == "join":
        with pytest.raises(ConfigError, match=words):
            join("127.0.0.1:1")
        return
    with pytest.raises(SystemExit):
        main(["hub-status", "127.0.0.1:1"])
    assert re.fullmatch(f"thinwire: {words}\n", capsys.readouterr().err)


@pytest.mark.exhaustive
@pytest.mark.network
def test_the_hubs_log_names_each_worker_that_it_sends_away(tmp_path: Path, caplog) -> None:
    caplog.set_level(logging.INFO, "thinwire.hub")
    with live(tmp_path) as hub:
        optimizer, model = join(hub, worker="berlin-3")
        train(optimizer, model, 1)
        optimizer.worker.members.transport._hang_up()
        train(optimizer, model, 1)
    lines = [line for line in caplog.messages if "'berlin-3'" in line]
    assert lines[0] == "worker 'berlin-3' has joined, number 1"
    assert "worker 'berlin-3' has joined again, number 1" in lines
    assert re.match(
        r"refused \(UNAVAILABLE\) worker 'berlin-3', ipv.*: the hub is shutting", lines[-1]
    )
    optimizer.worker.members.transport.close()
