"""Reads and restores the state that trainers derive from metrics, for a machine that joins late.

Paths are left out: they name files on another machine, which a trainer would load or delete.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from thinwire.base import tensor_file

BEST = ("best_metric", "best_global_step")
"""The attributes of Hugging Face's `TrainerState` that record the best score and its step."""


def _named_callbacks(callbacks: list[Any]) -> Iterator[tuple[str, Any]]:
    """Yields each callback, except thinwire's, with a name that is the same on all machines."""
    kinds = [type(callback).__name__ for callback in callbacks]
    for index, (kind, callback) in enumerate(zip(kinds, callbacks, strict=True)):
        if not type(callback).__module__.startswith("thinwire"):
            yield f"{kind}/{kinds[:index].count(kind)}", callback


def _numeric_attributes(callback: Any) -> dict[str, Any]:
    """Returns the numeric attributes, such as counts and scores, of a user-defined callback."""
    if type(callback).__module__.startswith(("transformers", "lightning", "pytorch_lightning")):
        return {}
    attributes = getattr(callback, "__dict__", {})
    return {name: value for name, value in attributes.items() if type(value) in (int, float)}


class HuggingFaceState:
    """Reads and restores the best score and the callback state of a Hugging Face `Trainer`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def read(self) -> dict[str, Any]:
        """Returns the best score, and the attributes of each callback."""
        state = self._trainer.state
        best: dict[str, Any] = {name: getattr(state, name, None) for name in BEST}
        found = {"best": {n: x.item() if hasattr(x, "item") else x for n, x in best.items()}}
        for name, callback in _named_callbacks(self._trainer.callback_handler.callbacks):
            is_exportable = hasattr(callback, "from_state")
            exported = callback.state().get("attributes", {}) if is_exportable else {}
            attributes = _numeric_attributes(callback) | exported
            found[name] = attributes if tensor_file.is_plain(attributes) else {}
        return found

    def write(self, state: dict[str, Any]) -> None:
        """Restores a state that `read` has returned."""
        for name in BEST:
            setattr(self._trainer.state, name, state["best"].get(name))
        for name, callback in _named_callbacks(self._trainer.callback_handler.callbacks):
            _set_existing(callback, state.get(name, {}))


class LightningState:
    """Reads and restores the callback state of a Lightning `Trainer`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def _callbacks(self) -> Iterator[tuple[str, Any]]:
        saving = self._trainer.checkpoint_callbacks
        return _named_callbacks(
            [callback for callback in self._trainer.callbacks if callback not in saving]
        )

    def read(self) -> dict[str, Any]:
        """Returns the state of each callback."""
        found = {name: [c.state_dict(), _numeric_attributes(c)] for name, c in self._callbacks()}
        return {name: state for name, state in found.items() if tensor_file.is_plain(state)}

    def write(self, state: dict[str, Any]) -> None:
        """Restores a state that `read` has returned."""
        for name, callback in self._callbacks():
            saved, numbers = state.get(name, ({}, {}))
            if saved:
                callback.load_state_dict(saved)
            _set_existing(callback, numbers)


def _set_existing(callback: Any, attributes: dict[str, Any]) -> None:
    for name in attributes.keys() & getattr(callback, "__dict__", {}).keys():
        setattr(callback, name, attributes[name])
