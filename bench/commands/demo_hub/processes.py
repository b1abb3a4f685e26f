"""A hub and workers as processes of this machine, which may be killed and started again.

One process serves, the others learn the digits.
"""

from __future__ import annotations

import asyncio
import json
import logging
import multiprocessing
import os
import signal
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

import torch
from torch.nn.functional import cross_entropy

from bench.commands.forking import ForkingLauncher
from thinwire.base.platforms import native
from thinwire.cli.demos.demo.train import Digits, network
from thinwire.cli.hub import configure_logging
from thinwire.cli.launcher import Process, wait_for
from thinwire.cli.signals import signals_deferred
from thinwire.errors import ThinwireError
from thinwire.hub.join import join, transport_of
from thinwire.hub.server import HubServer, Limits
from thinwire.hub.settings import HubSettings


@dataclass(frozen=True)
class HubJob:
    """Settings of the hub's process.

    Args:
        settings: the run's settings, as `HubSettings.as_dict`.
        state: its folder.
        listen: "host:port".
        log: a file.
        seed: of the first model.
        timeout: seconds of silence until a worker is lost.
    """

    settings: dict[str, Any]
    state: str
    listen: str
    log: str
    seed: int
    timeout: float = 60.0


@dataclass(frozen=True)
class WorkerJob:
    """Settings of a worker's process.

    Args:
        name: on the hub.
        address: of the hub.
        data: the file of digits.
        rank: which share of them.
        N: how many shares.
        seed: of the order in which it reads them.
        lr: of its SGD.
        pause: seconds it sleeps at each step, as a slower machine would compute.
        saves: the file of its checkpoint, one after each round; None for none.
        rounds: after so many on the hub it leaves; None for never.
    """

    name: str
    address: str
    data: str
    rank: int
    N: int
    seed: int
    lr: float
    pause: float = 0.0
    saves: str | None = None
    rounds: int | None = None


def serve_hub(job: HubJob, pipe: Connection) -> None:
    """Runs a hub, and sends ("port", number) when it listens."""
    torch.set_num_threads(1)
    configure_logging(Path(job.log), screen=False)
    model = list(network(job.seed).named_parameters())
    settings = HubSettings.from_dict(json.loads(json.dumps(job.settings)))
    server = HubServer(settings, model, Path(job.state), limits=Limits(timeout=job.timeout))

    async def main() -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, server.stop)
        pipe.send(("port", await server.start(job.listen)))
        await server.serve()

    asyncio.run(main())


def train_worker(job: WorkerJob, pipe: Connection) -> None:
    """Trains until SIGTERM, and sends ("joined" | "sent" | "acknowledged", sequence number)."""
    stopped: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, frame: stopped.append(number))
    torch.set_num_threads(1)
    # Workers share their launcher's screen, and the kills that they would warn of are intended.
    logging.getLogger("thinwire").setLevel(logging.ERROR)
    digits = Digits(job.data, job.rank, job.N, job.seed)
    model = network(job.seed)
    inner = torch.optim.SGD(model.parameters(), lr=job.lr)
    saved = None
    if job.saves is not None and os.path.exists(job.saves):
        saved = torch.load(job.saves, weights_only=True)
    optimizer = join(job.address, model, inner, worker=job.name, resume=saved, patience=120.0)
    transport = transport_of(optimizer)
    pipe.send(("joined", optimizer.round))
    transport.on_update = lambda what, sequence: pipe.send((what, sequence))
    epoch, before = optimizer.round, optimizer.round
    while not stopped:
        epoch += 1
        for images, labels in digits.epoch(epoch):
            optimizer.zero_grad()
            cross_entropy(model(images), labels).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            time.sleep(job.pause)
            if optimizer.round > before and job.saves is not None:
                save_checkpoint(optimizer.state_dict(), job.saves)
            before = optimizer.round
            if stopped or (job.rounds is not None and optimizer.round >= job.rounds):
                optimizer.leave()
                pipe.send(("left", optimizer.round))
                return


def save_checkpoint(state: dict[str, Any], file: str) -> None:
    """Writes a checkpoint atomically."""
    torch.save(state, f"{file}.part")
    os.replace(f"{file}.part", file)


@dataclass
class Ledger:
    """Sequence numbers of updates, by worker: what was sent, and what is known to be applied."""

    sent: dict[str, set[int]]
    acknowledged: dict[str, set[int]]

    def counts(self) -> tuple[int, int]:
        """Returns the numbers of updates sent and acknowledged."""
        return (
            sum(len(numbers) for numbers in self.sent.values()),
            sum(len(numbers) for numbers in self.acknowledged.values()),
        )

    def record(self, name: str, what: str, sequence: int) -> None:
        """Records a message from a worker's process."""
        if what == "sent":
            self.sent[name].add(sequence)
        elif what == "acknowledged":
            self.acknowledged[name].add(sequence)
        elif what == "joined":
            # The hub tells a worker that returns what was applied, though its answer was lost.
            self.acknowledged[name] |= {n for n in self.sent[name] if n < sequence}


class LocalHub:
    """Starts, kills and restarts one hub and its workers; `with` leaves none of them behind.

    Args:
        hub: of the hub; its port may be 0, and stays what it was first.
        workers: by name.
    """

    def __init__(self, hub: HubJob, workers: list[WorkerJob]) -> None:
        self.hub_job, self.jobs = hub, {job.name: job for job in workers}
        self.ledger = Ledger(defaultdict(set), defaultdict(set))
        self.hub: Process | None = None
        self.workers: dict[str, Process] = {}
        self.kills, self._launcher = 0, ForkingLauncher()
        self._pipes: dict[Connection, str] = {}
        self._lock = threading.Lock()
        self._over = threading.Event()

    @property
    def address(self) -> str:
        """Where the hub listens."""
        return self.hub_job.listen

    def __enter__(self) -> LocalHub:
        self._listener = threading.Thread(target=self._listen, daemon=True)
        self._listener.start()
        return self

    def __exit__(self, *_: object) -> None:
        with signals_deferred():
            self._over.set()
            self._launcher.close(grace=0)
            self._listener.join()

    def start_hub(self, patience: float = 120.0) -> None:
        """Starts the hub, or starts it again, on the same folder and port."""
        reader, writer = multiprocessing.Pipe(duplex=False)
        self.hub = self._start(serve_hub, self.hub_job, writer)
        if not reader.poll(patience):
            raise ThinwireError(f"the hub did not start within {patience:g} s")
        try:
            port = reader.recv()[1]
        except EOFError:
            raise ThinwireError("the hub ended while it was starting; its error is above") from None
        host = self.hub_job.listen.rpartition(":")[0]
        self.hub_job = replace(self.hub_job, listen=f"{host}:{port}")

    def start_worker(self, name: str) -> None:
        """Starts a worker, or starts it again under its name."""
        reader, writer = multiprocessing.Pipe(duplex=False)
        with self._lock:
            self._pipes[reader] = name
        job = replace(self.jobs[name], address=self.address)
        self.workers[name] = self._start(train_worker, job, writer)

    def kill_hub(self) -> None:
        """Ends the hub as a power cut would."""
        assert self.hub is not None
        self._kill(self.hub)

    def kill_worker(self, name: str) -> None:
        """Ends a worker as a power cut would; returns once its messages are recorded."""
        self._kill(self.workers[name])
        self.settled()

    def stop_workers(self, patience: float = 60.0) -> None:
        """Lets every worker finish its round and leave."""
        for process in self.workers.values():
            if process.poll() is None:
                native.end_apart(process.pid, process.poll() is None, at_once=False)
        self.wait_workers(patience)

    def wait_workers(self, patience: float) -> None:
        """Returns when all workers have left.

        Raises:
            ThinwireError: one failed, or is still there.
        """
        for name, process in self.workers.items():
            wait_for([process], patience)
            if process.poll() != 0:
                raise ThinwireError(
                    f"worker {name} did not leave the hub properly: exit code {process.poll()}"
                )

    def stop_hub(self, patience: float = 60.0) -> None:
        """Drains the hub."""
        assert self.hub is not None
        self._launcher.end({self.hub.pid}, patience)
        if self.hub.poll() != 0:
            raise ThinwireError(f"the hub did not shut down cleanly: exit code {self.hub.poll()}")

    def _start(self, target: Callable[..., Any], job: object, writer: Connection) -> Process:
        with writer:
            return self._launcher.fork_from_server(target, job, writer)

    def _kill(self, process: Process) -> None:
        self._launcher.end({process.pid}, grace=0)
        self.kills += 1

    def _listen(self) -> None:
        while not self._over.is_set():
            with self._lock:
                pipes = list(self._pipes)
            for pipe in wait(pipes, timeout=0.05) if pipes else [self._over.wait(0.05)]:
                if not isinstance(pipe, Connection):
                    continue
                try:
                    what, sequence = pipe.recv()
                except (EOFError, OSError):
                    with self._lock:
                        del self._pipes[pipe]
                    pipe.close()
                    continue
                self.ledger.record(self._pipes[pipe], what, sequence)

    def settled(self) -> None:
        """Waits until all messages of ended processes are recorded."""
        while True:
            with self._lock:
                open_pipes = {self._pipes[pipe] for pipe in self._pipes}
            if all(self.workers[name].poll() is None for name in open_pipes):
                return
            self._over.wait(0.02)
