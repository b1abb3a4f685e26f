"""Hubs at a distance: what joining costs is round trips, and a slow greeting is no absence."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.hub.far_hub import Relay
from tests.hub.live_hub import AccessControl, certificates, join, live, train
from tests.hub.test_service_streams import wide


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.parametrize(("rtt", "loss"), [(0.06, 0.0), (0.3, 0.01)])
def test_a_worker_joins_a_far_hub_with_tls_on_its_first_connection(
    tmp_path: Path, rtt: float, loss: float
) -> None:
    pem = certificates(tmp_path)
    with (
        live(tmp_path / "state", entry=AccessControl(pem["hub"], pem["hub.key"])) as hub,
        Relay(hub.port, rtt, loss) as relay,
    ):
        optimizer, model = join(relay.address, authority=pem["authority"])
        train(optimizer, model, 1)
        assert hub.state.applied == 1
        assert relay.connections == 1
        optimizer.leave()


@pytest.mark.network
@pytest.mark.exhaustive
def test_a_worker_joins_through_a_relay_that_buffers_on_its_first_connection(
    tmp_path: Path,
) -> None:
    # 7 MB at 500 kbit/s. Each answer to one of gRPC's own questions waits behind 4 MB: a minute.
    with live(tmp_path, model=wide()) as hub, Relay(hub.port, 0.02, rate=62_500.0) as relay:
        optimizer, model = join(relay.address, model=wide(), patience=300.0)
        train(optimizer, model, 1)
        assert relay.connections == 1
        assert hub.state.applied == 1
        optimizer.leave()
