"""A stop reaches the program wherever it was when it came."""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time

import pytest

from thinwire.cli.signals import Interrupted, interruptible, signals_deferred


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_stop_amid_a_callback_from_c_is_raised_behind_it(number: signal.Signals) -> None:
    calls = []

    @ctypes.CFUNCTYPE(None)
    def callback() -> None:
        calls.append(number)
        signal.raise_signal(number)  # What it raises here, ctypes drops.

    def work() -> None:
        callback()
        time.sleep(20.0)

    began = time.monotonic()
    with interruptible(), pytest.raises(Interrupted) as stop:
        work()
    assert time.monotonic() - began < 10.0  # It did not sleep to its end.
    assert calls == [number]
    assert stop.value.code == 128 + number


def test_a_stop_amid_the_making_of_a_class_is_a_stop() -> None:
    class Stops:
        def __set_name__(self, owner: type, name: str) -> None:
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(Interrupted), interruptible():
        type("Made", (), {"stops": Stops()})


def test_a_stop_waits_for_what_must_be_whole_whichever_thread_it_comes_to() -> None:
    over, done = threading.Event(), []
    other = threading.Thread(target=over.wait)

    def work() -> None:
        with signals_deferred():
            os.kill(os.getpid(), signal.SIGINT)
            time.sleep(0.2)
            done.append("whole")
        done.append("more")

    other.start()
    try:
        with interruptible(), pytest.raises(Interrupted):
            work()
    finally:
        over.set()
        other.join()
    assert done == ["whole"]
