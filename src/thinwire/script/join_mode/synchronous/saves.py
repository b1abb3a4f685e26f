"""Makes the machines' weights equal where the script saves them: at a `state_dict()` or a pickle.

Different hardware may round a step differently, so a *repair* gives all machines the weights of
the *leader*, which is the member with the lowest number.

If the machines' weights have always been bit-identical, no repair is needed, and no hook is added.
"""

from __future__ import annotations

import inspect
import os
from threading import current_thread, main_thread
from typing import Any

from isal.isal_zlib import crc32

from thinwire.base.private_apis.torch import after_state_dict, is_capturing, untraced
from thinwire.local_steps.runtime.state_hooks import HookOfOneModel
from thinwire.script.join_mode.synchronous.replica import Trained
from thinwire.script.loops import Place, current_place, loops_at
from thinwire.sync.state.repair import Occasion
from thinwire.sync.stepper.stepper import Stepper


class SaveRepairs:
    """Repairs one optimizer's models before they are saved. It runs on a machine's first rank."""

    def __init__(self, trained: Trained, stepper: Stepper) -> None:
        self._trained = trained
        self._stepper = stepper
        self._stepped_at: Place = []  # The script's call stack at its last step, once hooked.
        self._process = os.getpid()

    def step_ends(self) -> None:
        """Runs after each step that was taken together with other machines."""
        if self._stepper.manager.repairs.have_differed(self._trained.number):
            if not self._stepped_at:
                for model in self._trained.models:
                    after_state_dict(model, _SaveHook(self))
            self._stepped_at = current_place()

    def model_is_saved(self) -> None:
        """Runs when the script reads the model's state, before the script can copy it."""
        if current_thread() is not main_thread() or os.getpid() != self._process or is_capturing():
            return
        loops = loops_at(self._stepped_at)
        has_left_loops = bool(loops) and not any(loop.is_running() for loop in loops)
        is_final = self._trained.has_ended or has_left_loops
        with untraced():
            self._stepper.repair(Occasion(self._trained.number, _place_in_script(), is_final))


def _place_in_script() -> str:
    """Returns a checksum of the line numbers that the script is executing.

    The checksum tells saves apart, since at another save the model may hold averaged weights.
    """
    lines = []
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__") == "__main__":
            lines.append(frame.f_lineno)
        frame = frame.f_back
    return f"{crc32(repr(lines).encode()):08x}"


class _SaveHook(HookOfOneModel[SaveRepairs]):
    """Reports each `state_dict()`, and each pickle of the module."""

    def __call__(self, *_: Any) -> None:
        if (repairs := self._owner()) is not None:
            repairs.model_is_saved()

    def __reduce__(self) -> tuple[Any, ...]:
        self()
        return super().__reduce__()
