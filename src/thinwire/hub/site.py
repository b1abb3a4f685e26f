"""A site as one worker of a hub: its ranks hold one replica, and the first one talks to the hub.

For a round the first rank gathers the whole model into host memory, one block after another, runs
the round like any other worker, and sends each rank its part of the new model. So the hub treats a
machine with one GPU and a machine with eight alike.

Cost: the first rank compresses the whole model, and holds the model and its residual. Within the
site, each rank's part is sent to the first rank and back once per round, in the model's dtype.
"""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import replace
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn

from thinwire.algorithm.exchange import Hub, NoFeedback
from thinwire.algorithm.one_round import RoundState
from thinwire.algorithm.stats import RoundReport
from thinwire.base import flat
from thinwire.errors import ConfigError
from thinwire.hub.settings import HubSettings
from thinwire.local_steps.runtime.group import GROUP, Group, Options
from thinwire.local_steps.runtime.handshake import join_site
from thinwire.local_steps.runtime.round import Round
from thinwire.local_steps.runtime.state_dict import load, save
from thinwire.local_steps.worker.connect import SiteGroup, find_site
from thinwire.local_steps.worker.membership import Membership
from thinwire.local_steps.worker.model_files import files_beside
from thinwire.local_steps.worker.parameters import Given, named_parameters
from thinwire.local_steps.worker.settings import Settings
from thinwire.local_steps.worker.site import all_in_site
from thinwire.local_steps.worker.statistics import (
    Layout,
    Statistics,
    layers_of,
    layout_of,
    statistics_in,
)
from thinwire.local_steps.worker.whole import Parts, whole_parameters
from thinwire.local_steps.worker.worker import Worker
from thinwire.local_steps.worker.writes import Change
from thinwire.transport.ranks.base import Alone, CommCoroutine

SPEAKER = "speaker"
"""The key under which the first rank saves the state of the whole worker."""


class HubConnection(Group):
    """The interface through which a site's first rank joins a hub. `HubGroup` implements it.

    Attributes:
        files: the contents of the files that accompany the site's model, by name.
        layout: the layers of that model that keep running statistics.
    """

    files: dict[str, str]
    layout: Layout

    @abstractmethod
    def first_statistics(self, worker: Worker, statistics: Statistics) -> Tensor:
        """Returns the running statistics with which the worker begins."""

    @abstractmethod
    def attempt(
        self, round: Round, statistics: Statistics | None, values: Tensor | None
    ) -> CommCoroutine[None]:
        """Runs a round with the hub, and sends these running statistics along."""


class HubSite(Group):
    """A group in which the ranks of a site act together as one worker of a hub.

    Args:
        hub: the group through which the first rank joins the hub with the whole model.

    Attributes:
        speaker: on the first rank, the hub's worker, whose parameters are the whole model's.
    """

    def __init__(self, hub: HubConnection) -> None:
        self.hub, self.name = hub, hub.name
        self.speaker: Worker | None = None
        self._options: Options = {}
        self._ahead = 0
        self._parts: Parts

    def __repr__(self) -> str:
        return repr(self.hub)

    def settings_for(self, options: Options) -> Settings:
        """Returns the settings of a rank, which sends nothing and so keeps no residual."""
        self._options = options
        own = {"H": 1, "compressor": None, "outer": None, "seed": 0, "residual": "float32"}
        return Settings.of({**options, **own, "exchange": Hub(NoFeedback(permit="biased"))})

    def connect(self, given: Given, site: SiteGroup, settings: Settings) -> Membership:
        members = Membership(Alone(), N=0, size=0, fixed=False)
        with members.keeping_problem():
            find_site(members, given, site)
        return members

    def _announce(self, worker: Worker) -> None:
        """Logs nothing, since the speaker has already logged the announcement."""

    def join(self, worker: Worker) -> None:
        """Joins the hub; all ranks adopt the hub's parameters and its H."""
        worker.run_coroutine(join_site(worker))
        self._parts = worker.run_coroutine(Parts.of(worker.named, worker.site, worker.at_site))
        whole = worker.run_coroutine(whole_parameters(worker.named, worker.site, worker.at_site))
        if isinstance(worker.given, nn.Module):
            self.hub.files = files_beside(worker.given)
        self.hub.layout = layout_of(layers_of(worker.given))
        worker.run_coroutine(worker.on_first(partial(self._enter, worker, whole)))
        own: dict[str, Any] = {}
        if (speaker := self.speaker) is not None:
            s, exchange = speaker.settings, cast(Hub, speaker.settings.exchange)
            adopted = HubSettings(s.H, s.seconds, s.compressor, exchange, s.seed)
            own = {"settings": adopted.as_dict(), "rank": speaker.members.rank}
            worker.count_in(speaker.stats)
        first, *_ = worker.run_coroutine(all_in_site(own, worker.site, worker.at_site))
        hub = HubSettings.from_dict(first["settings"])
        # Random gaps follow from the seed and the worker's number.
        worker.members.rank = first["rank"]
        taken = {name: getattr(hub, name) for name in ("H", "seconds", "compressor", "seed")}
        worker.configure("stored run", **taken)
        worker.run_coroutine(self._broadcast_model(worker, None))

    def _enter(self, worker: Worker, whole: Given) -> None:
        # A worker needs an optimizer. This one never steps, since the ranks' own optimizers do.
        idle = torch.optim.SGD([p for _, p in named_parameters(whole)], lr=0.0)
        _, self.speaker = self.hub.enter(whole, idle, self._options, None)
        if (statistics := statistics_in(worker.shared)) is not None:
            statistics.keep(self.hub.first_statistics(self.speaker, statistics))

    def run(self, round: Round) -> CommCoroutine[None]:
        worker, reports = round.worker, []

        def exchange() -> None:
            assert self.speaker is not None
            whole = Round(self.speaker, round.number, round.local_steps, round.called, lr=round.lr)
            statistics = statistics_in(worker.shared)
            self.speaker.run_coroutine(self.hub.attempt(whole, statistics, round.shared))
            reports.append(whole.report)

        yield from self._parts.gather(worker.params, self._whole(), worker.at_site)
        yield from worker.on_first(exchange)
        report = yield from self._broadcast_model(worker, next(iter(reports), None))
        round.set_report(replace(report, round=round.number, local_steps=round.local_steps))

    def waited_for(self, worker: Worker) -> str:
        return "the hub"

    def rounds_ahead(self, worker: Worker) -> int:
        return self._ahead

    def model_changed(self, worker: Worker, change: Change, fresh: bool) -> None:
        self.hub.model_changed(worker, change, fresh)

    def leave(self, worker: Worker) -> None:
        if self.speaker is not None:
            self.hub.leave(self.speaker)

    def release(self) -> None:
        super().release()
        self.hub.release()

    def save(self) -> dict[str, Any]:
        """Returns the speaker's state with its residual on the first rank; elsewhere {}."""
        return {} if self.speaker is None else {SPEAKER: save(self.speaker, self.hub, 0)}

    def resume(self, worker: Worker, state: RoundState, saved: dict[str, Any]) -> RoundState:
        """Restores the speaker's residual; the model stays the hub's."""
        if not isinstance(saved, dict) or not {GROUP, "inner"} <= saved.keys():
            raise ConfigError("this state was not saved by a rank of a site that joined a hub")
        if self.speaker is not None and SPEAKER in saved[GROUP]:
            load(self.speaker, self.hub, saved[GROUP][SPEAKER])
        return worker.state

    def _whole(self) -> list[Tensor] | None:
        return None if self.speaker is None else self.speaker.params

    def _broadcast_model(
        self, worker: Worker, report: RoundReport | None
    ) -> CommCoroutine[RoundReport]:
        """Sends each rank its part of the speaker's parameters; returns the speaker's report."""
        site, at = worker.site, worker.at_site
        yield from self._parts.scatter(self._whole(), worker.params, at)
        yield from site.broadcast_in_site([p for _, p in worker.named], at)
        report = report or RoundReport(0, 0, 0, 0, 0, False)
        own = {"round": 0 if self.speaker is None else self.speaker.round, **report.counts()}
        own["ahead"] = 0 if self.speaker is None else self.hub.rounds_ahead(self.speaker)
        infos = yield from all_in_site(own, site, at)
        self._ahead = infos[0]["ahead"]
        state, buffers = worker.state, worker.shared.agreed
        if (statistics := statistics_in(worker.shared)) is not None:
            buffers = yield from statistics.in_site(buffers, at)
        anchor = flat.read(worker.params, out=state.anchor)
        worker.restore(replace(state, anchor=anchor, round=infos[0]["round"]), buffers)
        worker.copies.keep(worker.moved)
        return report.of_all(infos)
