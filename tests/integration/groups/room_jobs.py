"""Scripts on a simulated card whose memory has a limit. All sizes are bytes for a parameter."""

from __future__ import annotations

import gc
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import nn
from torch.utils._pytree import tree_map_only

import thinwire as tw
from tests.integration.groups.ways import Me
from tests.script import join_jobs
from thinwire.base import host, piecewise
from thinwire.local_steps.runtime import placement
from thinwire.local_steps.worker import devices
from thinwire.local_steps.worker.worker import Worker
from thinwire.script.libraries.torch import follower

SHAPES = [(96 + n, 128) for n in range(8)]
D = sum(rows * columns for rows, columns in SHAPES)
ACTIVATIONS = 8


def net(put: Any = lambda tensor: tensor, shapes: Any = SHAPES) -> nn.Module:
    torch.manual_seed(0)
    return nn.ParameterList(nn.Parameter(put(torch.randn(shape))) for shape in shapes)


class Script:
    """Has a model, its gradients and an optimizer, and in each step its activations."""

    def __init__(
        self, fake: Any, seed: int, activations: int = ACTIVATIONS, shapes: Any = SHAPES
    ) -> None:
        self.activations = activations
        self.fake, self.seed, self.model = fake, seed, net(fake.Far, shapes)
        self.inner = torch.optim.SGD(self.model.parameters(), lr=0.125)
        for p in self.model:
            p.grad = torch.zeros_like(p)

    def train(self, optimizer: Any, steps: range) -> None:
        for step in steps:
            self.forward()
            draws = torch.Generator().manual_seed(2 * step + self.seed)
            for p in self.model:
                p.grad.near.copy_(torch.randn(p.shape, generator=draws))
            optimizer.step()
            if isinstance(optimizer, tw.LocalSGD):
                optimizer.runner.finish_begun()  # So that no count depends on the threads' order.

    def forward(self) -> None:
        self.fake.Far(torch.empty(self.activations * D, dtype=torch.uint8))

    def stored(self, state: Any) -> Any:
        return tree_map_only(torch.Tensor, lambda t: self.fake.near(t).clone(), state)

    def end(self) -> list[int]:
        return [piecewise.checksum(p.near) for p in self.model]

    def found(self, worker: Worker) -> dict[str, Any]:
        dtype = str(worker.state.exchange_state["residual"].dtype).removeprefix("torch.")
        return {
            "end": self.end(),
            "chosen": f"{worker.anchor.device.type} {dtype}"
            + " waits" * (not worker.placement.budget.overlaps),
            "races": self.fake.Far.card.races,
        }


@contextmanager
def card_with(free: float) -> Iterator[Any]:
    """A card that has so much left at the peak of a `Script`'s step."""
    from tests.local_steps.runtime import impostor as fake

    gc.collect()
    # What other tests have left on the card must not count.
    others, broadcast, fake.Far.held, fake.Far.peak = fake.Far.held, dist.broadcast, 0, 0
    with (
        patch.object(dist, "broadcast", lambda t, *a, **k: broadcast(fake.near(t), *a, **k)),
        patch.object(dist, "get_backend_config", lambda group: "cuda:nccl"),
        patch.object(devices, "_OF_PROCESS", WeakSet()),
        patch.object(host, "streams", lambda: fake.Impostor),  # For the thread of late rounds.
        fake.as_large_models(),
        fake.impostor(interpreted=False),
        fake.with_streams() as card,
    ):
        card.limit = int((8 + ACTIVATIONS + free) * D)
        try:
            yield fake
        finally:
            fake.Far.held += others


def trains(
    me: Me, free: Sequence[float], resumes: bool = False, drifts: bool = False, **settings: Any
) -> dict[str, Any]:
    """Trains, and in the middle scores and saves; or resumes from there."""
    file = me.folder / f"saved-{me.process}"
    with card_with(free[me.process]) as fake:
        own = Script(fake, me.rank)
        optimizer = tw.LocalSGD(own.model, own.inner, **me.placed(**me.method() | settings))
        if drifts:
            Worker.sends_gradients = True
        if resumes:
            for each, state in zip((own.model, optimizer), torch.load(file), strict=True):
                each.load_state_dict(state)
        else:
            me.meet("start")
            own.train(optimizer, range(5))
            with optimizer.agreed_model():
                own.forward()
            torch.save(own.stored([own.model.state_dict(), optimizer.state_dict()]), file)
        own.train(optimizer, range(5, 9))
        optimizer.finish()
        shifts = {shift.device.type for shift in optimizer.worker.drift._known.shifts}
        return own.found(optimizer.worker) | {"shifts": shifts}


def overflows(me: Me) -> list[str]:
    """Returns where the state is after a round of skipped steps, and after one of real steps."""
    with card_with(99) as fake:
        own, places = Script(fake, me.rank), []
        optimizer = tw.LocalSGD(own.model, own.inner, **me.placed(**tw.isoloco(H=2)))
        for found in (1.0, 0.0):
            optimizer.found_inf = torch.tensor(found)
            own.train(optimizer, range(2))
            places.append(optimizer.worker.anchor.device.type)
        return places


def by_method(me: Me, methods: dict[str, Any], **settings: Any) -> dict[str, Any]:
    """Returns each method's end on an empty card, and by how much it stays below its plan."""
    found = {}
    for name, method in methods.items():
        with card_with(999) as fake:
            own = Script(fake, me.rank, activations=0)
            own.model.register_buffer("scale", fake.Far(torch.ones(3)))
            optimizer = tw.LocalSGD(own.model, own.inner, **me.placed(**method | settings))
            planned = fake.Far.held + max(placement.needs(optimizer.worker, placement.PLANS[0]))
            own.train(optimizer, range(6))
            optimizer.finish()
            # The plan includes a copy of the model for the script.
            found[name] = own.end(), (planned - fake.Far.peak) / D - 4
            del own, optimizer
    return found


def counts(me: Me, shapes: Any, free: float, **settings: Any) -> dict[str, Any]:
    """Counts two rounds of a script without activations, whose memory no round can reuse."""
    with card_with(0) as fake:
        d = sum(map(math.prod, shapes))
        fake.Far.card.limit = int((8 + free) * d)
        own = Script(fake, me.rank, 0, shapes)
        optimizer = tw.LocalSGD(own.model, own.inner, **me.placed(**settings))
        own.train(optimizer, range(5))
        gc.collect()
        held = {"between": fake.Far.held / d - 8, "peak": fake.Far.peak / d - 8}
        return own.found(optimizer.worker) | held


def wraps(me: Me, free: Sequence[float]) -> dict[str, Any]:
    me.group()
    with card_with(free[me.rank]) as fake:
        own = Script(fake, me.rank)
        model = tw.DistributedDataParallel(own.model, H=2)
        own.train(own.inner, range(5))
        own.stored([model.state_dict(), own.inner.state_dict()])
        model.finish()
        return own.found(model.rounds[0].worker)


def joins(me: Me, sizes: Sequence[int], free: Sequence[float]) -> dict[str, Any]:
    machine, _ = join_jobs.enter(me, sizes, H=2, own_data=True)
    with card_with(free[me.rank]) as fake:
        own = Script(fake, machine)
        own.train(own.inner, range(1))
        me.meet("start")
        own.train(own.inner, range(1, 6))
        (rounds,) = follower().rounds
        return own.found(rounds.worker)
