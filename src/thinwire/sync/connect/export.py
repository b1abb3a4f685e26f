"""Reads the model in a run's newest state, for `thinwire export`."""

from __future__ import annotations

from thinwire.base.store import Store
from thinwire.base.warning import log_warning
from thinwire.coordination.store.driver import Driver
from thinwire.local_steps.store_rounds.reader import STORE_TIMEOUT
from thinwire.local_steps.worker.model_files import NOTES, Exported
from thinwire.sync.common.entries import entries_under
from thinwire.sync.state.states import read_newest_state


def exported_state(store: Store) -> tuple[int, Exported] | None:
    """Returns the steps and the model of the script's first optimizer; None without a state."""
    # Any state is newer than position -1. The callback ignores the progress of the read.
    state = Driver(store, STORE_TIMEOUT).drive(read_newest_state(-1, lambda done, total: None))
    if state is None:
        return None
    # The model of an earlier training may no longer exist.
    number = min(int(name.split("/")[1]) for name in state.entries if name.startswith("model/"))
    model = entries_under(state.entries, f"model/{number}/")
    # `tied` maps a tied weight's name to its stored name. `is_whole`: no frozen one is missing.
    files, tied, is_whole = state.entries[f"export/{number}"]
    model |= {name: model[first].clone() for name, first in tied.items()}
    if not is_whole and "adapters" not in files.get(NOTES, ""):
        log_warning(
            "incomplete-output",
            "%s: no machine has stored the frozen tensors, so the export has only those that "
            "train. Load it into the model from which the run began", store,
        )  # fmt: skip
    return state.steps[number], Exported(model, files, is_whole)
