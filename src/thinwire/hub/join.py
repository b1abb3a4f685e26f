"""`thinwire.join`: the same `LocalSGD`, whose rounds go to a hub."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor, nn

from thinwire import flat, host, model
from thinwire.checkpoint import load_inner, residual_of
from thinwire.compress import Compressor
from thinwire.errors import ConfigError
from thinwire.exchange import Exchange, Hub
from thinwire.exchange.chain import broadcast
from thinwire.exchange.hub import check_weight
from thinwire.hub import needs_grpc
from thinwire.joining import join_site
from thinwire.membership import SiteGroup, ranks_within
from thinwire.model import Given, named_parameters
from thinwire.optimizer import LocalSGD
from thinwire.round import RoundState
from thinwire.rounds import Round
from thinwire.site import Named, all_in_site, cells_of, is_sharded, local
from thinwire.stats import RoundReport
from thinwire.transport.base import CommCoroutine, at_site
from thinwire.value import HSchedule, check_schedule, of_kind, schedule_json
from thinwire.wire.frame import BUFFER_PART
from thinwire.worker import Worker

if TYPE_CHECKING:
    from thinwire.hub.client import HubTransport

LOG = logging.getLogger("thinwire")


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
    exchange: Hub | None = None,
    seed: int | None = None,
    on_round: Callable[[RoundReport], None] | None = None,
    site: SiteGroup = None,
) -> LocalSGD:
    """Joins a hub and returns the optimizer to train with; the parameters become the hub's.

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
        H: must be the hub's, if given.
        compressor: must be the hub's, if given.
        exchange: must be the hub's, if given.
        seed: must be the hub's, if given.
        on_round: as for `LocalSGD`; if several ranks are one worker, called on the first one.
        site: as for `LocalSGD`: the ranks of a site are one worker, and each of them joins.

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
    with needs_grpc():
        from thinwire.hub.access import host_and_port, is_loopback
        from thinwire.hub.client import HubTransport
        from thinwire.hub.endpoint import Connection, HubEndpoint
        from thinwire.hub.settings import HubSettings, without_memory
    check_weight(join, weight)
    of_kind(join, "worker", worker, str, type(None))
    of_kind(join, "compressor", compressor, Compressor, type(None))
    of_kind(join, "exchange", exchange, Hub, type(None))
    if H is not None:
        check_schedule(H)
    if worker is not None and not worker.isprintable():
        raise ConfigError(
            f"a worker's name must consist of printable characters; this one is {worker!r}"
        )
    is_module = isinstance(model_or_params, torch.nn.Module)
    held: Given = model_or_params if is_module else model.tensors_of(model_or_params)
    if len(ranks_within(held, site)) > 1:
        again = partial(
            join, address, worker=worker, weight=weight, token=token, authority=authority,
            certificate=certificate, key=key, patience=patience, H=H, compressor=compressor,
            exchange=exchange, seed=seed, on_round=on_round,
        )  # fmt: skip
        return joined_as_site(held, optimizer, site, again, resume)
    endpoint = HubEndpoint.with_files(address, token, authority, certificate, key, patience)
    if token is not None and authority is None and not is_loopback(host_and_port(address)[0]):
        LOG.warning(
            "the token and the model are sent unencrypted to %s; if that hub has TLS, give "
            "authority=",
            address,
        )
    named = model.named_parameters(held)
    model.check_same(named, optimizer)
    given = {
        "H": None if H is None else schedule_json(H),
        "compressor": None if compressor is None else compressor.to_json(),
        "exchange": None if exchange is None else exchange.to_json(),
        "seed": seed,
    }
    name = f"worker-{os.urandom(6).hex()}" if worker is None else worker
    line = Connection(endpoint, name)
    theirs = line.settings()
    settings = HubSettings.from_dict(theirs)
    own = {**theirs, **{name: value for name, value in given.items() if value is not None}}
    description = {"settings": own, "tensors": model.described(named, "parameter")}
    transport = HubTransport(line, name, weight, description)
    try:
        joined = LocalSGD(
            list(named),
            optimizer,
            H=settings.H,
            compressor=settings.compressor,
            exchange=settings.exchange,
            group=transport,
            seed=settings.seed,
            due=None if settings.seconds is None else Budget(settings.seconds),
            on_round=on_round,
        )
        exchange_state = {"version": host.ints([transport.version])}
        if resume is not None:
            now = joined.runner.state_dict(copies=False)
            saved = resume.get("settings") if isinstance(resume, dict) else None
            if without_memory(saved) == without_memory(now["settings"]):
                resume = {**resume, "settings": now["settings"]}
            inner, residual = _resumed(resume, now, transport, joined.exchange)
            load_inner(joined.inner, inner)
            exchange_state |= residual
        joined.worker.fast_forward(transport.sequence, exchange_state)
    except Exception:
        transport.leave()  # It would count as live until its timeout.
        raise
    except BaseException:
        transport.close()
        raise
    return joined


def _resumed(
    saved: dict[str, Any], own: dict[str, Any], transport: HubTransport, exchange: Exchange
) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Calls `residual_of`; for a worker new to the hub, the error also says what to do."""
    try:
        return residual_of(saved, own, transport.sequence, exchange)
    except ConfigError as error:
        if transport.sequence or saved.get("rank") in (None, transport.rank):
            raise
        raise ConfigError(
            f"{error}. Worker {transport.worker!r} is new to this hub, but the state that resume= "
            "gives belongs to a worker that joined before: join under that worker's name. If the "
            "hub has forgotten it (the hub remembers the last 65,535), leave out resume="
        ) from error


def transport_of(optimizer: LocalSGD) -> HubTransport:
    """Returns the connection of an optimizer that `join` made; of a site, on its first rank."""
    speaker = getattr(optimizer.worker.members.elastic, "speaker", None) or optimizer
    transport: Any = speaker.worker.members.transport
    return transport  # type: ignore[no-any-return]


@dataclass
class Budget:
    """Ends a round after so many seconds, so that a slow machine takes fewer steps.

    Args:
        seconds: of computing, about; a round has at least two local steps where H allows.
    """

    seconds: float
    _began: float = 0.0

    def __call__(self, local: int) -> bool:
        """Whether the round is due after this local step, its `local`-th."""
        now = time.monotonic()
        if local == 1:
            self._began = now
        # The first step's own time is not known; it took about as long as the others.
        elapsed = now - self._began
        return local > 1 and elapsed * local / (local - 1) >= self.seconds


# A site as one worker of a hub: its ranks hold one replica, and the first one talks to the hub.
#
# For a round the first rank gathers the whole model into host memory, one tensor after another,
# runs the round like any other worker, and sends each rank its part of the new model. So machines
# with one GPU and with eight are equal workers of a hub. Price: the first rank compresses the whole
# model, and holds it with its residual; inside the site each tensor is gathered and broadcast once
# a round.

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor


class SiteWorker:
    """The group of a site's ranks: each of its rounds is one round of the worker that they form.

    Args:
        given: the model, as each rank holds it.
        enter: joins the hub with these whole parameters; called on the first rank alone.
    """

    def __init__(self, given: Given, enter: Callable[[Named], LocalSGD]) -> None:
        self._named, self._enter = named_parameters(given), enter
        self._whole: list[tuple[str, nn.Parameter]] = []
        self.speaker: LocalSGD | None = None

    def join(self, worker: Worker) -> None:
        """Joins the hub; the parameters of all ranks become the hub's."""
        worker.run_coroutine(join_site(worker))
        self._gather(worker)
        worker.run_coroutine(worker.as_one(self._joined()))
        worker.run_coroutine(self._broadcast_model(worker))

    def _joined(self) -> CommCoroutine[None]:
        if self._whole:
            self.speaker = self._enter(self._whole)
        yield from ()

    def is_due(self, worker: Worker) -> bool:
        """Returns whether the worker's round is over after this local step."""
        over = self.speaker is not None and self.speaker.runner.count_local_step()
        flag = torch.tensor([over], dtype=torch.uint8, device=host.CPU)
        at = worker.at_site
        talk = broadcast(flag, at.run, BUFFER_PART, worker.site.rank, worker.site.size)
        return bool(worker.run_coroutine(at_site(talk))[0])

    def sync(self, worker: Worker, round: Round) -> None:
        """Runs a round of the worker, with what all its ranks have learned."""
        self._gather(worker)
        worker.run_coroutine(worker.as_one(self._round_with_hub(round.called)))
        worker.run_coroutine(self._broadcast_model(worker))

    def _round_with_hub(self, called: bool) -> CommCoroutine[None]:
        if self.speaker is not None:
            runner = self.speaker.runner
            runner.run_coroutine(runner.sync_coroutine(called))
        yield from ()

    def leave(self, worker: Worker) -> None:
        """Leaves the hub."""
        if self.speaker is not None:
            self.speaker.leave()

    def save(self) -> dict[str, Any]:
        """Returns what the first rank needs to resume with its residual."""
        return {} if self.speaker is None else {"speaker": self.speaker.state_dict()}

    def resume(self, worker: Worker, state: RoundState, saved: dict[str, Any]) -> RoundState:
        """Returns the present state: a hub's worker has restored what it saved when it joined."""
        return worker.capture()[0]

    def _gather(self, worker: Worker) -> None:
        """Copies the whole parameters, as they are now, to the first rank."""
        first = worker.site.rank == 0
        for number, (name, p) in enumerate(self._named):
            whole = cast("DTensor", p).full_tensor() if is_sharded(p) else p
            if not first:
                continue
            if number == len(self._whole):
                held = whole.detach().to(host.CPU, copy=True)
                self._whole.append((name, nn.Parameter(held)))
            else:
                with torch.no_grad():
                    self._whole[number][1].copy_(whole)

    def _broadcast_model(self, worker: Worker) -> CommCoroutine[None]:
        """Sends each rank its part of the first rank's parameters."""
        site, at = worker.site, worker.at_site
        for number, (_, p) in enumerate(self._named):
            if site.rank == 0:
                vector = flat.read([self._whole[number][1]])
            else:
                vector = host.empty(p.numel())
            received = yield from at_site(
                broadcast(vector, at.run, BUFFER_PART, site.rank, site.size)
            )
            with torch.no_grad():
                local(p).copy_(received.view(p.shape)[cells_of(p)])
        own = {"round": 0 if self.speaker is None else self.speaker.round}
        infos = yield from all_in_site(own, site, at)
        state, buffers = worker.capture()
        anchor: Tensor = flat.read(site.pieces(self._named), device=state.anchor.device)
        worker.restore(replace(state, anchor=anchor, round=infos[0]["round"]), buffers)


NEVER = 1 << 30
"""The site's own H, never reached: the first rank's worker decides when a round ends."""


def joined_as_site(
    given: Given,
    optimizer: torch.optim.Optimizer,
    site: SiteGroup,
    again: Callable[..., LocalSGD],
    resume: dict[str, Any] | None,
) -> LocalSGD:
    """Returns the optimizer of one rank of a site that is one worker of a hub.

    Args:
        given: the model, as this rank holds it.
        optimizer: over that.
        site: as `LocalSGD` takes it.
        again: `join`, with all its arguments but the model, the optimizer and `resume`.
        resume: a `state_dict` that this rank saved: its inner optimizer goes on.
    """
    saved = resume.get("elastic", {}) if isinstance(resume, dict) else {}

    def enter(whole: Named) -> LocalSGD:
        """Joins with the whole model; the ranks' own optimizers take the steps."""
        steps = torch.optim.SGD([p for _, p in whole], lr=1.0)
        return again(whole, steps, resume=saved.get("speaker"))

    group = SiteWorker(given, enter)
    joined = LocalSGD(given, optimizer, H=NEVER, group=group, site=site)
    joined.worker.settings = replace(
        joined.worker.settings, due=lambda local: group.is_due(joined.worker)
    )
    if group.speaker is not None:
        joined.stats = group.speaker.stats
    if resume is not None:
        load_inner(joined.inner, resume["inner"])
    return joined
