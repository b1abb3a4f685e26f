"""Modules under the names that earlier releases gave them: `import thinwire.keys` still works.

Type checkers do not run this code. They read the same table in `src/thinwire-stubs`.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_loader
from types import CodeType, ModuleType
from typing import Any, cast

MOVED: dict[str, tuple[str, ...]] = {
    "advice": ("replica.summary", "base.log", "base.heap", "replica.unsent"),
    "agreed": (
        "runtime.agreed_model",
        "runtime.agreed_block",
        "runtime.agreed_loads",
        "runtime.agreed_reads",
        "runtime.modes",
        "runtime.finish",
    ),
    "attached": ("trainers.attach",),
    "between_rounds": ("runtime.consistency",),
    "buffers": ("replica.buffers",),
    "busiest": ("base.busiest",),
    "checkpoint": ("runtime.state_dict",),
    "elastic.bucket": ("bucket.group",),
    "elastic.listed": ("bucket.protocol",),
    "elastic.published": ("bucket.reader",),
    "elastic.rounds": ("elastic.attempts",),
    "encryption": ("base.encryption",),
    "exchange.agree": ("exchange.consensus",),
    "exchange.edge_gossip": ("research.gossip",),
    "exchange.listed": ("exchange.partial_gather",),
    "exchange.shares": ("exchange.bound",),
    "files": ("base.files",),
    "fragments": ("algorithm.fragments",),
    "host": ("base.host",),
    "in_place": ("algorithm.in_place",),
    "joining": ("runtime.handshake",),
    "kernels.gpu.sift": ("kernels.gpu.select",),
    "keys": ("base.rng",),
    "lightning.averages": ("trainers.lightning.averages",),
    "lightning.own_files": ("trainers.lightning.own_files",),
    "lightning.strategy": ("trainers.lightning.strategy",),
    "link": ("base.link",),
    "membership": ("replica.membership", "replica.connect"),
    "model": ("replica.parameters", "replica.writes.changes", "replica.buffers"),
    "nonfinite": ("algorithm.nonfinite",),
    "own_state": ("trainers.rank_state", "trainers.accelerate", "trainers.per_rank"),
    "piecewise": ("base.piecewise",),
    "round": ("algorithm.one_round",),
    "rounds": ("runtime.round",),
    "runner": ("runtime.runner",),
    "runs.join": ("runs.merge",),
    "settings": ("replica.settings",),
    "shell": ("optimizer",),
    "simulate.overlap": ("simulate.plan",),
    "site": ("replica.site",),
    "stats": ("algorithm.stats",),
    "store": ("base.store",),
    "text": ("base.text",),
    "timed": ("runtime.clock",),
    "topology.graph": ("topology.static",),
    "units": ("base.units",),
    "worker": ("replica.worker",),
}
"""Modules of 0.1.0 that have another name today; several where one was split."""
PRIVATE: dict[str, str] = {
    "ddp": "script",
    "ddp.ending": "script.ending",
    "ddp.in_step": "script.in_step",
    "ddp.loads": "script.loads",
    "ddp.lost": "script.lost",
    "ddp.options": "script.shared.options",
    "ddp.prefix": "script.prefix",
    "ddp.rounds": "script.rounds",
    "ddp.script": "script.follower",
    "ddp.site_steps": "script.site_steps",
    "ddp.skips": "trainers.skips",
    "ddp.startup": "script.startup",
    "ddp.takeover": "script.shared.takeover",
    "ddp.wrapper": "script.wrapper",
    "machines": "script.joined",
    "machines.by_hand": "script.manual_steps",
    "machines.data": "script.joined.data.loaders",
    "machines.ddp": "script.joined.optimizers.ddp",
    "machines.engines": "script.libraries.deepspeed",
    "machines.model": "script.models",
    "machines.partitions": "script.libraries.deepspeed.partitions",
    "machines.phases": "join_mode.state.phases",
    "machines.place": "script.joined.process.machine",
    "machines.prefix": "script.joined.watch.generators",
    "machines.rounds": "script.joined.optimizers.state",
    "machines.script": "script.follower",
    "machines.share": "join_mode.plans.shards",
    "machines.stand_in": "script.libraries.deepspeed.stand_in",
    "machines.trainers": "script.libraries.transformers",
    "machines.zero": "script.libraries.deepspeed.engine",
    "exchange.marsit": "research.marsit",
    "replica.changes": "replica.writes.changes",
    "replica.edits": "replica.writes.edits",
    "replica.frozen": "replica.writes.frozen",
    "replica.room": "replica.devices",
    "runtime.agreed_writes": "replica.writes.since_step",
    "snapshots.beside": "replica.model_files",
}
"""Private modules of later releases, and the one that does most of their work today. They can still
be imported, but have no stubs, and the names inside them may have changed."""
COMMANDS = ("thinwire.cli", "thinwire_cli")
"""The package of the commands: its name in 0.1.0, and today."""
MOVED_COMMANDS = {
    "bench": "dev.bench",
    "chaos": "dev.chaos",
    "demo": "demos.demo",
    "gpu": "dev.gpu",
    "hub.demo": "demos.hub",
    "hub.processes": "demos.hub.processes",
    "report_figures": "report.figures",
    "simulate": "research.simulate",
    "topology": "research.topology",
    "train": "research.train",
}
"""Modules and folders that have moved inside the package of the commands."""
BASELINES = ("Choco", "DPSGD", "DeepSqueeze", "EdgeGossip", "Marsit")
"""Classes that have moved from `thinwire.exchange` to `thinwire.research`."""
OLD_HOMES_OF_BASELINES = ("thinwire.exchange", "thinwire.exchange.gossip")
"""Modules that still exist, and in which programs and pickles look for those classes."""


def import_baselines() -> ModuleType:
    """Imports and returns `thinwire.research`, which the core does not import."""
    return import_module("thinwire.research")


def moved_baseline(module: str, name: str) -> object:
    """Returns a baseline's class to a program or a pickle that looks for it in its old module."""
    if name not in BASELINES:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return getattr(import_baselines(), name)


def today(name: str) -> tuple[str, ...]:
    """Returns today's names of a module: several if it was split, none if it has not moved.

    Example:
        >>> today("thinwire.cli.train.mnist"), today("thinwire.keys"), today("thinwire.errors")
        (('thinwire_cli.research.train.mnist',), ('thinwire.base.rng',), ())
    """
    if f"{name}.".startswith(tuple(f"{package}." for package in COMMANDS)):
        now = _command_today(name)
        return () if now == name else (now,)
    package, _, module = name.partition(".")
    homes = (PRIVATE[module],) if module in PRIVATE else MOVED.get(module, ())
    return tuple(f"thinwire.{now}" for now in homes if package == "thinwire")


def _command_today(name: str) -> str:
    """Returns today's name of a module of the commands."""
    name = "thinwire_cli" + name.removeprefix("thinwire.cli").removeprefix("thinwire_cli")
    for old, new in MOVED_COMMANDS.items():
        if f"{name}.".startswith(f"thinwire_cli.{old}."):
            return name.replace(f".{old}", f".{new}", 1)
    return name


class MovedModules:
    """Finds a module of an earlier release where it is today."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Returns how to load a module that has moved, or None for any other."""
        return spec_from_loader(name, MovedModules) if today(name) else None  # type: ignore[arg-type]

    @staticmethod
    def create_module(spec: ModuleSpec) -> None:
        """Lets the import system make an empty module."""

    @staticmethod
    def exec_module(module: ModuleType) -> None:
        """Puts today's module in place of the empty one, or fills it from several."""
        name, homes = module.__name__, today(module.__name__)
        if not name.startswith(COMMANDS):
            from thinwire.base.warning import with_name

            text = f"{name} is now {', '.join(homes)}"
            # Python leaves the frames of its import system out when it counts.
            warnings.warn(with_name("older-version", text), DeprecationWarning, stacklevel=2)
        if len(homes) == 1:
            sys.modules[name] = import_module(homes[0])
            return
        for home in reversed(homes):
            held = vars(import_module(home))
            vars(module).update({n: value for n, value in held.items() if not n.startswith("__")})

    @staticmethod
    def get_code(name: str) -> CodeType:
        """Returns what `python -m` runs under the earlier name."""
        run = f"from runpy import run_module; run_module({today(name)[0]!r}, run_name='__main__')"
        return compile(run, name, "exec")


class MovedBaselines:
    """Gives the baselines' old modules a `__getattr__`, so that these need not know of them."""

    @classmethod
    def find_spec(
        cls, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Returns how to load one of those modules, as Python would; None for any other."""
        if name not in OLD_HOMES_OF_BASELINES:
            return None
        finders: list[Any] = sys.meta_path
        others = (f for f in finders[finders.index(cls) + 1 :] if hasattr(f, "find_spec"))
        spec: Any = next(filter(None, (f.find_spec(name, path, target) for f in others)), None)
        if spec is None:
            return None
        run = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            run(module)
            if module.__name__ == name:  # A loader may serve several modules.
                vars(module)["__getattr__"] = partial(moved_baseline, name)

        spec.loader.exec_module = exec_module
        return cast(ModuleSpec, spec)


# Before the usual finders: they would load a module of the new package a second time.
sys.meta_path[:0] = [MovedModules, MovedBaselines]
