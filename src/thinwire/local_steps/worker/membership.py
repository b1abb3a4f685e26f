"""This worker's rank in its group, and the ranks that hold its replica with it.

group:  the workers that run rounds together, over the slow network
site:   the ranks that hold one replica together, over a fast one; see site.py
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from thinwire.algorithm.stats import Stats
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.site import Site
from thinwire.transport.ranks import CommCoroutine, Transport
from thinwire.transport.ranks.run import run_coroutine

ON_SEAT = "a worker on a Seat is stepped by its LockStep, not by itself"


@dataclass(frozen=True)
class Seat:
    """A rank in a group that is simulated in one process; `LockStep` runs all its ranks.

    Args:
        rank: this worker's rank.
        N: the total number of workers.
        shard: this rank's index among the ranks that hold one replica together.
        shards: the number of ranks that hold one replica together.
    """

    rank: int
    N: int
    shard: int = 0
    shards: int = 1


class RankInGroup(NamedTuple):
    """A worker's rank among the workers of one round, or of one set of messages.

    Args:
        rank: the worker's index among these workers.
        N: the number of these workers; 0 if it is unknown, as with a hub.
        run: the fingerprint that their frames carry.
    """

    rank: int
    N: int
    run: int


@dataclass(eq=False)
class Membership:
    """This worker's rank in a run, and the transports over which it reaches the other ranks.

    If this rank cannot take part, the others must still learn why, or they would wait for it. So
    such an error is stored as `problem`, and raised on all ranks when they compare their settings.

    Args:
        transport: carries this worker's messages; None if a `LockStep` does so.
        rank: this worker's number, as used in its `state_dict` and its RNG.
        N: the number of workers that goes with `rank`. If membership changes between rounds, `rank`
            and `N` are 0 and 1, and each round gets its own `RankInGroup`.
        size: the maximum number of workers in the group; 0 if there is no limit.
        fixed: whether all workers take part in every round, and make every call together.
        catches_up: whether a round may be repeated, or end with the state of a worker that is
            ahead. The worker must then keep the old state, and be ready to write the whole model.
        site: the ranks that hold this replica.
        inside: the transport to the other ranks of this site.
        run: the fingerprint of the settings and initial values on which all workers agreed.
        site_run: the corresponding fingerprint for the ranks of this site.
        problem: the error that keeps this rank from taking part.
        machines: the index of each worker's machine, by rank; () if the group does not know it.
            Workers with the same index share a link. For a site, it is the machine of this rank's
            counterpart in that site.
    """

    transport: Transport | None
    rank: int = 0
    N: int = 1
    size: int = 1
    fixed: bool = True
    catches_up: bool = False
    site: Site = field(default_factory=Site)
    inside: Transport | None = None
    run: int = 0
    site_run: int = 0
    problem: ConfigError | None = None
    machines: tuple[int, ...] = ()

    @property
    def place(self) -> RankInGroup:
        """This worker's rank in a round, unless the group gives the round another one."""
        return RankInGroup(self.rank, self.N, self.run)

    @property
    def together(self) -> RankInGroup:
        """This worker's rank among the workers reachable between rounds; 0 of 1 if none are."""
        return self.place if self.fixed else RankInGroup(0, 1, self.run)

    @property
    def has_peers(self) -> bool:
        """Whether the group has other workers, now or at another time."""
        return self.size != 1

    @property
    def resumes_together(self) -> bool:
        """Whether all workers stop and resume together, each from its checkpoint.

        Otherwise the run continues without this worker, and it resumes from its group's model.
        """
        return self.fixed

    @contextmanager
    def keeping_problem(self) -> Iterator[None]:
        """Catches an error in the `with` block, and stores it as this rank's `problem`."""
        try:
            yield
        except ConfigError as error:
            self.problem = error
        except Exception as error:
            self.problem = ConfigError(
                f"LocalSGD could not be made: {type(error).__name__}: {error}"
            )
            self.problem.__cause__ = error

    def check(self) -> None:
        """Raises this rank's problem, if it has one."""
        if self.problem is not None:
            raise self.problem

    @property
    def is_first(self) -> bool:
        """Whether this rank logs on behalf of all ranks that make their calls together."""
        return self.together.rank == self.site.rank == 0

    @property
    def speaks_for_machine(self) -> bool:
        """Whether this is its machine's first rank, which logs a multi-worker run's progress."""
        first = not self.machines or self.machines.index(self.machines[self.rank]) == self.rank
        return first and self.site.rank == 0 and self.has_peers and not self.is_simulated

    @property
    def is_simulated(self) -> bool:
        """Whether this worker sits on a `Seat`, so that a `LockStep` runs its rounds."""
        return self.transport is None

    def run_coroutine[R](self, coroutine: CommCoroutine[R], stats: Stats) -> R:
        """Runs a coroutine of this worker over its transports, and returns its result.

        Raises:
            ConfigError: this worker sits on a `Seat`; its `LockStep` runs its coroutines.
        """
        if self.transport is None:
            coroutine.close()
            raise ConfigError(ON_SEAT)
        return run_coroutine(coroutine, self.transport, stats, self.inside)

    def abort(self) -> None:
        """Interrupts the blocking calls of a round that runs in another thread."""
        for transport in (self.transport, self.inside):
            if callable(abort := getattr(transport, "abort", None)):
                abort()
