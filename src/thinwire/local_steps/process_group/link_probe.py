"""Measures the links of a group before a process's first round, by frames of growing size."""

from __future__ import annotations

from collections.abc import Callable

from thinwire.algorithm.exchange.all_gather import all_gather
from thinwire.algorithm.exchange.beside import elementwise_max
from thinwire.algorithm.exchange.consensus import strict
from thinwire.algorithm.serialization.frame import HEADER, WATCH_PART, Address, Kind, seal
from thinwire.algorithm.waits import Timing, Wait, probe_is_done, probe_sizes, probed_per_byte
from thinwire.local_steps.runtime.consistency import decide_together
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine


def probe_links(
    worker: Worker, note: list[int], now: Callable[[], float], noise: Callable[[int], bytes]
) -> CommCoroutine[tuple[Wait, list[int]]]:
    """Returns the seconds of the slowest link, and the largest of each number in all ranks' notes.

    All ranks run it, and get the same result. Each sends to all others at once, as in a round, so
    ranks that share a link also share it here.

    Args:
        worker: this worker.
        note: this rank's numbers.
        now: returns seconds.
        noise: returns so many random bytes, which no tunnel can compress.
    """
    rank, N, run = worker.members.place
    address = Address(run, worker.round, rank, WATCH_PART)
    frames = (N - 1) * worker.site.size

    def largest(numbers: list[int]) -> CommCoroutine[list[int]]:
        judge = strict(lambda infos: {"numbers": elementwise_max([i["numbers"] for i in infos])})
        verdict = yield from decide_together(worker, {"numbers": numbers}, judge, worker.round)
        return list(verdict["numbers"])

    def timed(nbytes: int) -> CommCoroutine[Timing]:
        body = nbytes // frames
        frame = seal(Kind.HELLO, address, noise(body))
        began = now()
        yield from all_gather(frame, rank, N, HEADER + body, far=True)
        (microseconds,) = yield from largest([int(1e6 * (now() - began))])
        return Timing(nbytes, microseconds / 1e6)

    noted = yield from largest(note)  # From here on, no rank waits for another's steps.
    latency = (yield from timed(0)).seconds
    timings: list[Timing] = []
    for size in probe_sizes(worker.whole_spans.d):
        timings.append((yield from timed(size)))
        if probe_is_done(timings, latency):
            break
    return Wait(latency, probed_per_byte(timings)), noted
