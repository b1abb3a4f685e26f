"""Sends the buckets of one exchange while the backward pass still runs."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from threading import Event
from typing import NamedTuple

from thinwire.base.host import Bytes
from thinwire.bucket.calls import Create, StoreCoroutine
from thinwire.bucket.driver import Driver
from thinwire.join_mode.steps.group import Dropped, StepGroup


class AheadTimes(NamedTuple):
    """The seconds of the buckets that were sent ahead.

    Args:
        window: from the first of them to the end of the pass.
        hidden: for which they were on the link in that time.
    """

    window: float = 0.0
    hidden: float = 0.0


@dataclass
class _Transfer:
    began: float
    ended: float = 0.0
    error: Exception | None = None
    is_done: Event = field(default_factory=Event)


class BucketsAhead:
    """Gives each bucket a thread, so that none waits for the answer to the one before it.

    Args:
        driver: has the listener's folder.
        group: in whose next exchange the buckets count.

    Attributes:
        folder: of that exchange.
    """

    def __init__(self, driver: Driver, group: StepGroup) -> None:
        self.folder = group.folder
        self._driver = driver
        self._group = group
        self._transfers: dict[int, _Transfer] = {}

    @property
    def sent(self) -> list[int]:
        """The numbers of the buckets."""
        return list(self._transfers)

    def send(self, bucket: int, body: Bytes) -> None:
        """Begins to send a bucket. Any thread may call it."""
        system = self._driver.system
        transfer = self._transfers[bucket] = _Transfer(system.monotonic())
        call = self._group.bucket_to_post(bucket, body)
        system.start_thread(partial(self._run, call, transfer), "thinwire-bucket-ahead")

    def _run(self, call: Create, transfer: _Transfer) -> None:
        try:
            self._driver.drive(_only(call))
        except Exception as error:
            transfer.error = error
        finally:
            transfer.ended = self._driver.system.monotonic()
            transfer.is_done.set()

    def wait(self, pass_ended: float, trip: float) -> AheadTimes:
        """Returns once the listener has all buckets, whose round trip is given.

        Raises:
            Dropped: the others have given up one of them.
        """
        system = self._driver.system
        hidden = 0.0
        free_at = 0.0
        for transfer in self._transfers.values():
            system.wait(transfer.is_done)
            if transfer.error is not None:
                raise transfer.error
            began = max(transfer.began + trip, free_at)
            free_at = max(free_at, transfer.ended)
            hidden += max(0.0, min(transfer.ended, pass_ended) - began)
        first = min((each.began for each in self._transfers.values()), default=pass_ended)
        return AheadTimes(pass_ended - first, hidden)


def _only(call: Create) -> StoreCoroutine[None]:
    if not (yield call):
        raise Dropped
