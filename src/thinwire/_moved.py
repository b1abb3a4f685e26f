"""Keeps the module names of earlier releases importable, for programs and for pickles.

One import hook reads the tables below. A key is a module's old name inside `thinwire`, and also
covers its submodules. The longest matching key wins. Type checkers do not run the hook, so they
know only the current names.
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

ALIASES: dict[str, str] = {
    "exchange": "algorithm.exchange",
    "topology": "algorithm.topology",
    "wire": "algorithm.serialization",
    "cli.bench": "cli.dev.bench",
    "cli.chaos": "cli.dev.chaos",
    "cli.demo": "cli.demos.demo",
    "cli.gpu": "cli.dev.gpu",
    "cli.hub.demo": "cli.demos.hub",
    "cli.hub.processes": "cli.demos.hub.processes",
    "cli.report_figures": "cli.report.figures",
    "cli.simulate": "cli.research.simulate",
    "cli.topology": "cli.research.topology",
    "cli.train": "cli.research.train",
}
"""Old names that import without a warning: documented module paths, and the commands."""
RENAMED: dict[str, str] = {
    "bucket": "local_steps.store_rounds",
    "bucket.calls": "coordination.store.calls",
    "bucket.driver": "coordination.store.driver",
    "bucket.layout": "coordination.store.layout",
    "bucket.link_probe": "coordination.store.link_probe",
    "compress": "algorithm.compress",
    "connected": "sync.connect",
    "ddp": "script",
    "exchange.marsit": "algorithm.baselines.marsit",
    "gradients": "sync.gradients",
    "internals": "base.private_apis",
    "moved": "_moved",
    "names": "_api",
    "optimizer": "local_steps.optimizer",
    "outer": "algorithm.outer",
    "presets": "algorithm.presets",
    "process": "local_steps.process_group",
    "replica": "local_steps.worker",
    "replica.changes": "local_steps.worker.writes.changes",
    "replica.frozen": "local_steps.worker.writes.frozen",
    "research": "algorithm.baselines",
    "runtime": "local_steps.runtime",
    "simulate": "local_steps.simulate",
    "snapshots.beside": "local_steps.worker.model_files",
    "transport.barriers": "transport.ranks.barriers",
    "transport.base": "transport.ranks.base",
    "transport.board": "transport.ranks.board",
    "transport.emulated": "transport.ranks.emulated",
    "transport.groups": "transport.ranks.groups",
    "transport.lanes": "transport.ranks.lanes",
    "transport.lines": "transport.ranks.lines",
    "transport.network": "transport.ranks.network",
    "transport.places": "transport.ranks.places",
    "transport.private": "transport.ranks.private",
    "transport.process_group": "transport.ranks.process_group",
    "transport.run": "transport.ranks.run",
    "transport.waits": "transport.ranks.waits",
    "transport.work": "transport.ranks.work",
}
"""Old names that import with a warning. They existed in 0.1.0, or pickles of public classes have
them. Other private modules move without an entry."""
MOVED: dict[str, tuple[str, ...]] = {
    "advice": ("local_steps.worker.summary", "base.log", "base.heap", "local_steps.worker.unsent"),
    "agreed": (
        "local_steps.runtime.agreed_model",
        "local_steps.runtime.agreed_block",
        "local_steps.runtime.agreed_loads",
        "local_steps.runtime.agreed_reads",
        "local_steps.runtime.modes",
        "local_steps.runtime.finish",
    ),
    "attached": ("trainers.attach",),
    "between_rounds": ("local_steps.runtime.consistency",),
    "buffers": ("local_steps.worker.buffers",),
    "busiest": ("base.busiest",),
    "checkpoint": ("local_steps.runtime.state_dict",),
    "elastic.bucket": ("local_steps.store_rounds.group",),
    "elastic.listed": ("local_steps.store_rounds.protocol",),
    "elastic.published": ("local_steps.store_rounds.reader",),
    "elastic.rounds": ("elastic.attempts",),
    "encryption": ("base.encryption",),
    "exchange.agree": ("algorithm.exchange.consensus",),
    "exchange.edge_gossip": ("algorithm.baselines.gossip",),
    "exchange.listed": ("algorithm.exchange.partial_gather",),
    "exchange.shares": ("algorithm.exchange.bound",),
    "files": ("base.files",),
    "fragments": ("algorithm.fragments",),
    "host": ("base.host",),
    "in_place": ("algorithm.in_place",),
    "joining": ("local_steps.runtime.handshake",),
    "kernels.gpu.sift": ("kernels.gpu.select",),
    "keys": ("base.rng",),
    "lightning.averages": ("trainers.lightning.averages",),
    "lightning.own_files": ("trainers.lightning.own_files",),
    "lightning.strategy": ("trainers.lightning.strategy",),
    "link": ("base.link",),
    "membership": ("local_steps.worker.membership", "local_steps.worker.connect"),
    "model": (
        "local_steps.worker.parameters",
        "local_steps.worker.writes.changes",
        "local_steps.worker.buffers",
    ),
    "nonfinite": ("algorithm.nonfinite",),
    "own_state": ("trainers.rank_state", "trainers.accelerate", "trainers.per_rank"),
    "piecewise": ("base.piecewise",),
    "round": ("algorithm.one_round",),
    "rounds": ("local_steps.runtime.round",),
    "runner": ("local_steps.runtime.runner",),
    "runs.join": ("runs.merge",),
    "settings": ("local_steps.worker.settings",),
    "shell": ("local_steps.optimizer",),
    "simulate.overlap": ("local_steps.simulate.plan",),
    "site": ("local_steps.worker.site",),
    "stats": ("algorithm.stats",),
    "store": ("base.store",),
    "text": ("base.text",),
    "timed": ("local_steps.runtime.clock",),
    "topology.graph": ("algorithm.topology.static",),
    "units": ("base.units",),
    "worker": ("local_steps.worker.worker",),
}
"""Single modules of 0.1.0, which also import with a warning. A split module has several targets."""
BASELINES = ("Choco", "DPSGD", "DeepSqueeze", "EdgeGossip", "Marsit")
"""Classes of `thinwire.algorithm.baselines` that programs and pickles look for in old modules."""
OLD_HOMES_OF_BASELINES = ("thinwire.exchange", "thinwire.exchange.gossip")
_TARGETS = {old: (new,) for old, new in (ALIASES | RENAMED).items()} | MOVED


def import_baselines() -> ModuleType:
    """Imports and returns `thinwire.algorithm.baselines`, which the core does not import."""
    return import_module("thinwire.algorithm.baselines")


def _baseline(module: str, name: str) -> object:
    """The `__getattr__` of a module that once defined baselines."""
    if name not in BASELINES:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return getattr(import_baselines(), name)


def _key_of(name: str) -> str:
    """Returns the longest key that covers a module's name, or "" if the module has not moved."""
    package, _, key = name.partition(".")
    while key and key not in _TARGETS:
        key = key.rpartition(".")[0]
    return key if package == "thinwire" else ""


def today(name: str) -> tuple[str, ...]:
    """Returns the current names of a module: several if it was split, none if it has not moved.

    Example:
        >>> today("thinwire.wire.body"), today("thinwire.errors")
        (('thinwire.algorithm.serialization.body',), ())
    """
    key = _key_of(name)
    submodule = name.removeprefix(f"thinwire.{key}")
    return tuple(f"thinwire.{target}{submodule}" for target in _TARGETS.get(key, ()))


class MovedModules:
    """Finds and loads a module by a name that it had in an earlier release."""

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
        """Replaces the empty module with the current one, or fills it from several."""
        name = module.__name__
        homes = [import_module(home) for home in today(name)]
        if _key_of(name) not in ALIASES:
            from thinwire.base.warning import with_name

            text = f"{name} is now {', '.join(today(name))}"
            # Python leaves the frames of its import system out when it counts.
            warnings.warn(with_name("older-version", text), DeprecationWarning, stacklevel=2)
        if name in OLD_HOMES_OF_BASELINES:
            # Set here, because the exchanges must not import the baselines, which import them.
            vars(homes[0])["__getattr__"] = partial(_baseline, name)
        if len(homes) == 1:
            sys.modules[name] = homes[0]
            return
        for home in reversed(homes):
            vars(module).update({n: v for n, v in vars(home).items() if not n.startswith("__")})

    @staticmethod
    def get_code(name: str) -> CodeType:
        """Returns the code that `python -m` runs for a module's earlier name."""
        run = f"from runpy import run_module; run_module({today(name)[0]!r}, run_name='__main__')"
        return compile(run, name, "exec")


# Before the usual finders, which would load the submodules of an alias a second time.
sys.meta_path.insert(0, MovedModules)
