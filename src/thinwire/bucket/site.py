"""A site as one worker of a bucket: its ranks hold one replica, and the first one speaks for all.

    each rank's update of its part --> the speaker: a worker with the whole model <--> the store
    its part of anchor and residual <--'

So a site makes one decision in each round, and sites of any size train together.

A late round cannot use the site's engine, such as NCCL. So the update is gathered before its thread
begins. Afterwards each rank adds its update to its own residual, and receives only the entries that
the round has changed beyond that.

Cost: the first rank compresses the whole model on the host, where it holds 16 bytes a parameter,
and 8 more to find those entries.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from thinwire.algorithm.in_place import uninterrupted
from thinwire.algorithm.one_round import RoundState
from thinwire.algorithm.stats import RoundReport
from thinwire.base import flat, host
from thinwire.bucket.protocol import ListedRounds
from thinwire.errors import ConfigError
from thinwire.replica.changes import Change
from thinwire.replica.connect import SiteGroup
from thinwire.replica.membership import Membership
from thinwire.replica.parameters import Given, named_parameters
from thinwire.replica.settings import Settings
from thinwire.replica.site import BLOCK, all_in_site
from thinwire.replica.statistics import statistics_in
from thinwire.replica.whole import Parts, whole_model
from thinwire.replica.worker import Worker
from thinwire.runtime.consistency import compare_copies
from thinwire.runtime.group import Group, Options, Share
from thinwire.runtime.handshake import join_site
from thinwire.runtime.round import Round
from thinwire.transport import CommCoroutine


class BucketSite(Group):
    """The ranks of a site: each of their rounds is one round of the worker that they form.

    Args:
        bucket: only the first rank calls its store.
    """

    def __init__(self, bucket: ListedRounds) -> None:
        self._bucket, self.name, self.auto_by_default = bucket, bucket.name, bucket.auto_by_default
        self._speaker: Worker | None = None
        self._parts: Parts
        self._place: dict[str, Any] = {}
        # The whole update of a late round, by its number; None on all ranks but the first.
        self._gathered: dict[int, Tensor | None] = {}
        # False from the start of a round until the ranks hold its result, so also if it has failed.
        self._in_step = False

    def __repr__(self) -> str:
        return repr(self._bucket)

    def settings_for(self, options: Options) -> Settings:
        return self._bucket.settings_for(options)

    def connect(self, given: Given, site: SiteGroup, settings: Settings) -> Membership:
        return self._bucket.connect(given, site, settings)

    def check(self, worker: Worker) -> None:
        self._bucket.check(worker)
        if worker.settings.ledger is not None:
            raise ConfigError("in a bucket only workers of one rank keep a ledger; leave it out")

    def share(self) -> Share | None:
        return self._bucket.share()

    def waited_for(self, worker: Worker) -> str:
        return self._bucket.waited_for(worker)

    def model_changed(self, worker: Worker, change: Change, fresh: bool) -> None:
        self._bucket.model_changed(worker, change, fresh)

    def save(self) -> dict[str, Any]:
        return self._place

    def leave(self, worker: Worker) -> None:
        if self._speaker is not None:
            self._bucket.leave(self._speaker)

    def join(self, worker: Worker) -> None:
        """Adds this site to the run; all its ranks then hold the run's newest model."""
        worker.run_coroutine(join_site(worker))
        self._parts = worker.run_coroutine(Parts.of(worker.named, worker.site, worker.at_site))
        whole, bucket, settings = (
            worker.run_coroutine(whole_model(worker.given, worker.site, worker.at_site)),
            self._bucket,
            worker.settings,
        )

        def enter() -> None:
            # A worker has an optimizer. This one never steps, and stands for the ranks' own.
            idle = torch.optim.SGD([p for _, p in named_parameters(whole)], lr=0.0)
            self._speaker = Worker(whole, idle, settings, bucket.connect(whole, None, settings))
            self._speaker.inner_watch.stand_for(worker.inner_watch.behaviour)
            self._speaker.count_in(worker.stats)
            worker.stats.speaks = True
            bucket.join(self._speaker)

        worker.run_coroutine(worker.on_first(enter))
        own = {"settings": self._speaker.agreed_settings} if self._speaker else {}
        first, *_ = worker.run_coroutine(all_in_site(own, worker.site, worker.at_site))
        worker.resume_as(first["settings"])
        worker.run_coroutine(self._take_result(worker, None))

    def divides_evening(self, worker: Worker) -> bool:
        return True

    def round_begins(self, round: Round) -> None:
        """Gathers a late round's update now, if the site has an engine for it."""
        super().round_begins(round)
        if not (round.is_late and round.has_met):
            return
        worker, params = round.worker, [p for _, p in round.worker.named]
        if worker.run_coroutine(worker.site.all_can_use_engine(params, worker.at_site)):
            with round.took.running(), round.coding.running():
                round.update, whole = worker.run_coroutine(self._gather(round))
            self._gathered = {round.number: whole}

    def _gather(self, round: Round) -> CommCoroutine[tuple[Tensor, Tensor | None]]:
        """Returns this rank's part of the update, and on the first rank the whole one."""
        worker = round.worker
        # The speaker's round has the weight of `Timed` itself.
        own = replace(round.learned(), weight=1.0)
        # Whether there is an evened update may differ after a write on one rank.
        infos = yield from all_in_site({"is": own.evened is None}, worker.site, worker.at_site)
        part = own[:] if own.evened is None or any(i["is"] for i in infos) else own.evened
        return part, (yield from self._parts.gathered(part, worker.at_site))

    def _expected(self, worker: Worker, update: Tensor | None) -> list[Tensor | None]:
        """Returns the vectors that the ranks know without a round's result; whole on the first."""
        # A residual in bfloat16 is rounded anew in each round, so all its entries may change.
        exact = [v for v in _vectors(worker) if v.dtype == torch.float32 and self._in_step]
        if self._speaker is None or update is None:
            return [None] * len(exact)
        known = [vector.clone() for vector in _vectors(self._speaker)[: len(exact)]]
        for residual in known[1:]:
            _add(residual, update)
        return [*known]

    def run(self, round: Round) -> CommCoroutine[None]:
        worker, expected = round.worker, []
        report = RoundReport(round.number, round.local_steps, 0, 0, 0, False)
        with round.coding.running():
            if round.number in self._gathered:
                expected = self._expected(worker, update := self._gathered.pop(round.number))
            else:
                update = (yield from self._gather(round))[1]
            yield from compare_copies(worker, round.copies(), self._bucket.notes is not None)
        self._in_step = False
        yield from worker.on_first(partial(self._speak, round, update))
        del update
        with round.coding.running():
            report = round.report or report
            told = yield from self._take_result(
                worker, round, expected, noted=round.noted, report=asdict(report)
            )
            same = {name: told["report"][name] for name in ("round", "local_steps")}
            round.noted = told["noted"]
            round.report = yield from round.report_of_site(replace(report, **same))

    def _speak(self, round: Round, update: Tensor | None) -> None:
        """Runs the speaker's round with the update of all ranks, and reports it in theirs."""
        assert self._speaker is not None
        whole = Round(self._speaker, round.number, round.local_steps, round.called, lr=round.lr)
        whole.shared, whole.note = round.shared, round.note
        whole.update, whole.has_gradient = update, round.has_gradient
        self._bucket.drive(self._bucket.rounds(whole))
        round.coding.seconds += whole.coding.seconds
        round.disturbed = whole.disturbed
        round.report, round.noted = whole.report, whole.noted

    def keep_written(self, worker: Worker, written: bool) -> bool:
        """Takes the exact mean with the workers that end after the same round in the same way."""
        run, at, speaker = worker.run_coroutine, worker.at_site, self._speaker
        written = any(info["is"] for info in run(all_in_site({"is": written}, worker.site, at)))
        whole = run(self._parts.gathered(flat.read(worker.params), at)) if written else None
        if speaker is not None and whole is not None:
            speaker.write(whole)
            flat.write(worker.shared.read(), speaker.shared.tensors)
        run(worker.on_first(lambda: speaker and self._bucket.keep_written(speaker, written)))
        if written:
            mean = host.empty(worker.spans.d)
            run(self._parts.scatter(speaker.params if speaker else None, mean, at))
            worker.write(mean)
            worker.shared.write(run(self._statistics(worker)))
            run(worker.broadcast_in_site())
        return super().keep_written(worker, written)

    def resume(self, worker: Worker, state: RoundState, saved: dict[str, Any]) -> RoundState:
        """Returns the run's state, with the saved residual if nothing of it was sent since."""
        own = state.exchange_state["residual"]
        whole = worker.run_coroutine(self._parts.gathered(own.float(), worker.at_site))

        def take() -> None:
            assert self._speaker is not None
            assert whole is not None
            then = replace(state, exchange_state={"residual": whole.to(own.dtype)})
            self._speaker.store(self._bucket.resume(self._speaker, then, saved))

        worker.run_coroutine(worker.on_first(take))
        worker.run_coroutine(self._take_result(worker, None))
        return worker.state

    def _take_result(
        self,
        worker: Worker,
        round: Round | None,
        expected: Sequence[Tensor | None] = (),
        **told: Any,
    ) -> CommCoroutine[dict[str, Any]]:
        """Gives each rank its part of the speaker's state; returns what the first has `told`."""
        speaker, notes, at = self._speaker, self._bucket.notes, worker.at_site
        if speaker is not None:
            told |= {"round": speaker.round, "present": speaker.present}
            told |= {"place": self._bucket.save(), "news": notes and notes.news}
            told |= {"brake": [speaker.monitor.factors.tolist(), speaker.monitor.diverged]}
        told, *_ = yield from all_in_site(told, worker.site, at)
        buffers = yield from self._statistics(worker)
        writes: list[Callable[[], object]] = []

        def read() -> RoundState:
            while writes:
                writes.pop(0)()
            return replace(worker.state, round=told["round"])

        with uninterrupted():
            writes += yield from self._hand_out(worker, round, expected)
            with worker.lock:
                worker.restore(read(), buffers) if round is None else round.restore(read, buffers)
        worker.count_workers(told["present"])
        worker.monitor.follow(*told["brake"])
        self._place, self._in_step = told["place"], True
        if notes is not None:
            notes.news = told["news"]
        yield from (round or worker).broadcast_in_site()
        return told

    def _hand_out(
        self, worker: Worker, round: Round | None, expected: Sequence[Tensor | None]
    ) -> CommCoroutine[list[Callable[[], object]]]:
        """Sends each rank its part of anchor and residual; returns the writes that remain.

        While local steps continue, another thread may read the state, and must find a whole one.
        """
        parts, at = self._parts, worker.at_site
        writes: list[Callable[[], object]] = []
        for n, own in enumerate(_vectors(worker)):
            whole = _vectors(self._speaker)[n] if self._speaker else None
            if round is None or not round.is_late:
                yield from parts.scatter(whole, own, at)
            elif n < len(expected):
                assert round.update is not None
                writes += [partial(_add, own, round.update)] if n else []
                both = [vector for vector in (expected[n], whole) if vector is not None]
                writes += yield from parts.scatter_changes(both, own, at)
            else:
                came = torch.empty(len(own), dtype=own.dtype, device=host.CPU)
                yield from parts.scatter(whole, came, at)
                writes.append(partial(own.copy_, came))
        return writes

    def _statistics(self, worker: Worker) -> CommCoroutine[Tensor]:
        """Returns the speaker's running statistics, on all ranks."""
        values = (self._speaker or worker).shared.common
        if (statistics := statistics_in(worker.shared)) is None:
            return values
        return (yield from statistics.in_site(values, worker.at_site))


def _vectors(worker: Worker) -> list[Tensor]:
    return [worker.anchor, worker.state.exchange_state["residual"]]


def _add(residual: Tensor, update: Tensor) -> None:
    # In pieces, since a CPU first copies the update to float32.
    for low in range(0, len(residual), BLOCK):
        residual[low : low + BLOCK].add_(update[low : low + BLOCK])
