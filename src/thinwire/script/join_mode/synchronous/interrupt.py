"""Stores the run's state when Ctrl-C, SIGTERM or a closed terminal is about to end a script.

A script that handles a signal itself is left alone: it saves a checkpoint, or keeps training.
"""

from __future__ import annotations

import signal
from typing import Protocol

from thinwire.base.platforms import signals_named
from thinwire.sync.common.interrupts import Interrupts


class Interrupted(Protocol):
    """The training that a signal interrupts."""

    def is_updating(self) -> bool:
        """Returns whether an optimizer is changing its weights. A signal then waits."""

    def store_state(self) -> None:
        """Runs before a signal takes its usual effect."""


class InterruptHandler:
    """Takes over the signals that have Python's default handlers.

    Args:
        training: is asked before a signal takes effect.
        has_ranks: whether the machine has several ranks. torchrun sends them SIGTERM if one has
            failed, and a rank that is blocked in a collective could not run a handler.

    Attributes:
        signals: holds a waiting signal, which the caller must deliver after the optimizer's step.
    """

    def __init__(self, training: Interrupted, has_ranks: bool) -> None:
        self._training = training
        self._is_storing = False
        self.signals = Interrupts(training.is_updating, self._signal_arrives)
        numbers = []
        if signal.getsignal(signal.SIGINT) == signal.default_int_handler:
            numbers.append(signal.SIGINT)
        if not has_ranks and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            numbers.append(signal.SIGTERM)
        numbers += [n for n in signals_named("SIGHUP") if signal.getsignal(n) == signal.SIG_DFL]
        self.signals.install(numbers)

    def _signal_arrives(self, _: bool) -> None:
        """Stores the state, unless a second signal has interrupted an update or this method."""
        number = self.signals.number
        is_repeated = self._training.is_updating() or self._is_storing
        self._is_storing = True
        try:
            if not is_repeated:
                self._training.store_state()
        finally:
            self._is_storing = False
            if number != signal.SIGINT:
                signal.signal(number, signal.SIG_DFL)
                signal.raise_signal(number)
