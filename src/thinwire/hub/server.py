"""A hub's process: it restores its state, listens, watches workers and disk, and shuts down."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import shutil
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from pathlib import Path
from typing import Any
from wsgiref.simple_server import WSGIServer

import grpc
from torch import Tensor

from thinwire.algorithm.exchange import ByWeight
from thinwire.algorithm.exchange.base import max_update_bytes
from thinwire.algorithm.exchange.bound import check_bound
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.base import flat
from thinwire.base.arguments import in_range, whole
from thinwire.base.host import keep_freed, set_aside
from thinwire.base.rng import Key
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError, ThinwireError
from thinwire.hub import protocol
from thinwire.hub.access import DAY, AccessControl, ShownCertificate, host_and_port, is_loopback
from thinwire.hub.alike import Alike
from thinwire.hub.core import Core
from thinwire.hub.executor import CoreExecutor, GroupCommit
from thinwire.hub.hub_pb2_grpc import add_HubServicer_to_server
from thinwire.hub.influence import Influence
from thinwire.hub.journal import Journal
from thinwire.hub.metrics import serve_metrics
from thinwire.hub.service import LOG, Service
from thinwire.hub.settings import Description, HubSettings, spans_of
from thinwire.hub.state import about_of, check_same_run, decode, encode, first_state
from thinwire.local_steps.worker.earlier import as_hub_stored
from thinwire.local_steps.worker.parameters import check_model, described
from thinwire.runs.machine import cores

SWITCH = 5e-4
"""Seconds that a thread of a hub's process may hold the interpreter while another waits."""

FEW, LARGE = 2, 1 << 25
"""With at most so many cores, and a model of at most so many entries, short requests to the core
run on the event loop. There each join of a larger model would hold up heartbeats."""


MINUTE = 60.0
"""Seconds from one status line in the log to the next, and between two checks of the disk."""
ENDS_SOON = 14
"""Days before a certificate expires from which on the log warns of it, once a day."""


@dataclass(frozen=True)
class Limits:
    """How much a hub accepts, and when it writes to the disk.

    Args:
        workers: the most that may be live at once.
        rate: updates a worker may send in a second; None for any number.
        timeout: seconds of silence, without even a heartbeat, after which a worker is lost.
        linger: seconds a reply may wait for others before the disk is synced: 0 syncs as soon
            as the last sync is done.
        snapshot: bytes of journal after which a snapshot replaces it.
        bound: how many times the median an update may be long, and a worker's rate may be high,
            before it counts less (see `thinwire.hub.influence`); None to count all in full.
    """

    workers: int = 1024
    rate: float | None = None
    timeout: float = 60.0
    linger: float = 0.0
    snapshot: int = 1 << 30
    bound: float | None = None

    def __post_init__(self) -> None:
        check_bound(self, self.bound)
        whole(self, "workers", self.workers, 1, 65535)
        in_range(self, "timeout", self.timeout, 0.1, 1e6)
        in_range(self, "linger", self.linger, 0.0, 10.0)
        whole(self, "snapshot", self.snapshot, 1, 1 << 50)
        if self.rate is not None:
            in_range(self, "rate", self.rate, 1e-3, 1e9)


@dataclass
class HubServer:
    """One hub process.

    Args:
        settings: what its workers adopt.
        model: (name, tensor) pairs, the first model; a state in the folder goes before it.
        folder: where the hub keeps its state.
        entry: which callers it accepts.
        limits: how much it accepts.

    Raises:
        ConfigError: the model cannot be trained; the folder is in use, damaged, of another run, or
            cannot be written.
    """

    settings: HubSettings
    model: Sequence[tuple[str, Tensor]]
    folder: Path
    entry: AccessControl = field(default_factory=AccessControl)
    limits: Limits = field(default_factory=Limits)

    def __post_init__(self) -> None:
        check_model(self.model)
        tensors = described(self.model, "parameter")
        self.description: Description = {"settings": self.settings.as_dict(), "tensors": tensors}
        self.spans = spans_of(tensors)
        self.settings.exchange.check(self.settings.compressor, self.spans)
        if self.limits.bound is not None and isinstance(self.settings.exchange.counting, ByWeight):
            raise ConfigError(
                "a bound does not work with --count weight, since each worker chooses its own "
                "weight; use --count live, or --bound 0"
            )
        self.journal = Journal(self.folder)
        try:
            self.core = self._recover()
        except OSError as error:
            self.journal.close()
            raise ConfigError(
                f"the state in {self.folder} cannot be read and written: {error}. Repair the "
                "disk, and start the hub again"
            ) from error
        except BaseException:
            self.journal.close()
            raise
        self.failure: ThinwireError | None = None
        self._stop = asyncio.Event()
        self._snapshot: asyncio.Task[None] | None = None
        self._snapshot_beyond = self.limits.snapshot
        self._certificate: ShownCertificate | None = None
        self._warned_of_end, self._warned_of_disk = -inf, False

    def _recover(self) -> Core:
        snapshot, records = self.journal.recover()
        if snapshot is not None:
            self._keep_former_defaults(about_of(snapshot)["settings"])
        exchange, limits = self.settings.exchange, self.limits
        if snapshot is None:
            run = int.from_bytes(os.urandom(4), "little") or 1
            state = first_state(exchange, flat.read([t for _, t in self.model]))
        else:
            about = about_of(snapshot)
            check_same_run(about, self._as_json(0), self.folder)
            run, state = about["run"], decode(snapshot, exchange.downlink.repeats)
        influence = None if limits.bound is None else Influence(limits.bound)
        core = Core(
            exchange, self.settings.compressor, self.spans, self.settings.seed, run, state,
            limits.timeout, limits.workers, influence,
        )  # fmt: skip
        count = 0
        for record in records:
            core.replay(record)
            count += 1
        generation = self.journal.generation
        if snapshot is None or count:
            # Begin from a snapshot of what was recovered: the next start is quick, and it holds the
            # messages that workers may still need.
            self.journal.begin(generation + 1)
            self.journal.snapshot(generation + 1, encode(core.state, self._as_json(run)))
        else:
            self.journal.begin(generation)
        if snapshot is not None:
            LOG.info(
                "recovered run %#010x: %d updates applied, %d records after the snapshot",
                run, core.state.applied, count,
            )  # fmt: skip
        return core

    def _keep_former_defaults(self, saved: Description) -> None:
        own = self.settings.as_dict()
        if (kept := as_hub_stored(own, saved)) != own:
            LOG.info("this run began with a constant density, and keeps it")
            self.settings, self.description["settings"] = HubSettings.from_dict(kept), kept

    def _as_json(self, run: int) -> dict[str, Any]:
        plain: dict[str, Any] = json.loads(json.dumps(self.description))
        return {**plain, "run": run}

    async def start(self, listen: str, metrics: str | None = None) -> int:
        """Listens, and returns the port.

        Raises:
            ConfigError: other machines could join without TLS or a token, or the port cannot be
                opened or secured.
        """
        note = self.entry.check_address(listen)
        self._certificate = self.entry.certificate_shown()
        core, limits = self.core, self.limits
        C, key = self.settings.compressor, Key(self.settings.seed)
        # The first round's frames need not be the longest: they hold all entries, but no indices.
        rounds = (RoundContext(0, 0, round, key, C, self.spans, core.run) for round in C.changes)
        longest = max(map(max_update_bytes, rounds))
        self.commits = GroupCommit(self.journal, limits.linger, self._fail)
        aside = cores() > FEW or self.spans.d > LARGE or not core.is_brief
        self.turns = CoreExecutor(core, self.commits, aside)
        self.service = Service(
            self.turns, self.entry, self.description, longest, limits.rate, Alike(self.folder)
        )
        self.service.meter.last_seen = core.last_seen
        self.service.house = self._figures
        # The journal's thread must get the interpreter's lock back quickly after each sync.
        sys.setswitchinterval(SWITCH)
        keep_freed()
        set_aside()
        self.server = grpc.aio.server(options=protocol.OPTIONS)
        add_HubServicer_to_server(self.service, self.server)
        try:
            port: int
            if self._certificate is None:
                port = self.server.add_insecure_port(listen)
            else:
                port = self.server.add_secure_port(listen, self._certificate.credentials())
        except RuntimeError:
            port = 0
        if not port:
            raise ConfigError(f"the hub cannot listen on {listen}; is another hub running there?")
        await self.server.start()
        where = f"{listen.rpartition(':')[0]}:{port}"
        LOG.info("run %#010x listens on %s, d = %d", core.run, where, self.spans.d)
        if limits.bound is None:
            LOG.info("updates count in full, however long and frequent (--bound 1 limits them)")
        else:
            LOG.info(
                "updates longer or more frequent than %g times the median count less (--bound 0 "
                "turns this off)", limits.bound,
            )  # fmt: skip
        if note is not None:
            is_local = is_loopback(host_and_port(listen)[0])
            log_warning("security", "%s", note, log=LOG, mild=is_local)
        self._house = asyncio.create_task(self._keep_house())
        self._house.add_done_callback(self._house_ended)
        self._metrics: WSGIServer | None = None
        if metrics is not None:
            self._metrics = serve_metrics(metrics, self.service.figures)
        return port

    async def serve(self, grace: float = 10.0) -> None:
        """Runs until `stop` is called, then sends the last replies and saves the state.

        Raises:
            ThinwireError: the disk failed, or the hub had an internal error; all acknowledged
                updates are safe.
        """
        await self._stop.wait()
        LOG.info("draining: the hub takes no new updates, and replies to those that came")
        self.service.close_streams()
        if self._metrics is not None:
            # Its thread may wait for this loop, which must not wait for it.
            await asyncio.to_thread(self._metrics.shutdown)
            self._metrics.server_close()
        self._house.cancel()
        await self.server.stop(grace)
        await asyncio.gather(self._house, return_exceptions=True)
        if self._snapshot is not None:
            await self._snapshot
        await self.turns.close()
        try:
            if self.failure is None:
                self._write_state()
        except Exception as error:
            self._fail(error)
        finally:
            self.journal.close()
        gc.unfreeze()
        if self.failure is not None:
            raise self.failure
        state = self.core.state
        LOG.info("stopped: %d updates applied, staleness %s", state.applied, state.histogram)

    def _write_state(self) -> None:
        parts = encode(self.core.state, self._as_json(self.core.run))
        generation = self.journal.generation + 1
        self.journal.begin(generation)
        self.journal.snapshot(generation, parts)

    def stop(self) -> None:
        """Ends `serve`; may be called from a signal handler of the loop."""
        self._stop.set()

    def renew(self) -> None:
        """Uses a renewed certificate and token from now on; a signal handler may call this.

        The hub also looks for new ones whenever a worker connects.
        """
        self.entry.renew()
        if self._certificate is not None:
            self._certificate.renew()

    def _fail(self, error: BaseException) -> None:
        own = None if isinstance(error, OSError) else error
        what = f"the disk failed: {error}"
        if own is not None:
            what = f"an internal error of the hub: {own!r}"
        self.failure = ThinwireError(
            f"{what}. The hub stops; every update that it acknowledged is safe in {self.folder}. "
            "Solve the problem, and start the hub again"
        )
        self.failure.__cause__ = error
        LOG.error("%s", self.failure, exc_info=own)
        self._stop.set()

    async def _keep_house(self) -> None:
        """Marks silent workers as gone, takes snapshots, and logs the hub's status each minute."""
        logged_at = looked_at = time.monotonic()
        pause = min(1.0, self.limits.timeout / 4)
        self._watch_certificate()
        while True:
            await asyncio.sleep(pause)
            now = time.monotonic()
            away, looked_at = now - looked_at - pause, now
            if away > self.limits.timeout / 4:
                await self.turns.do(partial(self._excuse, away))
            for name in await self.turns.do(lambda: self.service.lost(time.monotonic())):
                LOG.info(
                    "received nothing from worker %r for %g s: it counts as lost",
                    name,
                    self.limits.timeout,
                )
            self.service.sign(now)
            if self.journal.size > self._snapshot_beyond and self._snapshot is None:
                self._snapshot = asyncio.create_task(self._take_snapshot())
            if now - logged_at >= MINUTE:
                logged_at, state = now, self.core.state
                LOG.info(
                    "%d workers connected, %d updates applied, version %d, staleness %s",
                    self.core.live, state.applied, state.version, state.histogram,
                )  # fmt: skip
                self._watch_certificate()
                self._watch_disk()

    def _house_ended(self, house: asyncio.Task[None]) -> None:
        # Without this task silent workers would stay live and the journal would grow, unnoticed.
        error = None if house.cancelled() else house.exception()
        if error is not None and self.failure is None:
            self._fail(error)

    def _excuse(self, seconds: float) -> tuple[None, tuple[()]]:
        """Keeps workers that seem silent only because this process stood still."""
        log_warning(
            "low-resources",
            "the hub did not run for %.0f s: its machine was suspended or overloaded. No worker "
            "counts as silent for that time",
            seconds,
            log=LOG,
        )
        self.core.members.excuse(seconds)
        return None, ()

    def _days_left(self) -> float | None:
        """Returns the days until the certificate expires; None without one, or if unknown."""
        ends = None if self._certificate is None else self._certificate.ends
        return None if ends is None else (ends - time.time()) / DAY

    def _watch_certificate(self) -> None:
        days, now = self._days_left(), time.monotonic()
        if days is None or days > ENDS_SOON or now - self._warned_of_end < DAY:
            return
        self._warned_of_end = now
        how = (
            f"expires in {days:.1f} days" if days > 0 else "has expired, and no worker can connect"
        )
        log_warning(
            "security",
            "the certificate %s %s: replace the file, and the hub uses the new one without a "
            "restart",
            self.entry.certificate, how, log=LOG,
        )  # fmt: skip

    def _watch_disk(self) -> None:
        """Warns, once, if the disk may be full before the next snapshot replaces the journal."""
        free = shutil.disk_usage(self.folder).free
        # The next snapshot is written while the last one and the journal are there.
        more = max(0, self._snapshot_beyond - self.journal.size) + self.journal.snapshot_bytes
        if free < more and not self._warned_of_disk:
            log_warning(
                "low-resources",
                "the disk of %s has %d MB free, and the state may need %d MB more before a "
                "snapshot frees space: free some, or start the hub with a smaller --snapshot. A "
                "full disk stops the hub",
                self.folder, free >> 20, more >> 20, log=LOG,
            )  # fmt: skip
        self._warned_of_disk = free < more

    def _figures(self) -> dict[str, Any]:
        """Returns a status's figures of the disk and the certificate."""
        days = self._days_left()
        return {
            "journal_bytes": self.journal.size,
            "disk_free_bytes": shutil.disk_usage(self.folder).free,
            "certificate_days": None if days is None else round(days, 3),
        }

    async def _take_snapshot(self) -> None:
        generation = self.journal.generation + 1
        about = self._as_json(self.core.run)
        try:
            parts = await self.turns.do(
                lambda: (encode(self.core.state, about), [generation]), changes=False
            )
            loop = asyncio.get_running_loop()
            await loop.run_in_executor(None, self.journal.snapshot, generation, parts)
            self._snapshot_beyond = self.limits.snapshot
            LOG.info("wrote snapshot %d, and removed the journal before it", generation)
        except Exception as error:
            # Disk or memory may be full now. The next try comes when the journal has grown as much.
            self._snapshot_beyond = self.journal.size + self.limits.snapshot
            if self.failure is None:
                LOG.error(
                    "snapshot %d could not be written: %r; the hub keeps all updates in its "
                    "journal",
                    generation,
                    error,
                )
        finally:
            self._snapshot = None
