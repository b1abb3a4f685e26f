"""Elastic rounds over torchft: its lighthouse forms quorums, its process groups reconnect."""

from __future__ import annotations

import contextlib
import importlib.util
import logging
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

from torch.distributed import TCPStore  # type: ignore[attr-defined]

from thinwire.algorithm.exchange.consensus import Info
from thinwire.algorithm.serialization.frame import HEADER, length
from thinwire.base.arguments import in_range
from thinwire.base.command import key_of_run
from thinwire.base.encryption import read_key_file
from thinwire.base.private_apis.torchft import gloo_at, set_executor
from thinwire.base.warning import log_warning
from thinwire.elastic.address import Address, host_of, in_url, own_address
from thinwire.elastic.attempts import Elastic, Mean
from thinwire.elastic.meet import (
    ElasticCoroutine,
    ElasticOp,
    ElasticResult,
    QuorumRank,
    QuorumRequest,
    forget_frames,
)
from thinwire.errors import ConfigError, FrameError, PeerLost, ThinwireError, TransportError
from thinwire.local_steps.worker.site import Site, all_in_site
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import DistributedTransport, PrivateTransport, Transport
from thinwire.transport.ranks.base import SiteOp
from thinwire.transport.ranks.private import ENCRYPTED
from thinwire.transport.ranks.run import LAST_WORDS, Observer, answered

LOG = logging.getLogger("thinwire")
PAUSE = 0.2
"""Seconds after which a worker that can do nothing alone asks again for a quorum."""
PATIENCE = timedelta(minutes=10)
"""The longest that one call for a quorum may wait, for the slowest local steps; then it calls
again."""

HEARTBEAT = 1.0
"""Seconds without a heartbeat after which a worker counts as stopped."""


class Quorum(Elastic):
    """A group over torchft whose workers may die, stop, return and join: `LocalSGD(group=...)`.

    Elastic groups are stable and frozen: they keep working, but get no new features.

    Ranks that hold one replica together are one worker, and all need the same arguments.

    Args:
        lighthouse: the lighthouse's address, "http://host:port".
        N: the most workers the group can have.
        name: this worker's name: unique in the group, and the same when the worker returns.
        min_replicas: the fewest workers that run a round: more than half of N, and by default the
            smallest such number.
        mean: "quorum" takes the mean over the workers that took part in a round, "configured" over
            N.
        deadline: seconds that a round waits for a worker's message before it continues without it.
        host: the name or address by which other workers, and other ranks of this one, reach this
            rank. By default it is the address of GLOO_SOCKET_IFNAME if that is set, and else this
            machine's address on the way to the lighthouse.
        key: the key file of the run, a copy on each worker, with which frames between workers are
            encrypted and authenticated; see `thinwire.Private`. None to send them open.

    Raises:
        ConfigError: with this min_replicas both halves of a split network could continue, the key
            file holds no key, or torchft is not installed or cannot be imported.

    Example:
        >>> import thinwire as tw
        >>> from thinwire.elastic import Quorum
        >>> optimizer = tw.LocalSGD(  # doctest: +SKIP
        ...     model, inner, group=Quorum("http://lighthouse:29510", N=4, name="worker-2"),
        ...     **tw.qsparse_local_sgd(),
        ... )
    """

    def __init__(
        self,
        lighthouse: str,
        N: int,
        name: str,
        min_replicas: int | None = None,
        mean: Mean = "quorum",
        deadline: float = 60.0,
        host: str | None = None,
        key: str | Path | None = None,
    ) -> None:
        super().__init__(N, name, min_replicas, mean)
        check_installed()
        self._towards = host_of(lighthouse)
        in_range(self, "deadline", deadline, 0.1, 86400.0)
        self._lighthouse, self._deadline = lighthouse, timedelta(seconds=deadline)
        self._host = None if host is None else host.strip("[]")
        self._own = Address("", None)
        key = key_of_run(key)
        self._key = None if key is None else read_key_file(key)
        if self._key is not None:
            LOG.info(
                "%s: frames between workers are encrypted and authenticated (%s, fingerprint %s). "
                "Not private: the lighthouse and the stores, with names and addresses, and the "
                "sizes and times of frames", name, self._key.name, self._key.fingerprint,
            )  # fmt: skip
        self._manager: Any = None
        self._group: Any = None
        self._store: Any = None
        self._address = "", 0
        self._transport: Transport | None = None
        self._parent: Any = None
        self._rounds = 0

    def drive(self, coroutine: ElasticCoroutine[Any], worker: Worker) -> None:
        """Carries out the requests of one of this worker's coroutines, over torchft."""
        self.run_coroutine(coroutine, worker)

    def leave(self, worker: Worker) -> None:
        """Leaves the run: meets the others once more, for at most the deadline, then closes."""
        try:
            super().leave(worker)
        finally:
            self.close()

    def close(self) -> None:
        """Leaves without notice; the others continue without this worker at their next round."""
        self._drop()
        if self._manager is not None:
            self._manager.shutdown(wait=False)
        self._manager = self._group = self._store = None

    def run_coroutine[R](self, coroutine: ElasticCoroutine[R], worker: Worker) -> R:
        """Runs one of this worker's coroutines, and raises transport errors inside it.

        Raises:
            PeerLost, RoundTimeout: a rank of this site stopped or is silent, which ends the site.
        """
        try:
            return self._run(coroutine, worker)
        except _SiteLost as lost:
            # Closing the connections shows the other sites at once that this one is gone.
            self.close()
            raise lost.error from None

    def _run[R](self, coroutine: ElasticCoroutine[R], worker: Worker) -> R:
        observer: Observer = worker.stats
        try:
            ask = next(coroutine)
            while True:
                try:
                    answer = self.answer(ask, worker, observer)
                except (TransportError, FrameError) as error:
                    ask = coroutine.throw(error)
                else:
                    ask = coroutine.send(answer)
        except StopIteration as stop:
            self._flush()
            if worker.members.inside is not None:
                self._in_site(worker, lambda inside: inside.flush())
            result: R = stop.value
            return result
        except ThinwireError:
            self._flush()
            if worker.members.inside is not None:
                # The other ranks of the site must receive the error before this rank ends.
                with contextlib.suppress(TransportError):
                    worker.members.inside.flush(LAST_WORDS)
            raise
        except BaseException:
            self._flush()
            raise
        finally:
            coroutine.close()

    def answer(self, ask: ElasticOp, worker: Worker, observer: Observer) -> ElasticResult:
        """Carries out one request of a coroutine and returns the answer, or raises what failed."""
        if isinstance(ask, QuorumRequest):
            return self._regroup(ask, worker)
        if isinstance(ask, SiteOp):
            return self._in_site(worker, partial(answered, ask.op))
        transport = self._transport
        if transport is None:
            raise TransportError("there is no process group, since the last one broke")
        observer.asked(ask, transport.rank)
        answer = answered(ask, transport)
        observer.answered(ask, answer, transport.rank)
        return answer

    def _in_site[R](self, worker: Worker, call: Callable[[Transport], R]) -> R:
        """Calls this with the site's transport; if a rank of the site is lost, the site ends."""
        assert worker.members.inside is not None
        try:
            return call(worker.members.inside)
        except PeerLost as error:
            why = (
                f"it held a part of the model of site {self.name!r}, which cannot continue without "
                f"it. Start all {worker.site.size} ranks of the site again: it then returns under "
                f"the same name ({error.why})"
            )
            raise _SiteLost(PeerLost(error.rank, why)) from error
        except TransportError as error:
            raise _SiteLost(error) from error

    def _flush(self) -> None:
        try:
            if self._transport is not None:
                self._transport.flush()
        except TransportError as error:
            # All messages that count have arrived, and the next quorum has new connections.
            self.broken = error

    def _regroup(self, ask: QuorumRequest, worker: Worker) -> QuorumRank:
        if ask.waiting:
            time.sleep(PAUSE)
        try:
            if worker.site.size > 1:
                self._meet_site(worker)
            place = self._next_quorum(ask, worker)
        except (TransportError, RuntimeError, TimeoutError) as error:
            if not ask.leaving:
                log_warning("too-few-workers", "%s: no quorum: %s; trying again", self.name, error)
                self.close()
                time.sleep(PAUSE)
            return QuorumRank(0, 0, False)
        if place is None:
            cause = self._manager.errored().original_exception
            raise TransportError(
                f"its connections could not be made ({_first_line(cause)}). If that repeats, the "
                f"workers cannot reach each other; this one is announced as {self._own.host}. Give "
                "each Quorum(host=...) an address of its machine that all others reach, and let "
                "firewalls accept TCP from them on all ports"
            )
        return place

    def _meet_site(self, worker: Worker) -> None:
        """Ensures that all ranks of this site have a manager, which waits for all of them.

        If one rank has lost its manager, all make new ones, the first rank first: it runs the store
        by which the others find it.

        Raises:
            TransportError: a rank could not make its manager, as when there is no lighthouse.
        """
        site = worker.site

        def exchange(own: Info) -> list[Info]:
            infos = all_in_site(own, site, replace(worker.at_site, round=0))
            return self._in_site(worker, lambda _: worker.run_coroutine(infos))

        if all(info["managed"] for info in exchange({"managed": self._manager is not None})):
            return
        self.close()
        problem = self._tried_to_manage(site) if site.rank == 0 else ""
        first = exchange({"store": self._address, "failed": problem})[0]
        if site.rank and not first["failed"]:
            host, port = first["store"]
            self._address = host, port
            problem = self._tried_to_manage(site)
        problems = [info["failed"] for info in exchange({"failed": problem}) if info["failed"]]
        if problems:
            raise TransportError(problems[0])

    def _tried_to_manage(self, site: Site) -> str:
        """Makes this rank's manager; returns why it failed, or an empty string."""
        try:
            self._managed(site)
        except (TransportError, RuntimeError, TimeoutError) as error:
            return str(error) or type(error).__name__
        return ""

    def _open_store(self) -> None:
        host = self._own.host
        try:
            self._store = TCPStore(
                host, 0, is_master=True, wait_for_workers=False, timeout=self._deadline
            )
        except RuntimeError as error:
            raise TransportError(
                f"it cannot reach its own store at {host} ({_first_line(error)}). Give "
                "Quorum(host=...) an address of this machine"
            ) from error
        self._address = host, self._store.port

    def _next_quorum(self, ask: QuorumRequest, worker: Worker) -> QuorumRank | None:
        manager = self._manager or self._managed(worker.site)
        if ask.failed is not None:
            forget_frames(ask.failed)
            self._drop()
            manager.report_error(ask.failed)
        if ask.failed is not None or worker.round > manager.current_step():
            # torchft's vote, here of one worker: whether its last attempt counts.
            manager.should_commit()
        manager.load_state_dict({"step": worker.round, "batches_committed": 0})
        with self._warning_of_wait():
            manager.start_quorum(
                allow_heal=False, timeout=self._deadline if ask.leaving else PATIENCE
            )
        if manager.errored() is not None:
            return None
        fresh = self._parent is not self._group.parent
        if fresh:
            self._parent = self._group.parent
            self._transport = self._over(self._parent)
        assert self._transport is not None
        return QuorumRank(self._transport.rank, self._transport.size, fresh)

    def _over(self, group: Any) -> Transport:
        """Returns the transport over a quorum's own process group."""
        if self._key is None:
            return DistributedTransport(group, HEADER, length, alone=True)
        carrier = DistributedTransport(group, *ENCRYPTED, alone=True)
        return PrivateTransport(self._key, carrier, HEADER)

    def _managed(self, site: Site) -> Any:
        from torchft.manager import Manager

        try:
            # Chosen for each manager: a tunnel may come up late, or get another address.
            self._own = own_address(self._towards, self._host)
        except ConfigError as error:
            raise TransportError(f"the lighthouse cannot be reached: {error}") from error
        if site.rank == 0:
            self._open_store()
        self._group = gloo_at(self._own.gloo, self._deadline)
        self._manager = Manager(
            pg=self._group,
            load_state_dict=None,
            state_dict=None,
            min_replica_size=1,  # `Elastic` decides how many a round needs
            use_async_quorum=False,
            init_sync=False,
            timeout=self._deadline,
            quorum_timeout=PATIENCE,
            connect_timeout=self._deadline,
            rank=site.rank,
            world_size=site.size,
            store_addr=self._address[0],
            store_port=self._address[1],
            lighthouse_addr=self._lighthouse,
            replica_id=self.name,
            hostname=in_url(self._own.host),
            checkpoint_transport=_NoCheckpoints(),
        )
        # The manager's own executor has a thread that would keep a terminated process alive until
        # the call for a quorum returns: without a quorum, for ever.
        set_executor(self._manager, _Daemons())
        return self._manager

    def _drop(self) -> None:
        # So the others see at once that this worker has left, and need not wait for the deadline.
        self._transport = self._parent = None
        if self._manager is not None:
            self._group.abort()

    @contextlib.contextmanager
    def _warning_of_wait(self) -> Iterator[None]:
        def warn() -> None:
            log_warning(
                "too-few-workers", "%s: no quorum of %d yet; waiting", self.name, self.min_replicas
            )

        timer = threading.Timer(self._deadline.total_seconds(), warn)
        timer.daemon = True
        timer.start()
        try:
            yield
        except BaseException:
            # A call that hangs in another thread would keep this process from ending.
            self.close()
            raise
        finally:
            timer.cancel()


class Lighthouse:
    """torchft's lighthouse: the one server that decides which workers form a quorum.

    It runs in this process, which should outlive the workers. It forms one quorum after another,
    never two at once. `thinwire.elastic` also requires more than half of the workers in each, so
    that a restarted lighthouse cannot split the group either.

    Args:
        min_replicas: the fewest workers that form a quorum.
        wait: seconds that the first worker to ask waits for others that are alive but slow.
        bind: address and port; port 0 picks a free one.

    Attributes:
        address: its URL, with the address of `bind`, or the hostname if it listens at all of them.

    Raises:
        ConfigError: torchft is not installed, or cannot be imported.

    Example:
        >>> with Lighthouse(min_replicas=3) as lighthouse:  # doctest: +SKIP
        ...     print(lighthouse.address)
        http://worker-1:43241
    """

    def __init__(self, min_replicas: int, wait: float = 10.0, bind: str = "[::]:0") -> None:
        check_installed()
        from torchft.coordination import LighthouseServer

        self._server = LighthouseServer(
            bind=bind,
            min_replicas=min_replicas,
            join_timeout_ms=int(1000 * wait),
            quorum_tick_ms=50,
            heartbeat_timeout_ms=int(1000 * HEARTBEAT),
        )
        self.address: str = self._server.address()
        host = bind.rpartition(":")[0]
        if host not in ("[::]", "0.0.0.0"):
            # torchft answers with the hostname, which may mean another address, or none.
            self.address = f"http://{host}:{self.address.rpartition(':')[2]}"

    def close(self) -> None:
        """Stops the lighthouse; workers then wait until there is one again."""
        self._server.shutdown()

    def __enter__(self) -> Lighthouse:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def check_installed() -> None:
    """Raises a ConfigError if torchft is not installed, or cannot be imported."""
    if importlib.util.find_spec("torchft") is None:
        raise ConfigError(
            "thinwire.elastic runs over torchft, which is not installed: "
            'pip install torchft "opentelemetry-sdk<1.46"'
        )
    try:
        importlib.import_module("torchft")
    except ImportError as error:
        raise ConfigError(
            "thinwire.elastic runs over torchft, which is installed but cannot be imported: "
            f"{error}. Install the versions that it needs, such as opentelemetry-sdk below 1.46: "
            'pip install torchft "opentelemetry-sdk<1.46"'
        ) from error


def _first_line(error: Exception) -> str:
    """Returns an error of torch's without the stack of C++ that follows it."""
    return str(error).partition("\n")[0]


class _SiteLost(Exception):
    """A rank of this site stopped or is silent; no further quorum can help.

    Args:
        error: the error that all its other ranks raise.
    """

    def __init__(self, error: TransportError) -> None:
        super().__init__(str(error))
        self.error = error


class _Daemons:
    """Runs work in threads that do not keep a process from ending."""

    def submit(self, work: Callable[..., None], **arguments: Any) -> Future[None]:
        future: Future[None] = Future()

        def run() -> None:
            try:
                work(**arguments)
                future.set_result(None)
            except BaseException as error:
                future.set_exception(error)

        threading.Thread(target=run, name="thinwire-quorum", daemon=True).start()
        return future

    def shutdown(self, wait: bool = True) -> None:
        """Does not wait for the threads."""


class _NoCheckpoints:
    """Replaces torchft's checkpoints, pickles over HTTP; thinwire sends the state in a frame."""

    def metadata(self) -> str:
        return ""

    def disallow_checkpoint(self) -> None:
        """Does nothing: there is no checkpoint."""

    def shutdown(self, wait: bool = True) -> None:
        """Does nothing: no server runs."""
