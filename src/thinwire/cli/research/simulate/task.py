"""The training task of `thinwire simulate`: classifying points from ten Gaussian clusters."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import product
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from thinwire.algorithm.presets import Preset
from thinwire.base.link import Link
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.simulate.run import Method, check_frames, run_training
from thinwire.local_steps.simulate.virtual_time import Compute, Outcome, Timeline
from thinwire.local_steps.worker.membership import Seat

INPUTS, CLASSES = 784, 10
TEST = 1000
NEAR = 0.09
"""The scale of the cluster centres, at which softmax regression reaches about 95 % accuracy."""


class Clouds:
    """Ten Gaussian clusters in 784 dimensions, from which every batch samples new points.

    Args:
        seed: the seed for the clusters and for all points.
        batch: the number of points per worker and step.
    """

    def __init__(self, seed: int, batch: int) -> None:
        self.seed, self.batch = seed, batch
        draw = torch.Generator().manual_seed(seed)
        self.middles = torch.randn(CLASSES, INPUTS, generator=draw) * NEAR
        self.test = self._points(TEST, draw)

    def points(self, rank: int, step: int) -> tuple[Tensor, Tensor]:
        """Returns a worker's batch of that step: (batch, 784) float32 and (batch,) int64."""
        mixed = ((self.seed * 10_007 + step) * 1_000_003 + rank) % (1 << 63)
        return self._points(self.batch, torch.Generator().manual_seed(mixed))

    def _points(self, n: int, draw: torch.Generator) -> tuple[Tensor, Tensor]:
        labels = torch.randint(CLASSES, (n,), generator=draw)
        noise = torch.randn(n, INPUTS, generator=draw)
        return self.middles[labels] + noise, labels

    def accuracy(self, params: Tensor) -> float:
        """Returns the test accuracy of the flat parameters `params`, (d,) float32."""
        weight = params[: CLASSES * INPUTS].view(CLASSES, INPUTS)
        x, y = self.test
        return float(((x @ weight.T + params[CLASSES * INPUTS :]).argmax(1) == y).float().mean())


def train(
    method: Preset,
    what: Method,
    clouds: Clouds,
    links: Sequence[Link],
    rounds: int,
    compute: Compute,
    lr: float,
    on_round: Callable[[int, float, float], None],
    timeline: Timeline | None,
) -> tuple[Outcome, dict[str, Any]]:
    """Trains one model per worker, and returns the traffic and the training results.

    Args:
        method: the preset that the workers use.
        what: the simulator's description of the method, which gives the overlap and the number of
            ranks per worker. Each of a worker's ranks has a replica and sees the same points.
        clouds: the data set.
        links: one link per worker.
        rounds: the number of rounds per worker.
        compute: the timing of local steps. Its seed is also the run's seed.
        lr: the learning rate of the local steps.
        on_round: called after each round of the first worker: number, virtual seconds, accuracy.
        timeline: records each worker's activity over time.

    Raises:
        ConfigError: a round would have too many frames to simulate.
    """
    N, shards = len(links), what.shards
    # Check this before building up to ten thousand models.
    check_frames(what, N, compute.seed, each=shards)
    torch.manual_seed(compute.seed)
    start = nn.Linear(INPUTS, CLASSES)
    nn.init.zeros_(start.weight)
    nn.init.zeros_(start.bias)
    models, workers = [], []
    for rank, shard in product(range(N), range(shards)):
        model = nn.Linear(INPUTS, CLASSES)
        model.load_state_dict(start.state_dict())
        inner = torch.optim.SGD(model.parameters(), lr=lr)
        models.append(model)
        seat = Seat(rank, N, shard, shards)
        workers.append(
            LocalSGD(
                model, inner, group=seat, seed=compute.seed, late=what.late,
                fragments=what.fragments, **method,
            )
        )  # fmt: skip
    sites = [workers[n : n + shards] for n in range(0, len(workers), shards)]
    curve: list[dict[str, float]] = []

    def did(rank: int, number: int, t: float) -> None:
        if rank == 0:
            right = clouds.accuracy(whole(sites[0], [w.anchor for w in sites[0]]))
            curve.append({"round": number + 1, "virtual_seconds": t, "accuracy": right})
            on_round(number, t, right)

    def closure(number: int) -> Callable[[int], None]:
        def gradients(step: int) -> None:
            x, y = clouds.points(number // shards, step)
            cross_entropy(models[number](x), y).backward()  # type: ignore[no-untyped-call]

        return gradients

    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # Many small models: more threads only wait for each other.
    try:
        ended = run_training(
            workers, list(map(closure, range(len(workers)))), links, rounds, compute, did, timeline
        )
    finally:
        torch.set_num_threads(threads)
    agreed = [whole(site, [worker.agreed for worker in site]) for site in sites]
    mean = torch.zeros_like(agreed[0])
    for held in agreed:
        mean += held / N
    apart = max(float((held - mean).norm()) for held in agreed)
    learned = {
        "accuracy": clouds.accuracy(mean),
        "apart": apart / max(1e-30, float(mean.norm())),
        "busiest_link": max(sum(w.stats.link for w in site) for site in sites),
        "ddp_link": sum(worker.stats.ddp_link for worker in workers) // N,
        "uplink_framed": sum(worker.stats.uplink for worker in workers),
        "curve": curve,
    }
    return ended, learned


def whole(site: Sequence[LocalSGD], parts: Sequence[Tensor]) -> Tensor:
    """Concatenates the shards of a site's ranks, tensor by tensor, into a (d,) float32 vector.

    Args:
        site: the optimizers of the ranks that hold one replica together.
        parts: each rank's shard of the vector.
    """
    if len(site) == 1:
        return parts[0]
    cut = [
        torch.split(part, list(worker.worker.spans.sizes))
        for worker, part in zip(site, parts, strict=True)
    ]
    return torch.cat([piece for pieces in zip(*cut, strict=True) for piece in pieces])
