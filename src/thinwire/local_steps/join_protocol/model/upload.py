"""Stores the model from a copy, in a thread and on a connection of its own, while training runs.

Chunks that a machine has asked for go first. The rest follow only if `is_justified` is set,
or while the whole upload promises to be quick: a stored model lets `thinwire export` work from
anywhere, and lets a run continue after all disks were lost.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from threading import Event, Lock
from typing import NamedTuple, cast

from torch import Tensor

from thinwire.base import host
from thinwire.base.backoff import doubling
from thinwire.base.files import is_full
from thinwire.base.flat import unwrapped_name
from thinwire.base.host import Bytes
from thinwire.base.system import System
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.channel import TransferKind
from thinwire.coordination.machine.transfers import TransferMeter
from thinwire.coordination.store.calls import Create, Names, Remove, Stopped, StoreCoroutine
from thinwire.coordination.store.driver import Driver
from thinwire.coordination.store.layout import fingerprint
from thinwire.errors import ConfigError, TransportError
from thinwire.local_steps.join_protocol.model.requests import Request, refuse
from thinwire.local_steps.store_rounds.checkpoints import clean_up
from thinwire.local_steps.store_rounds.chunks import (
    FROZEN_INDEX,
    ModelCopy,
    frozen_index,
    frozen_pieces,
)
from thinwire.local_steps.store_rounds.opening import find_run

QUICK_SECONDS = 20.0
"""An upload that no machine needs yet continues only if it takes at most this many seconds."""
MIN_MEASURED_SECONDS = 2.0
"""The speed of uploads counts as known after this many seconds of uploading."""
STOP_UPLOAD_TIMEOUT = 300.0
"""Seconds for which a machine that stops waits for the upload of a model that only it has."""
MAX_FAILURES = 30
"""After this many failures in a row, which take ten minutes, an upload is given up."""


class _Object(NamedTuple):
    """One object of an upload; `is_wanted` tells whether a request needs it."""

    name: str
    nbytes: int
    read: Callable[[], Bytes]
    is_wanted: Callable[[Request], bool]


@dataclass(eq=False)
class Upload:
    """A model checkpoint, or the frozen tensors, on their way to the store.

    Args:
        content: the model copy or the frozen tensors to store.
        is_justified: whether all of it is stored, however long that takes.
        requests: the requests that the upload serves; the round's thread may add more.
        is_dropped: whether the upload was cancelled, as when a newer upload replaces it.
        is_base: whether only the tensors that a request names are stored.
        is_whole: False if it lacks frozen tensors, which are offloaded here or have another dtype.
        is_only_copy: whether no other machine has the model, so that the upload outlasts a stop.
        stored: the names of the objects that it has created.
    """

    content: ModelCopy | Mapping[str, Tensor]
    is_justified: bool = False
    requests: list[Request] = field(default_factory=list)
    is_dropped: bool = False
    is_base: bool = False
    is_whole: bool = True
    is_only_copy: bool = False
    stored: list[str] = field(default_factory=list)

    @property
    def round(self) -> int | None:
        """The round of the uploaded checkpoint; None for frozen tensors."""
        return self.content.round if isinstance(self.content, ModelCopy) else None

    def serves(self, request: Request) -> bool:
        """Returns whether this upload satisfies a request."""
        if self.round is None or request.round is None:
            return self.round == request.round
        return self.round >= request.round

    def objects(self) -> Iterator[_Object]:
        """Yields the upload's objects, except its index."""
        content = self.content
        if isinstance(content, ModelCopy):
            for number, chunk in enumerate(content.index.chunks):
                lacks = partial(_lacks_chunk, number, chunk.checksum)
                name = f"{content.index.folder}/{number}"
                yield _Object(name, chunk.nbytes, partial(chunk.encode, content.vectors), lacks)
            return
        first_names: dict[int, str] = {}
        for name, tensor in content.items():
            if first_names.setdefault(id(tensor), name) == name:
                is_named = partial(_names_tensor, unwrapped_name(name))
                for piece_name, piece in frozen_pieces(name, tensor):
                    yield _Object(piece_name, piece.nbytes, partial(_host_bytes, piece), is_named)


def _lacks_chunk(number: int, checksum: str, request: Request) -> bool:
    return number >= len(request.items) or request.items[number] != checksum


def _names_tensor(name: str, request: Request) -> bool:
    return not request.items or name in request.items


def _host_bytes(piece: Tensor) -> Bytes:
    # Not through pinned memory, which rounds need and torch never gives back.
    return host.bytes_of(piece.to(host.CPU))


class Uploader:
    """Runs one machine's uploads, one after another.

    Args:
        run: the run's fingerprint.
        connect: returns a new driver, which does not retry. A retry might reach another run.
        meter: shows the progress.
        system: provides the clock and the threads.
        is_running: returns whether the machine of a request still runs.
        may_clean_up: returns False while a machine may still read old objects.

    Attributes:
        link_is_free: is cleared while this machine sends an update, which goes first.
    """

    def __init__(
        self,
        run: int,
        connect: Callable[[], Driver],
        meter: TransferMeter,
        system: System,
        is_running: Callable[[int], bool],
        may_clean_up: Callable[[], bool],
    ) -> None:
        self.link_is_free = Event()
        self.link_is_free.set()
        self._run = run
        self._connect = connect
        self._meter = meter
        self._system = system
        self._is_running = is_running
        self._may_clean_up = may_clean_up
        self._uploads: list[Upload] = []
        self._failed: set[str] = set()
        self._lock = Lock()
        self._is_idle = Event()
        self._is_idle.set()
        self._only_quick = False
        self._is_stopped = False
        # The totals of all uploads so far.
        self._sent_bytes = 0
        self._sending_seconds = 0.0

    @property
    def is_busy(self) -> bool:
        """Whether some upload has not ended."""
        return not self._is_idle.is_set()

    @property
    def holds_a_copy(self) -> bool:
        """Whether some upload of a checkpoint has not ended."""
        with self._lock:
            return any(upload.round is not None for upload in self._uploads)

    def takes_long(self, nbytes: int) -> bool:
        """Returns whether the uploads so far show that one of this size would not be quick."""
        seconds = self._sending_seconds
        return (
            seconds > MIN_MEASURED_SECONDS and seconds * nbytes > QUICK_SECONDS * self._sent_bytes
        )

    def add(self, upload: Upload) -> None:
        """Begins an upload, after any unfinished uploads."""
        with self._lock:
            self._uploads.append(upload)
            if self.is_busy:
                return
            self._is_idle.clear()
        try:
            self._system.start_thread(self._work, "thinwire-upload")
        except RuntimeError:  # Python is shutting down.
            self._only_quick |= not upload.is_only_copy
            self._work()

    def attach(self, request: Request) -> bool:
        """Lets an upload that has not ended serve a request; returns False if none can."""
        with self._lock:
            for upload in self._uploads:
                if upload.serves(request) and not upload.is_dropped:
                    upload.requests.append(request)
                    return True
        return False

    def take_failed(self) -> set[str]:
        """Returns the names of the requests whose uploads have failed since the last call."""
        with self._lock:
            failed, self._failed = self._failed, set()
        return failed

    def drop_unrequested(self) -> None:
        """Gives up the checkpoints that nobody has asked for, to make way for a newer one."""
        with self._lock:
            for upload in self._uploads:
                if upload.round is not None and not upload.requests:
                    upload.is_dropped = True

    def drop_base(self) -> None:
        """Gives up the upload of a frozen base model, which is not needed after the last step."""
        with self._lock:
            for upload in self._uploads:
                upload.is_dropped |= upload.is_base

    def only_quick(self) -> None:
        """From now on, gives up any upload that takes long, also one that was asked for."""
        self._only_quick = True

    def finish(self, is_needed: bool) -> None:
        """Waits for the uploads if they are needed, and else gives them up."""
        if is_needed:
            self._system.wait(self._is_idle, 2 * QUICK_SECONDS if self._only_quick else math.inf)
        self.stop()

    def wait(self, timeout: float) -> None:
        """Returns when all uploads have ended, or after `timeout` seconds."""
        self._system.wait(self._is_idle, timeout)

    def stop(self) -> None:
        """Gives up all uploads. A call that is under way is left behind in its thread."""
        self._is_stopped = True
        self.link_is_free.set()
        self._system.wait(self._is_idle, timeout=0.5)

    def _work(self) -> None:
        while True:
            upload = self._uploads[0]
            served = len(upload.requests)
            try:
                self._retried(upload)
            except Exception as error:  # A thread that died would count as busy for ever.
                log_warning("cannot-write", "the run's model was not stored: %s", error)
                with suppress(ConfigError, TransportError, Stopped):
                    self._connect().drive(_remove_failed(upload, error))
                with self._lock:
                    self._failed |= {request.name for request in upload.requests}
            self._meter.end()
            with self._lock:
                # A request may have come while it was ending.
                if len(upload.requests) == served or self._is_stopped:
                    del self._uploads[0]
                if not self._uploads:
                    self._is_idle.set()
                    return

    def _retried(self, upload: Upload) -> None:
        pauses = doubling(0.5, 30.0)
        failures = 0
        while not self._is_stopped:
            before = self._meter.current
            try:
                driver = self._connect()
                if upload.is_only_copy:
                    driver.stop_grace = STOP_UPLOAD_TIMEOUT
                driver.drive(self._store(upload))
                return
            except Stopped:
                return
            except (ConfigError, TransportError) as error:
                failures = failures + 1 if self._meter.current == before else 1
                # On a full disk it would keep the rounds from writing, and the script from saving.
                if failures == MAX_FAILURES or self._only_quick or is_full(error):
                    raise
            self._system.wait(None, next(pauses), unless=lambda: self._is_stopped)

    def _store(self, upload: Upload) -> StoreCoroutine[None]:
        """Stores the objects of an upload that the store lacks."""
        run = yield from find_run("the store")
        if run is None or fingerprint(run) != self._run:
            raise TransportError("the store has lost the run")
        content = upload.content
        objects = list(upload.objects())
        missing = yield from _missing(objects)
        if not upload.is_whole:
            local_names = set(map(unwrapped_name, cast("Mapping[str, Tensor]", content)))
            for request in upload.requests:
                if not (request.items and local_names.issuperset(request.items)):
                    yield refuse(request, "it has offloaded them, or has them in another dtype")
        if isinstance(content, ModelCopy):
            yield Create(f"{content.index.folder}/list", content.index.to_bytes())
        sent = 0
        while missing:
            due = self._due(upload, missing, sent)
            if not due or self._is_stopped or upload.is_dropped:
                return
            kind: TransferKind = "store frozen" if upload.round is None else "store"
            self._meter.update(kind, sent, sent + sum(item.nbytes for item in due))
            first = due[0]
            start_time = self._system.monotonic()
            if (yield Create(first.name, (first.read(),))):
                upload.stored.append(first.name)
            self._sending_seconds += self._system.monotonic() - start_time
            self._sent_bytes += first.nbytes
            missing.remove(first)
            sent += first.nbytes
        if not isinstance(content, ModelCopy):
            if upload.is_whole:
                yield Create(FROZEN_INDEX, frozen_index(content))
            return
        is_new = yield Create(f"state/{content.round}", content.index.to_bytes())
        if is_new and self._may_clean_up():
            yield from clean_up()

    def _due(self, upload: Upload, missing: Sequence[_Object], sent: int) -> Sequence[_Object]:
        """Returns the objects that are still to be sent, in their order."""
        if not self._only_quick:
            requests = [request for request in upload.requests if self._is_running(request.machine)]
            if wanted := [o for o in missing if any(map(o.is_wanted, requests))]:
                return wanted
        must_be_quick = self._only_quick or not upload.is_justified
        if upload.is_base:
            return ()
        if must_be_quick and self.takes_long(sent + sum(item.nbytes for item in missing)):
            return ()
        self._system.wait(self.link_is_free)
        return missing


def _remove_failed(upload: Upload, error: Exception) -> StoreCoroutine[None]:
    """Removes a failed upload's objects, unless another machine has completed the upload."""
    folder, index = ("frozen", "list") if upload.round is None else ("state", str(upload.round))
    if upload.stored and index not in (yield Names(folder)):
        yield Remove(tuple(upload.stored))
    for request in upload.requests if upload.round is None else ():
        yield refuse(request, "the store is full" if is_full(error) else "its upload has failed")


def _missing(objects: Sequence[_Object]) -> StoreCoroutine[list[_Object]]:
    """Returns the objects that the store lacks; an interrupted upload may have stored some."""
    folders = {item.name.rpartition("/")[0] for item in objects}
    top = next(iter(folders), "").partition("/")[0]
    stored = set()
    for name in sorted((yield Names(top))) if top else ():
        if f"{top}/{name}" in folders:
            stored |= {f"{top}/{name}/{entry}" for entry in (yield Names(f"{top}/{name}"))}
    return [item for item in objects if item.name not in stored]
