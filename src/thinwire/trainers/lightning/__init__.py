"""Rounds in Lightning: `Trainer(strategy=ThinwireStrategy(**preset))`. It needs `lightning`."""

from __future__ import annotations

import importlib
import sys
from typing import Any, cast

from thinwire.errors import ConfigError
from thinwire.trainers.lightning.strategy import Strategy

NEEDED = (
    "configure_ddp",
    "lightning_module_state_dict",
    "load_optimizer_state_dict",
    "on_validation_start",
    "remove_checkpoint",
)
"""Methods that a recent Lightning calls on its strategy; older versions did not need them."""


def __getattr__(name: str) -> Any:
    if name != "ThinwireStrategy":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    # Two packages have the same content, and a trainer accepts only strategies of its own package.
    old = "pytorch_lightning" in sys.modules and "lightning.pytorch" not in sys.modules
    return _strategy_of("pytorch_lightning" if old else "lightning.pytorch")


def plug_into(trainer: Any) -> None:
    """Turns a trainer's `DDPStrategy` into a `ThinwireStrategy`; it keeps its launcher and timeout.

    A subclass is left alone, and gets thinwire's wrapper in place of DDP.
    """
    strategy = trainer.strategy
    package, _, module = type(strategy).__module__.partition(".strategies.")
    if module == "ddp" and strategy.num_processes * strategy.num_nodes > 1:
        strategy.__class__ = _strategy_of(package)
        strategy.configure_rounds({"way": "plug-in"})


def _strategy_of(package: str) -> type:
    name = "ThinwireStrategy"
    if getattr(globals().get(name), "package", None) == package:
        return cast(type, globals()[name])
    try:
        base = importlib.import_module(f"{package}.strategies").DDPStrategy
    except ModuleNotFoundError as error:
        way_out = "pip install lightning"
        raise ConfigError(f"{package} cannot be imported ({error}): {way_out}") from error
    if missing := [asked for asked in NEEDED if not hasattr(base, asked)]:
        version = getattr(importlib.import_module(package), "__version__", "of this version")
        raise ConfigError(
            f"{package} {version} has no DDPStrategy.{missing[0]}, and ThinwireStrategy needs it; "
            "2.4 and newer have it: pip install -U lightning"
        )
    held = {"__module__": __name__, "__doc__": Strategy.__doc__, "package": package}
    made = type(name, (Strategy, base), held)
    globals()[name] = made
    return made
