"""What a worker does while its hub is away, and what it says before it dials."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest
import torch

from tests.hub.live_hub import Limits, join, live, train
from thinwire.errors import ConfigError, NonFiniteError, TransportError
from thinwire.hub import endpoint
from thinwire.hub.endpoint import FIRST_WAIT, LONGEST_WAIT, Backoff, Call, Ended, HubEndpoint


def test_patience_begins_at_a_failure_and_anew_when_the_hub_was_found(monkeypatch) -> None:
    now, slept = [0.0], []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        now[0] += seconds

    monkeypatch.setattr(endpoint, "time", SimpleNamespace(monotonic=lambda: now[0], sleep=sleep))
    waits = Backoff(HubEndpoint("hub:1", patience=10.0))
    now[0] = 1000.0  # The hub was there all the time.
    for _ in range(4):
        waits.after(Ended())
    assert slept == [0.1, 0.2, 0.4, 0.8]
    assert LONGEST_WAIT < 2.0  # A hub that is back is found within that.
    now[0] += 8.0
    waits.found()
    now[0] += 1000.0
    began = now[0]
    waits.after(Ended())
    assert slept[-1] == 16 * FIRST_WAIT  # It may greet and fail each time.
    with pytest.raises(TransportError, match="cannot be reached for 10 s"):
        [waits.after(Ended()) for _ in range(9)]
    assert 5.0 < now[0] - began <= 10.0


@pytest.mark.exhaustive
@pytest.mark.network
def test_a_hub_that_can_be_reached_and_never_answers_is_not_waited_for_for_good(
    tmp_path: Path,
) -> None:
    with live(tmp_path, limits=Limits(timeout=0.4)) as hub:
        optimizer, model = join(hub, worker="a", patience=1.0)

        async def stuck(said: object) -> None:
            await asyncio.sleep(3600)

        hub.server.turns.update = stuck
        with pytest.raises(TransportError, match=r"can be reached but has not replied"):
            train(optimizer, model, 1)


def test_the_log_is_shown_while_a_worker_waits_to_join(monkeypatch, capsys) -> None:
    ours = logging.getLogger("thinwire")
    level = ours.level
    ours.setLevel(logging.NOTSET)
    try:
        with socket.socket() as closed, monkeypatch.context() as patch:
            closed.bind(("127.0.0.1", 0))
            # As in a program that has set up no logging.
            for logger in (logging.getLogger(), ours):
                patch.setattr(logger, "handlers", [])
            with pytest.raises(TransportError, match="cannot be reached"):
                join(f"127.0.0.1:{closed.getsockname()[1]}", worker="a", patience=0.5)
    finally:
        ours.setLevel(level)
    assert capsys.readouterr().err.startswith("thinwire: worker 'a': the hub at 127.0.0.1:")


def test_no_wait_for_a_word_is_without_a_bound() -> None:
    # As it is when gRPC's threads are stuck: nothing comes, and cancelling changes nothing.
    over = threading.Event()

    class Mute:
        def __iter__(self) -> Iterator[None]:
            over.wait(60)
            yield from ()

        def cancel(self) -> None:
            pass

    channel = SimpleNamespace(
        stream_stream=lambda *_, **more: lambda words, metadata: Mute(),
        unary_unary=lambda *_, **more: None,
    )
    call = Call(channel, ())
    call.silence = 0.05
    with pytest.raises(grpc.RpcError) as caught:
        call.recv()
    assert caught.value.details() == "the hub has sent nothing for 0.05 s"
    call.finish(0.05)
    call.cancel()
    over.set()


@pytest.mark.exhaustive
@pytest.mark.network
def test_a_nan_is_said_to_its_user_though_the_hub_is_gone(tmp_path: Path) -> None:
    with live(tmp_path) as hub:
        optimizer, model = join(hub, worker="a", patience=0.2)
        train(optimizer, model, 1)
    with pytest.raises(TransportError, match="cannot be reached"):
        train(optimizer, model, 1)
    with torch.no_grad():
        model[0].weight[0, 0] = float("nan")
    with pytest.raises(NonFiniteError, match=r"tensor '0\.weight'"):
        train(optimizer, model, 1)
    optimizer.worker.members.transport.close()


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.parametrize(("host", "warns"), [("0.0.0.0", True), ("127.0.0.1", False)])
def test_a_token_that_travels_in_clear_is_warned_of(caplog, host: str, warns: bool) -> None:
    with caplog.at_level(logging.WARNING, "thinwire"), pytest.raises(TransportError):
        join(f"{host}:1", token="a long secret", patience=0.1)
    assert (f"are sent unencrypted to {host}:1; if that hub has TLS" in caplog.text) == warns


def test_a_token_read_from_its_file_may_end_in_a_line_break() -> None:
    assert HubEndpoint("hub:1", "a long secret\r\n").token == "a long secret"


def test_a_token_that_no_call_can_carry_is_refused() -> None:
    for token in ("two\nlines", "schlüssel"):
        with pytest.raises(ConfigError, match="one line of printable ASCII"):
            HubEndpoint("hub:1", token)
