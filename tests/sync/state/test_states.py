"""A run keeps its newest two states."""

import torch

from thinwire.base.store import FolderStore
from thinwire.coordination.store.driver import Driver
from thinwire.sync.state.states import STATES, TrainingState, store_state, stored_states


def test_a_file_of_another_program_stays_among_the_states(tmp_path) -> None:
    stray = tmp_path / STATES / "Thumbs.db"
    stray.parent.mkdir()
    stray.touch()
    driver = Driver(FolderStore(tmp_path), timeout=10)
    for step in range(1, 4):
        state = TrainingState({0: step}, {"weight": torch.ones(3)})
        driver.drive(store_state(state, "ab", lambda *_: None))
    assert driver.drive(stored_states()) == ["2.ab", "3.ab"]
    assert stray.exists()
