"""`thinwire.join`: the same `LocalSGD`, whose rounds go to a hub."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.exchange import Exchange
from thinwire.algorithm.stats import RoundReport
from thinwire.base.schedules import HSchedule
from thinwire.hub.group import HubGroup
from thinwire.hub.site import HubSite
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.runtime.state_dict import load_inner
from thinwire.local_steps.worker.connect import SiteGroup
from thinwire.local_steps.worker.parameters import Given

if TYPE_CHECKING:
    from thinwire.hub.client import HubTransport


def join(
    address: str,
    model_or_params: Given,
    optimizer: torch.optim.Optimizer,
    *,
    worker: str | None = None,
    weight: float = 1.0,
    token: str | None = None,
    authority: str | Path | None = None,
    certificate: str | Path | None = None,
    key: str | Path | None = None,
    patience: float = 300.0,
    resume: dict[str, Any] | None = None,
    H: HSchedule | None = None,
    compressor: Compressor | None = None,
    exchange: Exchange | None = None,
    seed: int | None = None,
    on_round: Callable[[RoundReport], None] | None = None,
    site: SiteGroup = None,
    **settings: Any,
) -> LocalSGD:
    """Joins a hub and returns the optimizer to train with; the parameters become the hub's.

    The hub is stable and frozen: it keeps working, but gets no new features.

    It is `LocalSGD(..., group=HubGroup(address, ...))`, which trainers take, too.

    The hub has the settings: leave them out to adopt them, or give the same ones. At the end,
    `optimizer.leave()` tells the hub that this worker leaves. When the connection breaks, or the
    hub is restarted, `step` waits and sends the same update again; it is applied once.

    Args:
        address: "host:port" of the hub.
        model_or_params: as for `LocalSGD`.
        optimizer: as for `LocalSGD`.
        worker: this worker's name on the hub, the same when it returns; by default a new one.
        weight: how much this worker counts, if the hub counts by weight.
        token: the hub's secret.
        authority: file (PEM) of the authority that signed the hub's certificate; turns TLS on.
        certificate: file (PEM) of this worker's own certificate, for mutual TLS.
        key: file (PEM) of the key of that certificate.
        patience: seconds to keep trying while the hub cannot be reached.
        resume: a `state_dict` that this worker saved, to restore its inner optimizer and its
            residual. The residual is dropped unless it is of the worker's last round on the hub.
        H: must be the hub's, if given; or a `Timed` of this worker's own.
        compressor: must be the hub's, if given.
        exchange: must be the hub's, if given.
        seed: must be the hub's, if given.
        on_round: as for `LocalSGD`; if several ranks are one worker, called on the first one.
        site: as for `LocalSGD`: the ranks of a site are one worker, and each of them joins.
        settings: further ones of `LocalSGD`, such as `outer` of a preset, or `residual`.

    Raises:
        HubRefused: the hub refuses this worker; the error gives its reason.
        TransportError: the hub cannot be reached.
        ConfigError: gRPC is not installed, or a setting is wrong here.

    Example:
        >>> import thinwire as tw
        >>> model = torch.nn.Linear(4, 1)
        >>> inner = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> optimizer = tw.join("hub.example:7077", model, inner)  # doctest: +SKIP
    """
    group = HubGroup(
        address, worker=worker, weight=weight, token=token, authority=authority,
        certificate=certificate, key=key, patience=patience,
    )  # fmt: skip
    given = {"H": H, "compressor": compressor, "exchange": exchange, "seed": seed}
    settings |= {name: value for name, value in given.items() if value is not None}
    joined = LocalSGD(model_or_params, optimizer, group=group, site=site, **settings)
    joined.on_round = on_round if joined.worker.site.rank == 0 else None
    if resume is None:
        return joined
    try:
        if isinstance(of_site := joined.runner.group, HubSite):
            # Releases have saved the ranks of a site with settings of their own, which say nothing.
            of_site.resume(joined.worker, joined.worker.state, resume)
            load_inner(joined.inner, resume["inner"])
        else:
            group.check_saved_by(resume)
            joined.resumer.load_state_dict(resume)
    except Exception:
        joined.leave()  # It would count as live until its timeout.
        raise
    return joined


def transport_of(optimizer: LocalSGD) -> HubTransport:
    """Returns the connection of a hub's worker; of a site, on its first rank."""
    group = optimizer.runner.group
    hub = group.hub if isinstance(group, HubSite) else group
    assert isinstance(hub, HubGroup)
    return hub.transport
