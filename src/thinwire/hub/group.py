"""`HubGroup`: workers that each train at their own pace, and talk only to a hub."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from thinwire.algorithm.compress import SPARSE, Compressor, compressor_of
from thinwire.algorithm.exchange import Auto, Gather, Hub
from thinwire.algorithm.exchange.hub import HUB, check_weight
from thinwire.algorithm.one_round import RoundState
from thinwire.algorithm.outer import Adopt, Average, Evened
from thinwire.algorithm.serialization.body import Reader
from thinwire.algorithm.serialization.statistics import seal_layers, unseal_layers
from thinwire.base import host
from thinwire.base.arguments import of_kind
from thinwire.base.command import key_of_run
from thinwire.base.log import show_log
from thinwire.base.schedules import Stages, Timed, check_schedule, schedule_json, staged
from thinwire.base.warning import log_warning, warn
from thinwire.errors import ConfigError
from thinwire.hub import needs_grpc
from thinwire.hub.settings import Description, HubSettings
from thinwire.hub.site import HubConnection, HubSite
from thinwire.local_steps.runtime.catch_up import resumed
from thinwire.local_steps.runtime.group import Group, Options, listed
from thinwire.local_steps.runtime.round import PendingRound, Round
from thinwire.local_steps.worker.connect import SiteGroup, ranks_within
from thinwire.local_steps.worker.membership import Membership
from thinwire.local_steps.worker.model_files import files_beside
from thinwire.local_steps.worker.parameters import (
    Given,
    check_same,
    described,
    named_frozen,
    named_parameters,
    summed,
    unwrapped,
)
from thinwire.local_steps.worker.settings import Settings
from thinwire.local_steps.worker.statistics import (
    Layout,
    Statistics,
    layers_of,
    layout_of,
    statistics_in,
)
from thinwire.local_steps.worker.worker import Worker
from thinwire.local_steps.worker.writes import Change, quantized_sums
from thinwire.transport.ranks import CommCoroutine
from thinwire.transport.ranks.base import CommStep, Recv, Send

if TYPE_CHECKING:
    from thinwire.hub.client import HubTransport


class HubGroup(HubConnection):
    """A group whose workers send to a hub and wait for nobody else: `LocalSGD(group=...)`.

    The hub is stable and frozen: it keeps working, but gets no new features.

    The hub owns the model and the settings. A worker adopts the settings that its program omits or
    leaves at the default preset's values; all others must match the hub's. `H=Timed(...)` is set
    per worker. When the connection breaks, or the hub is restarted, `step` waits and resends the
    same update, which is applied only once. The ranks of a site form one worker, and all need the
    same arguments.

    Args:
        address: "host:port" of the hub.
        worker: this worker's name on the hub, the same when it returns; by default a new one.
        weight: how much this worker counts, if the hub counts by weight.
        token: the hub's secret.
        authority: file (PEM) of the authority that signed the hub's certificate; turns TLS on.
        certificate: file (PEM) of this worker's own certificate, for mutual TLS.
        key: file (PEM) of the key of that certificate.
        patience: seconds to keep trying while the hub cannot be reached.

    Raises:
        ConfigError: gRPC is not installed, or an argument is wrong.

    Example:
        >>> import thinwire as tw
        >>> group = tw.HubGroup("hub.example:7077", worker="berlin-3")  # doctest: +SKIP
        >>> tw.LocalSGD(model, inner, group=group, **tw.qsparse_local_sgd(H=8))  # doctest: +SKIP
    """

    takes_mean = False

    def __init__(
        self,
        address: str,
        *,
        worker: str | None = None,
        weight: float = 1.0,
        token: str | None = None,
        authority: str | Path | None = None,
        certificate: str | Path | None = None,
        key: str | Path | None = None,
        patience: float = 300.0,
    ) -> None:
        if key_of_run() is not None:
            raise ConfigError(
                "`thinwire run --key` cannot encrypt the rounds of a hub, which uses TLS. Start "
                "the hub with a certificate, give HubGroup authority=, and leave out --key"
            )
        with needs_grpc():
            from thinwire.hub.access import host_and_port, is_loopback
            from thinwire.hub.endpoint import Connection, HubEndpoint
        check_weight(self, weight)
        of_kind(self, "worker", worker, str, type(None))
        if worker is not None and not worker.isprintable():
            raise ConfigError(
                f"a worker's name must consist of printable characters; this one is {worker!r}"
            )
        endpoint = HubEndpoint.with_files(address, token, authority, certificate, key, patience)
        if token is not None and authority is None and not is_loopback(host_and_port(address)[0]):
            log_warning(
                "security",
                "the token and the model are sent unencrypted to %s; if that hub has TLS, give "
                "authority=", address,
            )  # fmt: skip
        self.name = f"worker-{os.urandom(6).hex()}" if worker is None else worker
        self._weight, self._line = weight, Connection(endpoint, self.name)
        self._claimed: Description = {}
        self._transport: HubTransport | None = None
        self._warned_of_change = False
        self._hub_takes_statistics = self._has_statistics = False
        # A site sets these for its model, since the rank that joins has only the parameters.
        self.files: dict[str, str] = {}
        self.layout: Layout = []

    def __repr__(self) -> str:
        return f"HubGroup({self._line.endpoint.address!r}, worker={self.name!r})"

    @property
    def transport(self) -> HubTransport:
        """The connection of the worker that has joined."""
        assert self._transport is not None
        return self._transport

    def enter(
        self, given: Given, inner: torch.optim.Optimizer, options: Options, site: SiteGroup
    ) -> tuple[Group, Worker]:
        """Creates a worker and joins the hub with it; the hub's parameters replace the model's.

        Raises:
            HubRefused: the hub refuses this worker; the error gives its reason.
            TransportError: the hub cannot be reached.
            ConfigError: one of this worker's settings is invalid.
        """
        given, problem = listed(given)
        if problem is not None:
            raise problem
        if len(ranks_within(given, site)) > 1:
            return HubSite(self).enter(given, inner, options, site)
        # The hub counts a worker as live from its hello on, so check for these errors first.
        self._check_free(given)
        of_kind("LocalSGD", "optimizer", inner, torch.optim.Optimizer)
        check_same(named_parameters(given), inner)
        self._transport = None
        try:
            return super().enter(given, inner, options, site)
        except BaseException as error:
            self._abandon(error)
            raise

    def _abandon(self, error: BaseException) -> None:
        if self._transport is None:
            self._line.hang_up()
        elif isinstance(error, Exception):
            self._transport.leave()  # Otherwise the worker would count as live until its timeout.
        else:
            self._transport.close()

    def settings_for(self, options: Options) -> Settings:
        """Returns the hub's settings, combined with the settings that are set per worker."""
        chosen = _chosen(options)
        show_log()  # The next line may wait for the hub, and the log says why.
        theirs = self._line.settings()
        hub = HubSettings.from_dict(theirs)
        if isinstance(options["outer"], Evened):
            raise ConfigError(
                "isoloco lengthens updates for a mean of all workers, but a hub steps at each "
                "update: leave out the preset"
            )
        sources = options["sources"]
        plain = () if sources["outer"] == "command line" else (Average(),)
        if (outer := options["outer"]) not in (None, Adopt(), *plain, hub.exchange.outer):
            raise ConfigError(
                f"outer is {outer!r} here and {hub.exchange.outer!r} on the hub, which takes the "
                "outer steps for all: leave it out, or start the hub with --outer"
            )
        # The hub compares these settings with its own, and reports both values if they differ.
        self._claimed = {**theirs, **chosen}
        H = options["H"] if isinstance(options["H"], Timed) else hub.H
        adopted = {"H": H, "compressor": hub.compressor, "exchange": hub.exchange, "seed": hub.seed}
        own = {*chosen, "H"} if isinstance(H, Timed) else {*chosen}
        sources = sources | dict.fromkeys({*adopted, "outer"} - own, "stored run")
        rest = {"outer": None, "seconds": hub.seconds, "sources": sources, "preset": ""}
        settings = Settings.of({**options, **adopted, **rest})
        settings.check()
        return settings

    def connect(self, given: Given, site: SiteGroup, settings: Settings) -> Membership:
        from thinwire.hub.client import HubTransport

        tensors = described(named_parameters(given), "parameter")
        about: dict[str, Any] = {"settings": self._claimed, "tensors": tensors}
        about["frozen"] = _frozen(given)
        about["files"] = files_beside(given) if isinstance(given, nn.Module) else self.files
        if settings.buffers == "auto" and (layout := layout_of(layers_of(given)) or self.layout):
            about["statistics"] = layout
        self._transport = hub = HubTransport(self._line, self.name, self._weight, about)
        return Membership(hub, hub.rank, N=0, size=0, fixed=False, run=hub.run)

    def join(self, worker: Worker) -> None:
        hub = self.transport
        reader = Reader(hub.take_model(), "frame from the hub")
        worker.restart(reader.many_floats(worker.spans.d, "model").copy_to(worker.anchor))
        reader.end()
        worker.stats.received["VECTOR"] += hub.model_bytes
        worker.fast_forward(hub.sequence, {"version": host.ints([hub.version])})
        if (statistics := statistics_in(worker.shared)) is not None:
            statistics.write(self.first_statistics(worker, statistics))

    def first_statistics(self, worker: Worker, statistics: Statistics) -> Tensor:
        """Returns the running statistics that came with the hub's model; else the model's own."""
        self._hub_takes_statistics = bool(self.transport.statistics_down)
        self._has_statistics = False
        if self._hub_takes_statistics:
            return self._received(worker, statistics, 0)
        warn(
            "own-buffers",
            f"worker {self.name!r} keeps its own BatchNorm statistics: the hub holds those of a "
            "model with other normalization layers, or is of an older version. Build the same "
            "model on all workers, or give buffers='local'",
        )
        return statistics.agreed

    def _received(self, worker: Worker, statistics: Statistics, sequence: int) -> Tensor:
        """Records the hub's last statistics frame, and returns the global statistics it yields."""
        frame, hub = self.transport.statistics_down, self.transport
        worker.stats.answered(CommStep(recvs=(Recv(HUB, len(frame)),)), [frame], hub.rank)
        layers = unseal_layers(frame, statistics.sizes, hub.run, sequence, HUB)
        self._has_statistics |= bool(layers)
        return statistics.with_layers(layers)

    def run(self, round: Round) -> CommCoroutine[None]:
        yield from self.attempt(round, statistics_in(round.worker.shared), round.shared)

    def attempt(
        self, round: Round, statistics: Statistics | None, values: Tensor | None
    ) -> CommCoroutine[None]:
        """Runs a round, and stores the hub's running statistics as the global statistics.

        Args:
            round: a round of the worker that has joined.
            statistics: the model's running statistics, if it has any.
            values: the values of those statistics when the round began.
        """
        worker, hub, sequence = round.worker, self.transport, round.worker.round
        layers = {} if statistics is None else statistics.changed(values)
        # As long as no worker's statistics change, as in eval mode, none are sent or asked for.
        wanted = layers or self._has_statistics or (statistics and statistics.in_training)
        if statistics is None or not (wanted and self._hub_takes_statistics):
            hub.statistics_up = b""
            yield from round.attempt()
            if statistics is not None:
                statistics.keep(statistics.with_layers(layers))
            return
        frame = seal_layers(layers, statistics.sizes, hub.run, sequence, hub.rank)
        hub.statistics_up = frame

        def confirm(tried: PendingRound) -> CommCoroutine[PendingRound]:
            yield from ()
            worker.stats.asked(CommStep((Send(HUB, frame, len(frame)),)), hub.rank)
            statistics.keep(self._received(worker, statistics, sequence))
            return replace(tried, shared=statistics.agreed) if round.statistics else tried

        yield from round.attempt(confirm=confirm)

    def waited_for(self, worker: Worker) -> str:
        return "the hub"

    def rounds_ahead(self, worker: Worker) -> int:
        """Returns the number of rounds by which faster or earlier workers are ahead of this one."""
        return max(0, self.transport.rounds - worker.round)

    def model_changed(self, worker: Worker, change: Change, fresh: bool) -> None:
        """Rejects a changed tensor set or a load before the first step; warns of later loads."""
        what = change.described(worker.spans.names)
        if fresh or change.names != worker.spans.names:
            raise ConfigError(
                f"{what} since this worker joined the hub, but all workers train the hub's model: "
                "load or freeze weights before joining, and start the hub from them"
            )
        if not self._warned_of_change:
            self._warned_of_change = True
            log_warning(
                "weights-written",
                "worker %r, round %d: %s. That counts as learned: it is compressed, and averaged "
                "with the others' updates. To train from other weights, start a new hub from them",
                self.name, worker.round, what,
            )  # fmt: skip

    def leave(self, worker: Worker) -> None:
        """Tells the hub that this worker leaves, and closes the connection."""
        self.transport.leave()

    def resume(self, worker: Worker, state: RoundState, saved: dict[str, Any]) -> RoundState:
        own = saved["rank"] == worker.members.rank
        return resumed(worker, state, not own or state.round != worker.round, repr(self))

    def check_saved_by(self, saved: Any) -> None:
        """Raises a ConfigError if a different worker of the hub saved the given `state_dict`."""
        hub, rank = self.transport, saved.get("rank") if isinstance(saved, dict) else None
        if rank in (None, hub.rank):
            return
        new = (
            f". Worker {self.name!r} is new to this hub, but the state that resume= gives belongs "
            "to a worker that joined before: join under that worker's name. If the hub has "
            "forgotten it (the hub remembers the last 65,535), leave out resume="
        )
        raise ConfigError(
            f"this state was saved with rank {rank!r}; here it is {hub.rank!r}"
            + ("" if hub.sequence else new)
        )


def _chosen(options: Options) -> Description:
    """Returns the hub settings that the program has set explicitly, as plain data.

    Raises:
        ConfigError: a setting is invalid, or the chosen exchange cannot run on a hub.
    """
    H, compressor, exchange, seed = (options[n] for n in ("H", "compressor", "exchange", "seed"))
    chosen: Description = {}
    sources = options["sources"]
    if isinstance(staged(H), Stages):
        raise ConfigError(
            f"H={H!r} needs a process group. A hub has its own H, so leave it out; for rounds by "
            "the clock give H=tw.Timed(seconds=...)"
        )
    if sources["H"] != "default" and not isinstance(H, Timed):
        check_schedule(H)
        chosen["H"] = schedule_json(H)
    if compressor is not None:
        of_kind("LocalSGD", "compressor", compressor := compressor_of(compressor), Compressor)
    if compressor not in (None, SPARSE) or sources["compressor"] == "command line":
        chosen["compressor"] = compressor.to_json()
    if isinstance(exchange, Hub):
        chosen["exchange"] = exchange.to_json()
    elif exchange not in (None, Auto(), Gather()):
        raise ConfigError(
            f"exchange is {exchange!r}, but a hub has an exchange of its own: leave it out, or the "
            "preset that sets it, and choose the rules when you start the hub, such as `thinwire "
            "hub --bound 1`"
        )
    if sources["seed"] != "default":
        chosen["seed"] = seed
    return chosen


def _frozen(given: Given) -> list[str] | None:
    """Returns hashes of the layout and the values of a model's frozen weights, if it has any."""
    sums = unwrapped(summed(named_frozen(given, buffers=False)))
    sums += [list(named) for named in quantized_sums(given).items()]
    both = [tensor[:-1] for tensor in sums], sums
    return [sha256(json.dumps(part).encode()).hexdigest()[:16] for part in both] if sums else None
