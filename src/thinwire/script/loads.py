"""The rounds' state that a script has loaded into a plain optimizer, which would drop it.

It imports nothing but Python's own modules, since `thinwire run` uses it in every process.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

KEY = "thinwire"
"""The key of an optimizer's `state_dict` that holds the state of its rounds."""
STEPS = "steps_of_script"
"""An entry that only the states of joined machines have."""
LOADED: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()
"""That state for each optimizer that has loaded one, until its rounds have resumed from it."""
