"""A quadratic, in whichever way the workers train together."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

import thinwire as tw
from tests.algorithm.default_method.quadratics import OPTIMIZERS, Quadratic
from tests.helpers.optimizers import KINDS, classifier, noise
from tests.integration.groups.card_jobs import placed
from tests.integration.groups.loop_jobs import values
from tests.integration.groups.ways import Me


def descends(me: Me, inner: str, rounds: int, **settings: Any) -> dict[str, Any]:
    model = Quadratic()
    optimizer = tw.LocalSGD(model, OPTIMIZERS[inner](model.parameters()), **me.placed(**settings))
    me.meet("joined")
    while optimizer.round < rounds:
        model.set_gradients(me.rank, optimizer.position)
        optimizer.step()
    return {
        "saved": values(model.state_dict().values()),
        "loss": model.loss(),
        "diverged": optimizer.worker.monitor.diverged,
        "factors": optimizer.worker.monitor.factors.tolist(),
    }


def own_classes(me: Me, late: int) -> dict[str, Any]:
    """Each worker has five classes, and Adam. Returns the agreed model, and its loss on all."""

    def loss_on(seed, labels):
        x = noise(seed, len(labels), 32) + 0.6 * noise(3, 10, 32)[labels]
        return nn.functional.cross_entropy(model(x), labels)

    model = classifier()
    inner = KINDS["AdamW"](model.parameters())
    optimizer = tw.LocalSGD(model, inner, **placed(me, **tw.isoloco(8), late=late))
    me.meet("joined")
    for step in range(160):
        model.zero_grad()
        loss_on(100 + 8 * step + me.rank, torch.arange(30) % 5 + 5 * (me.rank % 2)).backward()
        optimizer.step()
    optimizer.finish()
    with torch.no_grad():
        loss = float(loss_on(7, torch.arange(2000) % 10))
    saved = values(model.state_dict().values())
    return {"saved": saved, "loss": loss, "corrects": optimizer.worker.drift.has_begun}
