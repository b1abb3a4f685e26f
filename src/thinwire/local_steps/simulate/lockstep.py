"""LockStep: N workers in one process, the same rounds and the same frames, no wire."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from thinwire.algorithm.serialization.body import decoded_once
from thinwire.algorithm.stats import Stats
from thinwire.errors import ConfigError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.transport.ranks import CommCoroutine
from thinwire.transport.ranks.network import Network


class LockStep:
    """Runs the workers of all ranks in one process, with exactly the results of a process group.

    Args:
        workers: one `LocalSGD` of each rank, made with `group=Seat(rank, N)`, in rank order;
            if several hold a replica together, one of each shard of rank 0, then of rank 1.

    Raises:
        ConfigError: the workers have different settings, or are not those of one group.

    Example:
        >>> import torch, thinwire as tw
        >>> models = [torch.nn.Linear(2, 1) for _ in range(3)]
        >>> workers = [
        ...     tw.LocalSGD(m, torch.optim.SGD(m.parameters(), lr=0.1), group=tw.Seat(r, 3))
        ...     for r, m in enumerate(models)
        ... ]
        >>> cluster = tw.LockStep(workers)
        >>> for rank, model in enumerate(models):
        ...     _ = model(torch.full((1, 2), float(rank))).sum().backward()
        >>> _ = cluster.step()
        >>> all(torch.equal(m.weight, models[0].weight) for m in models)
        True
    """

    def __init__(self, workers: Sequence[LocalSGD]) -> None:
        self.workers = list(workers)
        seats = [(*worker.worker.place, worker.worker.site.rank) for worker in self.workers]
        self._shards = self.workers[0].worker.site.size if seats else 1
        N = len(seats) // self._shards
        if not N or seats != [(r, N, shard) for r in range(N) for shard in range(self._shards)]:
            places = [seat[:2] for seat in seats] if self._shards == 1 else seats
            raise ConfigError(
                f"LockStep needs one worker on each Seat(rank, {N}), in rank order; "
                f"these sit on {places}"
            )
        self._observers = [worker.stats for worker in self.workers]
        self.run([worker.join() for worker in self.workers])

    def step(self, closures: Sequence[Callable[[], Any]] | None = None) -> list[Any]:
        """Steps every worker once, and runs the round when it is due; returns their losses."""
        self._compare_loaded()
        each = [None] * len(self.workers) if closures is None else closures
        talks = [w.steps(closure) for w, closure in zip(self.workers, each, strict=True)]
        return self.run(talks)

    def sync(self) -> None:
        """Runs a round now, however few local steps were taken."""
        self._compare_loaded()
        self.run([worker.runner.sync_coroutine() for worker in self.workers])

    def _compare_loaded(self) -> None:
        if any(worker.resumer.loaded is not None for worker in self.workers):
            for worker in self.workers:
                worker.runner.notice_changes(worker.resumer.compare_start)
            # As in a real run, these bytes are not counted.
            talks = [worker.resumer.compare_coroutine() for worker in self.workers]
            Network(talks, [Stats() for _ in talks], self._shards).run()

    def run[R](self, talks: Sequence[CommCoroutine[R]]) -> list[R]:
        """Runs one coroutine of each worker, in rank order, and returns what they return."""
        with decoded_once():
            return Network(talks, self._observers, self._shards).run()
