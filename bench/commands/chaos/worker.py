"""One worker of a scenario: a small training run with snapshots, a ledger, and its faults."""

from __future__ import annotations

import json
import os
import resource
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from bench.commands.chaos.baseline import H, backward, network, optimizer_of
from bench.commands.chaos.scenario import DEADLINE, LINK, ROUNDS, Event, N, Scenario
from thinwire.algorithm.ledger import Ledger, fold
from thinwire.algorithm.serialization.frame import HEADER, Kind, length
from thinwire.algorithm.stats import KEYS, frame_category
from thinwire.base.host import Bytes
from thinwire.cli.demos.demo.train import Digits
from thinwire.elastic import Quorum
from thinwire.elastic.history import Attempt, TermId
from thinwire.elastic.meet import ElasticOp, ElasticResult, QuorumRequest
from thinwire.errors import PeerLost, SnapshotError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.runtime.catch_up import ReceivedState
from thinwire.local_steps.runtime.round import PendingRound, Round
from thinwire.local_steps.worker.worker import Worker
from thinwire.snapshots import Snapshots
from thinwire.transport.ranks import CommCoroutine, DistributedTransport
from thinwire.transport.ranks.base import CommStep, Transport
from thinwire.transport.ranks.run import Observer

LASTS = 4
"""The number of rounds for which a slow link stays slow."""
FULL = 20_000
"""The file size limit in bytes that simulates a full disk."""


class Faults:
    """One worker's faults; each happens once in a scenario, however often the worker restarts.

    Args:
        events: this worker's events.
        folder: the folder in which a marker file is created for each event that has occurred.
        round_of: returns the worker's round number, which is negative before the first round.
        hosts: whether link faults are injected from outside the worker, when the marker appears.
    """

    def __init__(
        self, events: list[Event], folder: Path, round_of: Callable[[], int], hosts: bool = False
    ) -> None:
        self._events, self._folder, self._round_of = events, folder, round_of
        self._hosts = hosts
        self._seen, self._turns = -1, 0
        self._slow: tuple[int, float] = (-1, 0.0)
        self._lose = False
        self._full = False

    def message(self) -> None:
        """Injects the faults that are due at this message, which may end the process.

        Raises:
            PeerLost: the fault is a cut connection.
        """
        round = self._round_of()
        self._turns = 0 if round != self._seen else self._turns + 1
        self._seen = round
        last, seconds = self._slow
        if round <= last:
            time.sleep(seconds)
        for event in self._events:
            if (event.round, event.turn) <= (round, self._turns) and self._first(event):
                self._inject(event, round)

    def lost(self) -> bool:
        """Returns whether a received message must be dropped; True only once for each fault."""
        lose, self._lose = self._lose, False
        return lose

    @contextmanager
    def disk(self) -> Iterator[None]:
        """Makes the disk full for writes in the `with` block, if that fault is due."""
        _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        if self._full:
            resource.setrlimit(resource.RLIMIT_FSIZE, (FULL, hard))
        yield
        if not self._full:
            resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))

    def mend(self) -> None:
        """Ends the full-disk fault by lifting the file size limit."""
        self._full = False
        _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))

    def _first(self, event: Event) -> bool:
        note = self._folder / f"struck-{event.who}-{event.round}"
        if note.exists():
            return False
        note.touch()
        return True

    def _inject(self, event: Event, round: int) -> None:
        if event.what in LINK and self._hosts:
            return
        if event.what in ("kill", "flip", "short"):
            os.kill(os.getpid(), signal.SIGKILL)
        elif event.what == "exit":
            os._exit(1)
        elif event.what == "stop":
            os.kill(os.getpid(), signal.SIGSTOP)
        elif event.what == "term":
            os.kill(os.getpid(), signal.SIGTERM)
        elif event.what == "slow":
            self._slow = round + LASTS, event.seconds
        elif event.what == "full":
            self._full = True
        elif event.what == "lose":
            self._lose = True
        elif event.what == "cut":
            raise PeerLost(event.who, "its connections are cut")


class FaultyTransport:
    """A transport with faults.

    Args:
        transport: the transport that moves the frames.
        faults: this worker's faults.
    """

    def __init__(self, transport: Transport, faults: Faults) -> None:
        self._transport, self._faults = transport, faults
        self.rank, self.size = transport.rank, transport.size

    def sendrecv(self, step: CommStep) -> list[Bytes]:
        """Injects any fault that is due, and runs the step on the real transport."""
        self._faults.message()
        frames = self._transport.sendrecv(step)
        sources = [take.source for take in step.recvs]
        for at, (source, frame) in enumerate(zip(sources, frames, strict=True)):
            # Gossip tolerates a missing update and asks again; other messages must arrive.
            may_drop = source != self.rank and frame_category(frame) == KEYS[Kind.UPDATE]
            if may_drop and self._faults.lost():
                frames[at] = b""
        return frames

    def reduce(self, vector: Tensor) -> Tensor:
        """Injects any fault that is due, and reduces the vector on the real transport."""
        self._faults.message()
        return self._transport.reduce(vector)

    def flush(self, patience: float | None = None) -> None:
        """Waits until all frames have been sent."""
        self._transport.flush(patience)


EVERY = 5
"""Rounds between two snapshots."""
STOPPED = 9
"""The exit code of a worker that was asked to stop and has written a snapshot."""


@dataclass(frozen=True)
class Job:
    """The arguments for one launch of a worker process.

    Args:
        scenario: the scenario.
        rank: the worker's rank.
        life: the number of times that this worker was started before.
        folder: the scenario's folder.
        data: the file with the digits.
        address: the lighthouse's address, or the process group's rendezvous file.
        host: this worker's own address.
    """

    scenario: Scenario
    rank: int
    life: int
    folder: Path
    data: str
    address: str
    host: str


def run_worker(job: Job) -> int:
    """Trains until the run ends or a fault ends it, and returns the process's exit code."""
    return _run_elastic(job) if job.scenario.kind == "elastic" else _run_group(job)


def _run_group(job: Job) -> int:
    scenario = job.scenario
    dist.init_process_group(
        "gloo", init_method=f"file://{job.address}", rank=job.rank, world_size=N,
        timeout=timedelta(seconds=DEADLINE),
    )  # fmt: skip
    model, round_now = network(scenario.seed), [-1]
    faults = _faults(job, lambda: round_now[0])
    transport = FaultyTransport(DistributedTransport(None, HEADER, length), faults)
    optimizer = optimizer_of(scenario, model, transport)
    digits = Digits(job.data, job.rank, N, scenario.seed)
    books = optimizer.ledger
    assert books is not None
    slowest = 0.0
    with Snapshots(job.folder / "snapshots", every=EVERY) as snapshots:
        resumed = snapshots.resume(model, optimizer, books=books)
        round_now[0] = optimizer.round
        while optimizer.round < ROUNDS:
            began = time.monotonic()
            backward(model, optimizer, digits, snapshots.step)
            optimizer.step()
            round_now[0] = optimizer.round
            try:
                with faults.disk():
                    stop = snapshots.after_step()
            except SnapshotError:
                faults.mend()
                stop = False
            slowest = max(slowest, time.monotonic() - began)
            if stop:
                _leave_group()
                return STOPPED
    _write(job, optimizer, slowest, {"resumed": resumed is not None})
    _leave_group()
    return 0


def _leave_group() -> None:
    dist.barrier()  # no rank closes its connections while another still uses them
    dist.destroy_process_group()


class RecordedQuorum(Quorum):
    """An elastic worker with faults, whose ledger and event notes are saved to survive a crash."""

    faults: Faults
    file: Path
    notes: Path
    tries: tuple[tuple[int, TermId, dict[str, Tensor]], ...] = ()

    def note(self, what: str, *facts: Any) -> None:
        """Appends an event to the notes file, from which `baseline.py` replays worker absences."""
        with self.notes.open("a") as file:
            file.write(json.dumps([what, *facts]) + "\n")

    def adopt(
        self, worker: Worker, record: ReceivedState, round: Round | None
    ) -> CommCoroutine[None]:
        """Adopts the group's state, and records that in the notes file."""
        yield from super().adopt(worker, record, round)
        if round is not None:
            self.note("told", worker.present)

    def answer(self, ask: ElasticOp, worker: Worker, observer: Observer) -> ElasticResult:
        """Injects any fault that is due, and answers the request as `Quorum` does."""
        if not isinstance(ask, QuorumRequest):
            self.faults.message()
        return super().answer(ask, worker, observer)

    def attempt(self, round: Round, tried: PendingRound) -> Attempt:
        """Saves the ledger as it is now, and as it will be if this or an earlier attempt counts.

        The others commit a round only after this worker has confirmed it, so the file covers
        whatever they commit.
        """
        attempt, worker = super().attempt(round, tried), round.worker
        assert worker.settings.ledger is not None
        assert attempt.entry is not None
        assert attempt.sent is not None
        exchange, books = worker.settings.exchange, Ledger()
        books.load_state_dict(worker.settings.ledger.state_dict())
        books.book(attempt.entry)
        exchange_state, _ = fold(exchange, round.learned()[:], worker.state.exchange_state)
        left = {"residual": exchange_state["residual"].clone()}
        attempt.sent.subtract_from(left["residual"])
        earlier = (each for each in self.tries if each[0] == attempt.round)
        closed = books.closed(exchange, left, 1)
        self.tries = (*earlier, (attempt.round, attempt.generation, closed))
        _save({"books": worker.books(), "tries": self.tries}, self.file)
        self.note("said", *attempt.generation)
        return attempt


def _run_elastic(job: Job) -> int:
    scenario, name = job.scenario, f"w{job.rank}"
    model, round_now = network(scenario.seed), [-1]
    group = RecordedQuorum(job.address, N, name, deadline=DEADLINE, host=job.host)
    group.faults = _faults(job, lambda: round_now[0])
    group.file = job.folder / f"books-{job.rank}-{job.life}.pt"
    group.notes = job.folder / f"notes-{job.rank}-{job.life}.jsonl"
    optimizer = optimizer_of(scenario, model, group)
    digits = Digits(job.data, job.rank, N, scenario.seed)
    slowest = 0.0
    with Snapshots(job.folder / name, every=EVERY) as snapshots:
        resumed = snapshots.resume(model, optimizer)
        round_now[0] = optimizer.round
        _save({"residual": optimizer.residual}, job.folder / f"kept-{job.rank}-{job.life}.pt")
        steps = 0
        while optimizer.round < ROUNDS:
            began = time.monotonic()
            if steps % H == 0:
                gains = optimizer.worker.present, optimizer.worker.monitor.to_json()
                group.note("began", optimizer.round, snapshots.step, *gains)
            steps += 1
            backward(model, optimizer, digits, snapshots.step)
            optimizer.step()
            round_now[0] = optimizer.round
            slowest = max(slowest, time.monotonic() - began)
            snapshots.after_step()
    group.faults = Faults([], job.folder, lambda: -1)
    optimizer.leave()
    history = group.standing.history.to_json()
    _write(job, optimizer, slowest, {"resumed": resumed is not None, "history": history})
    return 0


def _faults(job: Job, round_of: Any) -> Faults:
    mine = [event for event in job.scenario.events if event.who == job.rank]
    return Faults(mine, job.folder, round_of, job.scenario.hosts)


def _write(job: Job, optimizer: LocalSGD, slowest: float, rest: dict[str, Any]) -> None:
    ended = {
        "anchor": optimizer.anchor, "books": optimizer.books(), "round": optimizer.round,
        "slowest": slowest, **rest,
    }  # fmt: skip
    _save(ended, job.folder / f"ended-{job.rank}-{job.life}.pt")


def _save(what: dict[str, Any], file: Path) -> None:
    part = file.with_suffix(".part")
    torch.save(what, part)
    part.replace(file)
