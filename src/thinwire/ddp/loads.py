"""Keeps the rounds' state when a script loads it into a plain optimizer, which would drop it.

It imports nothing but Python's own modules, since `thinwire run` uses it in every process.
"""

from __future__ import annotations

import functools
from typing import Any
from weakref import WeakKeyDictionary

KEY = "thinwire"
"""The key of an optimizer's `state_dict` that holds the state of its rounds."""
LOADED: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()
"""That state for each optimizer that has loaded one, until its rounds have resumed from it."""


@functools.cache
def watch(optimizer_class: Any) -> None:
    """Makes all optimizers keep such a state in `LOADED`, and save it again meanwhile."""
    load, save = optimizer_class.load_state_dict, optimizer_class.state_dict

    @functools.wraps(load)
    def load_state_dict(self: Any, state_dict: Any) -> Any:
        loaded = load(self, state_dict)
        if isinstance(rounds := state_dict.get(KEY), dict):
            LOADED[self] = rounds
        return loaded

    @functools.wraps(save)
    def state_dict(self: Any) -> Any:
        return {**save(self), KEY: LOADED[self]} if self in LOADED else save(self)

    optimizer_class.load_state_dict, optimizer_class.state_dict = load_state_dict, state_dict
