"""Estimates the time that TCP adds to a round on a high-latency link, with Linux's defaults.

A connection carries one window per round trip, so a window below rate x RTT leaves the link idle.

    after a pause   the window is 10 packets, and doubles every round trip (slow start)
    send buffer     the window is at most 3 MiB, the payload of a 4 MiB socket buffer
    loss p          the window is about 0.8 / sqrt(p) packets, since each lost packet shrinks it

This holds for Cubic and Reno; BBR hardly slows down under loss.
bench/netlab/plan_lines.py compares this model with rounds on such links.
"""

from __future__ import annotations

import math
from collections import Counter

from thinwire.algorithm.exchange.traffic import Traffic, TrafficContext
from thinwire.base.busiest import ring_bytes
from thinwire.base.link import PACKET, SEGMENT, Link
from thinwire.local_steps.simulate.fast import asks_of
from thinwire.transport.ranks.base import AllReduceOp, CommStep
from thinwire.transport.ranks.lanes import lanes_of
from thinwire.transport.ranks.process_group import MESSAGE

FIRST = 10 * SEGMENT
BUFFER = 3 << 20
LOSSY = 0.8 * SEGMENT
"""The window size in bytes, times sqrt(p). Measured with Cubic on the slowest of 4 to 8
connections, which determines when the round ends; the average connection has a larger window."""
TIMEOUT = 0.2
"""An idle connection halves its window every round trip plus this many seconds."""


def busiest_connection(traffic: Traffic, at: TrafficContext) -> tuple[int, int]:
    """Returns the bytes that a rank sends in a round: in total, and over its busiest connection.

    On a high-latency link, messages to one rank use several connections in turn. An all-reduce uses
    a single connection.
    """
    lanes = lanes_of(at.N) if at.far else 1
    carried, messages = Counter[tuple[int, int]](), Counter[int]()
    for ask in asks_of(traffic):
        if isinstance(ask, AllReduceOp):
            carried[(at.rank + 1) % at.N, 0] += ring_bytes(ask.vector.nbytes, at.N)
        for send in ask.sends if isinstance(ask, CommStep) else ():
            if send.to == at.rank:
                continue
            whole, rest = divmod(len(send.frame), MESSAGE.each)
            for lane in range(lanes):
                turns = len(range((lane - messages[send.to]) % lanes, whole, lanes))
                carried[send.to, lane] += turns * MESSAGE.each
            carried[send.to, (messages[send.to] + whole) % lanes] += rest
            messages[send.to] += whole + bool(rest)
    return carried.total(), max(carried.values(), default=0)


def stall(n: float, share: float, link: Link, idle: float) -> float:
    """Returns how many seconds longer a connection needs for n bytes than its link would.

    Args:
        n: the bytes that the connection carries in a round.
        share: the connection's fraction of the link's rate, from 0 to 1.
        link: the sender's link.
        idle: seconds from the end of a round to the next.

    Example:
        >>> round(stall(1e6, 1.0, Link(1e9, 0.1), idle=60), 1), stall(1e6, 1.0, Link(1e9), idle=60)
        (1.2, 0.0)
    """
    trip = 2 * link.latency
    if not trip or not n:
        return 0.0
    rate = (link.bandwidth or math.inf) / 8 * share * SEGMENT / (SEGMENT + PACKET)
    most = min(BUFFER, LOSSY / math.sqrt(link.loss) if link.loss else math.inf)
    reached = min(most, n, rate * trip)
    window = min(most, max(FIRST, reached * 0.5 ** (idle // (TIMEOUT + trip))))
    left, seconds = n, 0.0
    while window < min(most, left, rate * trip):
        left, seconds = left - window, seconds + trip - window / rate
        window = min(most, 2 * window)
    # The last window does not have to wait for its round trip to complete.
    return seconds + max(0.0, left / window - 1) * max(0.0, trip - window / rate)
