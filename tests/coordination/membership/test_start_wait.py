"""A new run says that it waits for its machines, and does not wait forever."""

import logging

import pytest

from thinwire.coordination.membership.start_wait import ALL_MACHINES_TIMEOUT, StartWait
from thinwire.errors import ConfigError


def test_the_wait_is_logged_at_growing_intervals(caplog) -> None:
    wait = StartWait(3)
    with caplog.at_level(logging.INFO, "thinwire"):
        for waited in range(600):
            wait.check(waited, ready=2)
    assert caplog.messages == ["waiting for all 3 machines (2 ready)"] * 5


def test_a_missing_host_is_named_within_ten_seconds(caplog) -> None:
    with caplog.at_level(logging.INFO, "thinwire"):
        StartWait(3).check(9.0, ready=2, missing_hosts=[2])
    assert "machines [2]" in caplog.text
    assert "leave it out of --hosts" in caplog.text


def test_the_wait_fails_after_a_day() -> None:
    wait = StartWait(3, logs=False)
    wait.check(ALL_MACHINES_TIMEOUT, ready=2)
    with pytest.raises(ConfigError, match="only 2 of 3 machines have started within 24 h"):
        wait.check(ALL_MACHINES_TIMEOUT + 1, ready=2)
