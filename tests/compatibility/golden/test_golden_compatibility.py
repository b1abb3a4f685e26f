"""Commits with the same COMPATIBILITY write the same frames and compute the same bits.

compatibility-N.json holds a digest of each golden frame and of each short run below. Add a line for
a new one. Never change a line: raise COMPATIBILITY, and write the file of the new number.
"""

from __future__ import annotations

import json
import sys
from hashlib import sha256
from pathlib import Path

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.version import COMPATIBILITY

FOLDER = Path(__file__).parent
# Written out, since a preset's defaults may improve: ranks compare those as settings.
SPARSE = tw.TopK(density=0.05, thinning=0.75) >> tw.TwoLevel()
CODED = tw.QSGD(bits=8, norm="max", scale="none", bucket=64, coding="fixed")
RUNS = {
    "gather": (4, SPARSE, tw.Auto(), tw.Average()),
    "sharded": (5, SPARSE, tw.Auto(), tw.Average()),
    "momentum": (2, SPARSE, tw.Auto(), tw.Nesterov(0.7, 0.9)),
    "isotropic": (2, SPARSE, tw.Auto(), tw.Isotropic(2.5)),
    "bound": (3, SPARSE, tw.Gather(bound=1.0), tw.Average()),
    "uncompressed": (3, tw.Identity(), tw.Sharded(tw.NoFeedback()), tw.Average()),
    "server": (3, tw.Sign(), tw.Server(downlink=tw.Sign()), tw.Average()),
    "ring": (3, CODED, tw.Ring("ring"), tw.Average()),
    "gossip": (4, CODED, tw.Gossip(tw.RingGraph()), tw.Average()),
}
ROUNDS = 6


def recorded() -> dict[str, str]:
    return json.loads((FOLDER / f"compatibility-{COMPATIBILITY}.json").read_text())


def digest(*parts: bytes) -> str:
    return sha256(b"".join(parts)).hexdigest()[:16]


def move(model: nn.Module, seed: int) -> nn.Module:
    """Adds values that come from whole numbers, and so are the same with every torch."""
    with torch.no_grad():
        for p in model.parameters():
            n = torch.arange(p.numel()) + 97 * seed + p.dim()
            p.add_(((n * n * 7919 + n * 31) % 2003 - 1001).view(p.shape) / 4096)
    return model


def net() -> nn.Module:
    model = nn.Sequential(nn.Linear(40, 32), nn.Linear(32, 32))
    for p in model.parameters():
        nn.init.zeros_(p)
    return move(model, 0)


def worker_of(model: nn.Module, **settings) -> tw.LocalSGD:
    return tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), **settings)


def result_of(workers: list[tw.LocalSGD]) -> str:
    """Returns a digest of all models and residuals, and of the bytes of the rounds' frames."""
    vectors = [v for w in workers for v in (w.anchor, w.residual) if v is not None]
    sent = [[w.stats.sent.get(kind, 0) for kind in ("UPDATE", "MEAN", "REPLY")] for w in workers]
    return digest(*(v.numpy().tobytes() for v in vectors), json.dumps(sent).encode())


def in_lock_step(name: str, skipped: int | None = None) -> str:
    N, compressor, exchange, outer = RUNS[name]
    method = {"compressor": compressor, "exchange": exchange, "outer": outer}
    models = [net() for _ in range(N)]
    workers = [worker_of(m, group=tw.Seat(r, N), **method) for r, m in enumerate(models)]
    cluster = tw.LockStep(workers)
    for round in range(ROUNDS):
        for rank, model in enumerate(models):
            if rank != skipped:
                move(model, 1 + N * round + rank)
        cluster.sync()
    return result_of(workers)


def alone(group, **method) -> str:
    worker = worker_of(model := net(), group=group, **method)
    for round in range(ROUNDS):
        worker.step()
        move(model, 1 + round)
        worker.sync()
    worker.leave()
    return result_of([worker])


def over_a_bucket(folder: Path) -> str:
    return alone(tw.Bucket(folder, 0, 1), H=8, compressor=SPARSE, exchange=tw.Auto())


def on_a_hub(folder: Path) -> str:
    from tests.hub.live_hub import live
    from thinwire.hub.settings import HubSettings

    C = tw.TopK(density=0.05) >> tw.Sign()
    settings = HubSettings(H=8, compressor=C, exchange=tw.Hub(downlink=tw.Stream(C)))
    with live(folder, settings=settings, model=net()) as hub:
        return alone(tw.HubGroup(hub.address, worker="a"))


def frames() -> dict[str, str]:
    files = [*FOLDER.glob("*.bin"), *FOLDER.glob("private/*.bin")]
    return {file.relative_to(FOLDER).as_posix(): digest(file.read_bytes()) for file in files}


def test_the_golden_frames_are_those_of_this_number() -> None:
    assert frames() == {name: d for name, d in recorded().items() if name.endswith(".bin")}


@pytest.mark.parametrize("name", RUNS)
def test_an_exchange_gives_the_result_of_this_number(name: str) -> None:
    assert in_lock_step(name) == recorded()[name]


def test_a_bucket_gives_the_result_of_this_number(tmp_path: Path) -> None:
    assert over_a_bucket(tmp_path) == recorded()["bucket"]


@pytest.mark.skipif(sys.platform == "win32", reason="a hub needs Linux or macOS")
def test_a_hub_gives_the_result_of_this_number(tmp_path: Path) -> None:
    pytest.importorskip("grpc")
    assert on_a_hub(tmp_path) == recorded()["hub"]


def test_another_result_has_another_digest() -> None:
    assert in_lock_step("gather", skipped=3) != recorded()["gather"]
