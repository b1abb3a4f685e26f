"""The four ways to train, each with real workers: processes that talk over loopback or a folder.

A job is a function of a module that `preloaded.py` imports. It gets a `Me`, and returns plain data.
Workers are forked from one process that has imported torch already, so each starts at once.
"""

from __future__ import annotations

import logging
import multiprocessing.forkserver
import os
import pickle
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn

import thinwire as tw
from tests.helpers.programs import other_engine
from tests.local_steps.store_rounds.with_minio import bucket_for
from thinwire.algorithm.default_method import matrices
from thinwire.trainers.sites import with_sites

H = 2
PRELOADED = ["tests.integration.groups.preloaded"]
WITH_TRAINERS = [
    "tests.integration.groups.shard_jobs", "tests.integration.groups.trainer_jobs",
    "tests.script.join_trainer_jobs", "tests.script.speed_jobs",
    "tests.script.split_trainer_jobs", "tests.trainers.finetuning_jobs",
]  # fmt: skip
"""These are imported together, since each new server of forks imports the trainers again."""


def net(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 2))


@dataclass
class Me:
    """One worker of a run, as its job sees it; or, by `local`, one rank of such a worker."""

    way: str
    rank: int
    N: int
    folder: Path
    address: str = ""
    life: int = 0
    local: int = 0

    @property
    def each(self) -> int:
        """The ranks of each worker."""
        return getattr(self.way, "each", 1)

    @property
    def process(self) -> int:
        """This rank's number among all."""
        return self.rank * self.each + self.local

    def placed(self, **settings: Any) -> dict[str, Any]:
        """Returns the arguments of `LocalSGD`, with this worker's group and machine."""
        settings["group"] = self.group()
        return with_sites(settings, None) if self.each > 1 else settings

    def method(self) -> dict[str, Any]:
        """Returns the default preset; for a hub, which refuses it, the one that a hub takes."""
        return {**(tw.qsparse_local_sgd if self.way == "hub" else tw.isoloco)(H=H)}

    def group(self, wait: float = 20) -> Any:
        """Returns what to pass as `group=`: the one argument in which the four ways differ."""
        if self.way == "elastic":
            from thinwire.elastic import Quorum

            return Quorum(self.address, self.N, f"w{self.rank}", host="127.0.0.1", deadline=20)
        if self.way == "bucket":
            where, options = bucket_for(self.folder / "bucket")
            return tw.Bucket(where, self.rank, self.N, wait=wait, options=options)
        if self.way == "hub":
            return tw.HubGroup(self.address, worker=f"w{self.rank}", patience=20)
        if not dist.is_initialized():
            store = f"file://{self.folder}/store-{self.life}"
            timeout = timedelta(seconds=60)
            engine = other_engine.NAME if hasattr(self.way, "each") else "gloo"
            if self.each > 1:
                os.environ["GROUP_RANK"] = str(self.rank)
            other_engine.init_process_group(
                store, timeout, self.N * self.each, self.process, engine=engine
            )
        return None

    def meet(self, name: str, N: int | None = None) -> None:
        """Waits until N workers, by default all, have come here."""
        (self.folder / f"met-{self.life}-{name}-{self.process}").touch()
        end = time.monotonic() + 60
        while len(list(self.folder.glob(f"met-{self.life}-{name}-*"))) < (N or self.N) * self.each:
            assert time.monotonic() < end, f"not all workers came to {name!r}"
            time.sleep(0.01)


@dataclass
class Job:
    """A job whose module takes long to import: only the server of forks does, once it is needed."""

    module: str
    name: str

    def __call__(self, me: Me, **given: Any) -> Any:
        return getattr(sys.modules[self.module], self.name)(me, **given)


@dataclass
class Ended:
    """How a worker's job ended: its value or its error, and what thinwire logged and warned."""

    value: Any = None
    error: str = ""
    trace: str = ""
    log: str = ""


def _work(
    job: Callable[..., Any], me: Me, given: dict[str, Any], file: Path, narrowest: int
) -> None:
    matrices.MIN_SIDE = narrowest  # The fixture `evened_net` changes it.
    os.environ |= {"GLOO_SOCKET_IFNAME": "lo", "TORCHFT_USE_OTEL": "false", "HF_HUB_OFFLINE": "1"}
    torch.set_num_threads(1)
    log, handler = logging.getLogger("thinwire"), logging.FileHandler(file.with_suffix(".log"))
    log.addHandler(handler)
    log.setLevel(logging.INFO)
    warnings.showwarning = lambda message, *_: log.warning("%s", message)
    try:
        ended = Ended(job(me, **given))
    except Exception as error:
        ended = Ended(None, f"{type(error).__name__}: {error}", traceback.format_exc())
    file.with_suffix(".part").write_bytes(pickle.dumps(ended))
    file.with_suffix(".part").replace(file)
    # Its connections, and perhaps the store of a process group, stay until the test ends it.
    time.sleep(300)


@dataclass
class Run:
    """A run in one of the four ways; its hub or lighthouse outlives its workers."""

    way: str
    N: int
    folder: Path
    address: str = ""
    hub: Any = None
    patience: float = 180
    lives: int = field(default=0, init=False)

    def start(
        self, job: Callable[..., Any], ranks: Any = None, enough: int | None = None, **given: Any
    ) -> list[Ended | None]:
        """Runs a job on these ranks; returns how each ended, or None for one that still waits.

        Of a worker with several ranks it returns the first, and keeps the others in `mates`.

        Args:
            job: gets a `Me` and `given`.
            ranks: by default all.
            enough: after so many have ended, the others are killed; by default all must end.
        """
        context = multiprocessing.get_context("forkserver")
        if isinstance(job, Job) and job.module not in PRELOADED:
            PRELOADED.extend(WITH_TRAINERS if job.module in WITH_TRAINERS else [job.module])
            multiprocessing.forkserver._forkserver._stop()
        context.set_forkserver_preload(PRELOADED)
        multiprocessing.forkserver.ensure_running()
        ranks, self.lives = list(range(self.N) if ranks is None else ranks), self.lives + 1
        each = getattr(self.way, "each", 1)
        places = [(rank, local) for rank in ranks for local in range(each)]
        files = [self.folder / f"end-{self.lives}-{rank * each + local}" for rank, local in places]
        with ExitStack() as running:
            workers = []
            for (rank, local), file in zip(places, files, strict=True):
                me = Me(self.way, rank, self.N, self.folder, self.address, self.lives, local)
                arguments = job, me, given, file, matrices.MIN_SIDE
                workers.append(context.Process(target=_work, args=arguments))
                workers[-1].start()
                running.callback(workers[-1].join)
                running.callback(workers[-1].kill)
            end = time.monotonic() + self.patience
            while sum(file.exists() for file in files) < (enough or len(ranks)) * each:
                well = time.monotonic() < end and all(worker.is_alive() for worker in workers)
                assert well, [_read(file) or file.with_suffix(".log").read_text() for file in files]
                time.sleep(0.02)
        ended = [_read(file) for file in files]
        self.mates = ended[each - 1 :: each]
        for first, mate in zip(ended[::each], self.mates, strict=True):
            if first is not None and mate is not None:
                check_alike(first, mate)
        return ended[::each]

    def values(self, job: Callable[..., Any], ranks: Any = None, **given: Any) -> list[Any]:
        """Runs a job that must end well on all ranks; returns their values, and keeps `logs`."""
        ended = self.start(job, ranks, **given)
        traces = [each.trace for each in ended if each.error]
        assert not traces, "\n".join(traces)
        self.logs = [each.log for each in ended]
        return [each.value for each in ended]


MODELS = ("agreed", "end", "model", "own", "saved", "shown", "weight")
"""The names under which jobs return weights."""


def check_alike(first: Ended, mate: Ended) -> None:
    """The ranks of one worker fail together, and hold the same weights."""
    assert bool(first.error) == bool(mate.error), first.trace + mate.trace
    # With statistics, "own" holds buffers, which each rank measures itself.
    if isinstance(first.value, dict) and "own again" not in first.value:
        for name in MODELS:
            assert first.value.get(name) == mate.value.get(name), name


def _read(file: Path) -> Ended | None:
    if not file.exists():
        return None
    ended = pickle.loads(file.read_bytes())
    ended.log = file.with_suffix(".log").read_text()
    return ended


@contextmanager
def run_of(
    way: str, folder: Path, N: int = 2, there: int | None = None, **hub: Any
) -> Iterator[Run]:
    """Starts what a way needs beside its workers.

    Args:
        way: one of `contract.WAYS`.
        folder: for all files of the run.
        N: workers.
        there: how many of them a lighthouse waits for; by default all.
        hub: as `live_hub.Live` takes them; by default for `net()`, with H = 2.
    """
    run = Run(way, N, folder)
    with ExitStack() as servers:
        if way == "elastic":
            pytest.importorskip("torchft")
            from thinwire.elastic import Lighthouse

            lighthouse = servers.enter_context(Lighthouse(there or N, 60.0, "127.0.0.1:0"))
            run.address = f"http://127.0.0.1:{lighthouse.address.rpartition(':')[2]}"
        if way == "hub":
            from tests.hub.live_hub import live
            from thinwire.hub.settings import HubSettings

            hub = {"settings": HubSettings(H=H), "model": net(), **hub}
            run.hub = servers.enter_context(live(folder / "hub", **hub))
            run.address = run.hub.address
        yield run
