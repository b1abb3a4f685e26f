"""A coroutine waits until its own frames are sent, and for no others."""

from __future__ import annotations

from unittest.mock import Mock

from thinwire.algorithm.stats import Stats
from thinwire.transport.ranks.base import sendrecv
from thinwire.transport.ranks.run import run_coroutine


def test_a_local_step_does_not_wait_for_the_frames_of_a_late_round() -> None:
    def local_step():
        yield from ()

    transport, site = Mock(rank=0, sendrecv=lambda step: []), Mock()
    run_coroutine(local_step(), transport, Stats(), site)
    assert (transport.flush.call_count, site.flush.call_count) == (0, 0)
    run_coroutine(sendrecv(), transport, Stats(), site)
    assert (transport.flush.call_count, site.flush.call_count) == (1, 1)
