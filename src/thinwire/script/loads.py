"""Holds the rounds' state that a script has loaded into a plain optimizer, which would drop it.

This module imports only the standard library, since `thinwire run` uses it in every process.

A *round* is the exchange in which the machines combine their updates after some local steps.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary, WeakSet

ROUNDS_STATE_KEY = "thinwire"
"""The key of an optimizer's `state_dict` that holds the state of its rounds."""
SCRIPT_STEPS_KEY = "steps_of_script"
"""The key of the script's step count in that state. Only join mode saves it."""
LOADED_STATES: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()
"""The loaded state of each optimizer, kept until its rounds have resumed from it."""
STEPS_IN_BACKWARD_KEY = "steps_in_backward"
"""Marks the state of rounds that several optimizers share; see backward_steps.py."""
MADE_AT: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
"""The `Place` at which the script has created each optimizer."""
WAS_LOADED: WeakSet[Any] = WeakSet()
"""The optimizers into which the script has loaded any state."""
