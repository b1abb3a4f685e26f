"""Plays a scenario, and keeps what happened: a timeline, and every manifest that was written."""

from __future__ import annotations

import json
import logging
import math
import random
import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple
from unittest import mock

from tests.integration.simulator.cuts import Cuts
from tests.integration.simulator.data import Samples
from tests.integration.simulator.machine import Machine
from tests.integration.simulator.network import Link, Network
from tests.integration.simulator.scenario import Fault, Scenario
from tests.integration.simulator.scheduler import Scheduler
from tests.integration.simulator.script import PARAMETERS, Script
from tests.integration.simulator.stores import UPDATE, Listener, Objects, Weights
from thinwire.algorithm import waits
from thinwire.algorithm.compress import staged
from thinwire.base.log import LOG
from thinwire.coordination.store.driver import Driver
from thinwire.coordination.store.layout import RoundManifest, frame_checksum
from thinwire.kernels import gradient_tiles
from thinwire.local_steps.join_protocol.model import download, provider
from thinwire.local_steps.runtime import pacer
from thinwire.local_steps.store_rounds import chunks, large, reader
from thinwire.local_steps.store_rounds.cache import DiskCache
from thinwire.local_steps.store_rounds.metadata import metadata_in
from thinwire.local_steps.worker.model_files import Exported
from thinwire.sync.costs import estimates, link
from thinwire.sync.state import writer

_WARNING = re.compile(r"\[([a-z-]+)\]$")


class Line(NamedTuple):
    """One event, at a virtual time."""

    time: float
    who: str
    text: str

    def __str__(self) -> str:
        minutes, seconds = divmod(self.time, 60)
        return f"{minutes:5.0f}:{seconds:04.1f}  {self.who:9}  {self.text}"


class Timeline(logging.Handler):
    """The events of a run, with the log of each machine among them."""

    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__()
        self.lines: list[Line] = []
        self._scheduler = scheduler

    def add(self, who: str, text: str) -> None:
        self.lines.append(Line(self._scheduler.now, who, text))

    def emit(self, record: logging.LogRecord) -> None:
        thread = self._scheduler.current
        # These lines count the bytes of the small model.
        is_small = record.module in ("summary", "unsent", "progress")
        if thread is not None and thread.process.is_alive and not is_small:
            self.add(thread.process.node.name, f"log: {record.getMessage()}")

    def warnings(self, who: str = "") -> set[str]:
        """Returns the names of the warnings that one machine, or any, has logged."""
        lines = (line for line in self.lines if who in ("", line.who))
        return {found[1] for line in lines if (found := _WARNING.search(line.text))}

    def __str__(self) -> str:
        return "\n".join(map(str, self.lines))


class Decided(NamedTuple):
    """A manifest that some store has held, and when it was first written."""

    time: float
    manifest: RoundManifest


class Cluster:
    """The machines of a scenario, and their store.

    Attributes:
        peer_ports: every peer port that has been opened, by its address.
        struck: the faults that have happened.
        healthy_since: the time from which no fault lasts, and no machine is switched off.
        decided: for each round, its manifests; several if a store was lost.
        models: with split steps, the samples in each model, by its run and its manifest's digest.
        exchanges: the steps and the weights' checksums of the members after each synchronous step.
        troubled_steps: those at which scripts were when a fault struck, or a script returned.
    """

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.scheduler = Scheduler()
        self.network = Network(self.scheduler)
        self.cuts = Cuts(self.scheduler)
        self.peer_ports: dict[str, Listener] = {}
        self.timeline = Timeline(self.scheduler)
        self.weights = Weights(scenario.parameters / PARAMETERS)
        self.struck: list[Fault] = []
        self.healthy_since = max(each.starts_at for each in scenario.machines)
        self.decided: defaultdict[int, list[Decided]] = defaultdict(list)
        self.models: dict[object, Samples] = {}
        self.exchanges: defaultdict[tuple, set[tuple[int, int]]] = defaultdict(set)
        self.troubled_steps: set[int] = set()
        self.callers: dict[tuple, object] = {}
        self._updates: dict[tuple[int, int], Samples] = {}
        self.is_closed = False
        self._random = random.Random(scenario.seed)
        self.bucket = self.new_store()
        self.bucket_link = Link(latency=0.01)
        self.machines = [Machine(self, number) for number in range(len(scenario.machines))]

    @property
    def store(self) -> Objects:
        """The run's store as it is now."""
        listener = self.scenario.listener
        return self.bucket if listener is None else self.machines[listener].disk.folder

    @property
    def is_done(self) -> bool:
        return all(machine.is_done for machine in self.machines)

    def new_seed(self) -> int:
        return self._random.getrandbits(64)

    def new_store(self) -> Objects:
        return Objects(self._created)

    def take_disks_of(self, stopped: Cluster) -> None:
        """Begins with the store and the disks of a stopped run; new machines get a checkpoint."""
        for machine, old in zip(self.machines, stopped.machines, strict=False):
            machine.disk = old.disk
        for machine in self.machines[len(stopped.machines) :]:
            machine.disk.checkpoint = stopped.machines[0].disk.checkpoint
        # The stop has ended each script by a signal, and not all at one step.
        self.struck += [Fault("SIGTERM", m.number, m.scripts[-1].step) for m in stopped.machines]
        self.bucket = stopped.bucket
        self.store.on_create = self._created

    def trouble_until(self, seconds: float) -> None:
        self.healthy_since = max(self.healthy_since, self.scheduler.now + seconds)

    def note_trouble(self) -> None:
        self.troubled_steps |= {each.step for m in self.machines for each in m.scripts[-1:]}

    def is_abandoned(self, machine: Machine) -> bool:
        """Returns whether a machine can no longer learn that the run is over."""
        if self.scenario.listener is None or machine.listens:
            return False
        host = self.machines[self.scenario.listener]
        return host.is_done and not host.listener.is_open and bool(machine.errors)

    def _created(self, name: str, data: bytes) -> None:
        if found := UPDATE.fullmatch(name):
            machine = self._writer()
            update = self._whole_update(name)
            machine.has_posted(name, update)
            if self.scenario.window and update:  # A new listener lacks its earlier parts.
                self._count_update(machine.scripts[-1], int(found[1]), update)
        elif name.startswith("lists/"):
            round = int(name.removeprefix("lists/"))
            manifest = RoundManifest(**json.loads(data))
            if all(manifest != known.manifest for known in self.decided[round]):
                self.decided[round].append(Decided(self.scheduler.now, manifest))
                if self.scenario.window:
                    self._count_model(manifest)
                step = manifest.front[1]
                self.timeline.add("store", f"round {round}: machines {manifest.ranks}, step {step}")
        elif name.startswith(("state/", "machines/run")):
            self.timeline.add("store", f"{name} is stored")

    def _writer(self) -> Machine:
        return next(m for m in self.machines if m.node is self.scheduler.current.process.node)

    def _count_update(self, script: Script, round: int, update: bytes) -> None:
        (said,) = metadata_in({script.rank: update}, script.protocol.fingerprint, round).values()
        samples = Counter(() if said.update.is_idle else script.windows.unsent)
        self._updates[round, frame_checksum(update)] = samples

    def _count_model(self, manifest: RoundManifest) -> None:
        run, round = manifest.of
        if manifest.base == round + 1:
            samples = Counter(self._writer().scripts[-1].windows.in_model)
        else:
            updates = (self._updates.get((round, each), Counter()) for each in manifest.sums)
            samples = sum(updates, self.models[run, manifest.after])
            # A machine may get its share a round after the fault, since its update came before.
            plans = [each.manifest.shares for each in self.decided.get(round - 1, ())[-1:]]
            active_machines = {
                m for each in plans if each for m, share in enumerate(each[-1][0]) if share
            }
            struck = {s.rank for f in self.struck for s in self.machines[f.machine].scripts}
            if active_machines & struck - {*manifest.ranks}:
                self.troubled_steps.add(manifest.front[1])
        self.models[run, manifest.digest] = samples

    def _whole_update(self, name: str) -> bytes:
        return Driver(self.store, 0.0).drive(large.get_updates([name]))[0]

    def run(self, until: float = math.inf) -> None:
        """Runs until all machines are done, or until that virtual time."""
        with self._product_set_up():
            self.scheduler.run(until)
            self.network.update()

    def export(self) -> Exported:
        """Returns what `thinwire export` writes on a machine that still has its cache."""

        def caches_of(run: int) -> list[DiskCache]:
            disks = (machine.disk for machine in self.machines)
            return [DiskCache(disk.caches[run], run) for disk in disks if run in disk.caches]

        with self._product_set_up(), mock.patch.object(reader, "caches_of", caches_of):
            return reader.newest_model(self.store)[1]

    def close(self) -> None:
        """Unwinds all threads."""
        self.is_closed = True
        lines = list(self.timeline.lines)
        with self._product_set_up():
            for machine in self.machines:
                machine.power_off()
            self.scheduler.run(self.scheduler.now)
            for script in (script for machine in self.machines for script in machine.scripts):
                script.close()
        self.timeline.lines = lines

    @contextmanager
    def _product_set_up(self) -> Iterator[None]:
        # The small model travels in pieces, too, though in fewer.
        scale = self.weights.scale
        entries = max(PARAMETERS // 16, int(chunks.MIN_ENTRIES / scale))
        small = max(1, int((1 << 20) / scale))
        probe = {name: getattr(waits, name) / scale for name in ("SMALL_UPDATE", "MIN_PROBE")}
        probe["MAX_PROBE"] = max(waits.PROBE_GROWTH, int(waits.MAX_PROBE / scale))
        coding = self.scenario.machines[0].coding_seconds
        with (
            mock.patch.multiple(waits, **probe),
            # Otherwise the small model would have too few tiles for all owners.
            mock.patch.object(gradient_tiles, "TILE_BLOCKS", 1),
            mock.patch.multiple(pacer, CODING_ON_CPU=coding / PARAMETERS, MAX_CODING_THREADS=1),
            mock.patch.object(
                estimates, "HOST_SECONDS_PER_BYTE", estimates.HOST_SECONDS_PER_BYTE * scale
            ),
            mock.patch.object(link, "MIN_TIMED_BYTES", 0),
            mock.patch.multiple(writer, WRITE_RATE=writer.WRITE_RATE / scale, SPARE_BYTES=0),
            mock.patch.object(staged, "MIN_ENTRIES", 1),
            mock.patch.object(large, "UPDATE_PIECE", max(512, int(large.UPDATE_PIECE / scale))),
            mock.patch.multiple(chunks, MIN_ENTRIES=entries, FROZEN_ENTRIES=2 * entries),
            mock.patch.object(download, "MIN_SAVED_BYTES", small),
            mock.patch.object(provider, "MIN_CACHED_BYTES", small),
            mock.patch.multiple(LOG, handlers=[self.timeline], propagate=False),
        ):
            level = LOG.level
            LOG.setLevel(logging.INFO)
            try:
                yield
            finally:
                LOG.setLevel(level)


def play(scenario: Scenario, until: float | None = None) -> Cluster:
    """Runs a scenario to its end, or until a time by which it is long overdue."""
    if until is None:
        steps = scenario.steps * max(each.step_seconds for each in scenario.machines)
        # A machine that has never had the model waits an hour for a listener that has left.
        until = (
            3600 * (2 if scenario.window else 1)
            + 10 * steps
            + 20 * (1 + scenario.frozen) * scenario.crossing_seconds()
        )
    cluster = Cluster(scenario)
    try:
        cluster.run(until)
    finally:
        cluster.close()
    return cluster
