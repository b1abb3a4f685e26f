"""A quadratic, in whichever way the workers train together."""

from __future__ import annotations

from typing import Any

import thinwire as tw
from tests.algorithm.quadratics import OPTIMIZERS, Quadratic
from tests.groups.loop_jobs import values
from tests.groups.ways import Me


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
