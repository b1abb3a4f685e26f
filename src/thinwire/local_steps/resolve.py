"""Resolves the settings of a run: each gets a value and a source. Every entry point uses this.

1. Both the script's arguments and the options of `thinwire run` apply. If they differ, an error
   names both values.
2. All other settings get the defaults of the entry point (`Way`).
3. A stored run may later replace a current default with its earlier one (worker/earlier.py), and
   a hub fills in its settings. Neither overrides the command line.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, Literal

from thinwire.algorithm.presets import PRESETS, Preset, isoloco, qsparse_local_sgd, streaming_diloco
from thinwire.base.command import SETTINGS, command_options
from thinwire.base.schedules import staged
from thinwire.base.text import brief
from thinwire.base.watch import Watch
from thinwire.errors import ConfigError
from thinwire.local_steps.runtime.group import Group
from thinwire.local_steps.worker.settings import METHOD, Source

Way = Literal["call", "plug-in", "wrapper"]
"""The entry point: the script itself calls `LocalSGD`, `attach`, `join` or a trainer's plug-in;
`thinwire run` adds the plug-in; or thinwire replaces the DDP wrapper."""
Named = Mapping[str, Any]

PLAIN_SETTINGS: Named = {
    "H": 1, "compressor": None, "exchange": None, "outer": None, "seed": 0, "buffers": "auto",
    "clear_residual_at_drop": None, "watch": None, "due": None, "ledger": None, "late": 0,
    "fragments": 1, "outer_on": "model", "residual": "float32",
}  # fmt: skip
"""All settings, with their defaults for a direct call."""
BY_NAME: dict[str, Callable[..., Preset]] = {**PRESETS, "streaming_diloco": streaming_diloco}
"""The presets that `--preset` accepts, by name."""
RANKS = "ranks_per_worker"
"""The name of the argument that says how many ranks form one worker."""
OF_DEFAULT = {"H", "without"}
"""The arguments that the default preset accepts, which therefore select no other preset."""


def resolve(script: Named, way: Way = "call", command: Named | None = None) -> dict[str, Any]:
    """Returns the value of each setting, plus their "sources" and the name of their "preset".

    Args:
        script: only the arguments that the script has passed to `LocalSGD`.
        way: the entry point, which determines the defaults.
        command: the options of `thinwire run`; None for those of this process.

    Raises:
        ConfigError: script and command line give different values, or the preset is wrong.

    Example:
        >>> chosen = resolve({"late": 2}, "wrapper")
        >>> chosen["preset"], chosen["H"], chosen["sources"]["H"], chosen["sources"]["late"]
        ('isoloco', 8, 'default', 'script')
    """
    command = command_options() if command is None else command
    preset, typed = _typed(command)
    for name, value in typed.items():
        _check_same(name, script.get(name), value, command)
    # Without a preset, an outer step comes from `--set without`, which keeps the other defaults.
    chosen = {name: value for name, value in typed.items() if preset or name != "outer"}
    layers: list[tuple[Source, Named]] = [
        ("default", {**PLAIN_SETTINGS, **_default(way, {**script, **chosen})}),
        ("default", {name: None for name, value in script.items() if value is None}),
        # The user did not set a preset's H and overlap explicitly, so the script may override them.
        ("command line", preset),
        ("script", {name: value for name, value in script.items() if value is not None}),
        ("command line", typed),
    ]
    values = {name: layer[name] for _, layer in layers for name in PLAIN_SETTINGS if name in layer}
    sources = {name: source for source, layer in layers for name in PLAIN_SETTINGS if name in layer}
    return {**values, "sources": sources, "preset": preset_of(command) or _name_of(values)}


def resolve_ranks(own: int | None) -> int | None:
    """Returns `ranks_per_worker` from the command line or the script (`own`); None if unset.

    Raises:
        ConfigError: script and command line give different numbers.
    """
    command = command_options()
    typed: int | None = command.get("settings", {}).get(RANKS)
    if typed is None:
        return own
    _check_same(RANKS, own, typed, command)
    return typed


def check_ranks(size: int) -> None:
    """Raises a ConfigError if the command line asks for other than `size` ranks per worker."""
    if (typed := resolve_ranks(None)) not in (None, size):
        raise ConfigError(
            f"`thinwire run --ranks-per-worker` gives {typed}, but the script makes its own "
            f"workers, of {size} rank{'s' * (size > 1)} each. Leave out the option"
        )


def preset_of(command: Named) -> str | None:
    """Returns the preset that a command line names, or selects by an argument such as density."""
    selects = command.get("arguments", {}).keys() - OF_DEFAULT
    return command.get("preset") or (qsparse_local_sgd.__name__ if selects else None)


def _default(way: Way, chosen: Named) -> Named:
    """Returns an entry point's defaults, given the choices of the script and the command line."""
    if way == "call":
        return {}
    # A teacher inside the model follows local weights. A DDP script cannot choose, so only warn.
    watch = {"watch": Watch(frozen="warn")} if way == "wrapper" else {}
    group = chosen.get("group")
    if (isinstance(group, Group) and not group.takes_mean) or chosen.keys() & {*METHOD, "ledger"}:
        # The gains of `Evened` are known only for the default's compression and a mean of all.
        return {**qsparse_local_sgd(), **watch}
    auto = not isinstance(group, Group) or group.auto_by_default
    return {**isoloco("auto" if auto and not chosen.keys() & {"late", "fragments"} else 8), **watch}


def _typed(command: Named) -> tuple[Named, Named]:
    """Returns all settings of a command line's preset, and the settings that must take effect."""
    arguments, settings = dict(command.get("arguments", {})), command.get("settings", {})
    if isinstance(H := arguments.get("H"), list):  # JSON has no tuples.
        arguments["H"] = tuple(tuple(row) if isinstance(row, list) else row for row in H)
    if (name := preset_of(command)) is None:
        if "without" in arguments:
            arguments["outer"] = isoloco(without=arguments.pop("without"))["outer"]
        return {}, {**arguments, **settings}
    _check_preset(name, arguments)
    preset: Named = BY_NAME[name](**arguments)
    typed = {n: value for n, value in preset.items() if n in METHOD or n in arguments}
    return preset, {**typed, **settings}


def _check_preset(name: str, arguments: Named) -> None:
    if name not in BY_NAME:
        raise ConfigError(f"--preset {brief(name)}: choose from {', '.join(BY_NAME)}")
    takes = inspect.signature(BY_NAME[name]).parameters
    if unknown := sorted(arguments.keys() - takes.keys()):
        others = [n for n, f in BY_NAME.items() if unknown[0] in inspect.signature(f).parameters]
        raise ConfigError(
            f"the preset {name} has no argument {brief(unknown[0])}; --set takes "
            f"{', '.join(dict.fromkeys((*takes, *SETTINGS)))}"
            + (f". --preset {others[0]} has it" if others else "")
        )
    if arguments.get("k") is not None and "density" in arguments:
        raise ConfigError(
            f"--set k={arguments['k']} and --set density={arguments['density']} both say how many "
            "entries are sent: leave one out"
        )


def _check_same(name: str, own: Any, typed: Any, command: Named) -> None:
    if own is None or (staged(own) == staged(typed) if name == "H" else own == typed):
        return
    option = {"H": "--H", RANKS: "--ranks-per-worker"}.get(name, "--set")
    if name in METHOD and command.get("preset"):
        option = f"--preset {command['preset']}"
    raise ConfigError(
        f"`thinwire run {option}` gives {name}={typed!r}, but the script gives {name}={own!r}. "
        "Leave one out, or give both the same"
    )


def _name_of(values: Named) -> str:
    """Returns the name of the preset that matches these settings' method; "" if none does."""
    fits = [name for name, p in _presets().items() if all(p[n] == values[n] for n in METHOD)]
    # Two presets may differ in H alone.
    return max(fits, key=lambda name: _presets()[name]["H"] == values["H"], default="")


@cache
def _presets() -> dict[str, Named]:
    return {name: preset() for name, preset in BY_NAME.items()}
