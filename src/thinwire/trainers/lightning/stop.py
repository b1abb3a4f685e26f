"""Stops all ranks after the same step at a SIGTERM, without a message at every step.

Lightning 2.6 broadcasts before every batch whether a rank got SIGTERM. Here the rank that gets the
signal leaves a note in the store of the process group, and each rank looks there once a round.
"""

from __future__ import annotations

import itertools
import logging
from types import FrameType
from typing import Any

from thinwire.base.private_apis.lightning import Sigterm, can_replace_sigterm
from thinwire.base.private_apis.torch import default_store

LOG = logging.getLogger("thinwire")
FITS = itertools.count()
"""Numbers the fits of this process, which all ranks run in the same order."""


class Stop:
    """Makes all ranks stop after the same step when one of them gets SIGTERM.

    A rank writes its note between two steps. The next round cannot end without this rank, so the
    note is there when it ends, and all ranks find it then.

    Args:
        trainer: Lightning's trainer.
        late: whether rounds run beside local steps: then the next one may end without this rank.
    """

    def __init__(self, trainer: Any, late: bool) -> None:
        self._trainer, self._ahead = trainer, 2 if late else 1
        self._store = default_store()
        self._note = f"thinwire/stop/{next(FITS)}"
        self._asked, self._seen = False, -1
        self._sigterm = Sigterm(trainer, self._notify)

    @staticmethod
    def fits(trainer: Any) -> bool:
        """Returns whether the group has a store, and Lightning the methods that `Stop` replaces."""
        return can_replace_sigterm(trainer) and default_store() is not None

    def release(self) -> None:
        """Restores Lightning's own methods."""
        self._sigterm.restore()

    def look(self, rounds: int) -> None:
        """Makes the trainer stop after this step if a rank got the signal; call it before each.

        Args:
            rounds: the number of rounds done so far.
        """
        if rounds != self._seen:
            self._seen = rounds
            if self._found() and int(self._store.get(self._note)) <= rounds:
                self._sigterm.stop_trainer()
        if self._asked and not self._found():
            self._store.set(self._note, str(rounds + self._ahead))

    def was_asked(self) -> bool:
        """Returns whether this rank got the signal, or another has left a note."""
        return self._asked or self._found()

    def _found(self) -> bool:
        return bool(self._store.check([self._note]))

    def _notify(self, signum: int, _frame: FrameType | None) -> None:
        LOG.info("rank %d got signal %d: training stops", self._trainer.global_rank, signum)
        if not self._asked and (launcher := self._trainer.strategy.launcher) is not None:
            launcher.kill(signum)
        self._asked = True
