"""Import paths of earlier releases work, in programs and in pickles."""

from __future__ import annotations

import pickle
import subprocess
import sys
import warnings
from importlib import import_module
from types import ModuleType

import pytest

import thinwire as tw
from tests.repository.house.house_source import SRC
from thinwire._moved import ALIASES, BASELINES, MOVED, RENAMED, today

PICKLED = {
    "bucket.group": "Bucket",
    "compress.base": "Compressor Identity",
    "compress.by_tensor": "ByTensor",
    "compress.levels": "Levels Rotated",
    "compress.qsgd": "QSGD Ternary",
    "compress.randk": "RandK",
    "compress.sign": "Sign TwoLevel",
    "compress.topk": "TopK",
    "connected.run": "Run",
    "exchange.allreduce": "AllReduce",
    "exchange.asynchronous": "Asynchronous",
    "exchange.auto": "Auto",
    "exchange.base": "Exchange Feedback NoFeedback",
    "exchange.bound": "DropAbove",
    "exchange.gather": "Gather",
    "exchange.gossip": "Gossip",
    "exchange.hub": "ByWeight Exact FixedN Hub LiveCount PerWorker Staleness Stream",
    "exchange.ring": "Ring",
    "exchange.server": "Server",
    "exchange.sharded": "Sharded",
    "gradients.hook": "GradientHookState",
    "optimizer": "LocalSGD",
    "outer": "Adopt Average DelayedNesterov Evened Isotropic Nesterov Outer",
    "presets": "Preset",
    "replica.membership": "Seat",
    "research.gossip": "DPSGD Choco DeepSqueeze EdgeGossip",
    "research.marsit": "Marsit",
    "simulate.lockstep": "LockStep",
    "topology.base": "Topology",
    "topology.changing": "OnePeerExponential RandomMatching",
    "topology.static": "Complete Exponential Graph Hypercube RingGraph Star Torus",
    "transport.emulated": "Paced",
    "transport.private": "Private",
}
"""Each moved module that defined public classes in a release, with the names of those classes."""
TAUGHT = {
    "flat": "read",
    "huggingface": "ThinwireCallback",
    "ledger": "conservation_error",
    "value": "Timed",
}


@pytest.mark.parametrize("old", MOVED)
def test_an_old_module_warns_and_has_the_names_of_todays(old: str) -> None:
    name = f"thinwire.{old}"
    homes = [import_module(home) for home in today(name)]
    package, _, leaf = name.rpartition(".")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Its package may have moved, too.
        import_module(package)
    sys.modules.pop(name, None)  # Another test may have imported it.
    with pytest.warns(DeprecationWarning, match=f"{name} is now {homes[0].__name__}") as seen:
        module = __import__(name, fromlist=["_"])
    del sys.modules[name], vars(sys.modules[package])[leaf]
    assert seen[0].filename == __file__
    for home in homes:
        own = {n: v for n, v in vars(home).items() if getattr(v, "__module__", "") == home.__name__}
        assert own
        assert all(getattr(module, n) is value for n, value in own.items())


def import_anew(name: str) -> ModuleType:
    sys.modules.pop(name, None)  # Another test may have imported it.
    return import_module(name)


def test_a_renamed_module_warns_and_is_the_current_module() -> None:
    for old, new in (RENAMED | {"compress.topk": "algorithm.compress.topk"}).items():
        with pytest.warns(DeprecationWarning, match="is now"):
            assert import_anew(f"thinwire.{old}") is import_module(f"thinwire.{new}")


def test_an_alias_and_its_submodules_import_without_a_warning() -> None:
    inside = {
        "cli.chaos.scenario": "cli.dev.chaos.scenario",
        "exchange.base": "algorithm.exchange.base",
        "wire.body": "algorithm.serialization.body",
    }
    for old, new in (ALIASES | inside).items():
        assert import_anew(f"thinwire.{old}") is import_module(f"thinwire.{new}")


@pytest.mark.filterwarnings("ignore:.* is now .*:DeprecationWarning")
@pytest.mark.parametrize(("module", "names"), PICKLED.items())
def test_a_pickle_finds_a_public_class_in_its_released_module(module: str, names: str) -> None:
    for name in names.split():
        assert pickle.loads(f"cthinwire.{module}\n{name}\n.".encode()) is getattr(tw, name)


@pytest.mark.slow
def test_a_moved_program_runs_under_its_old_name() -> None:
    command = [sys.executable, "-m", "thinwire.cli.demo.script", "--help"]
    assert "usage:" in subprocess.check_output(command, text=True)


def test_a_baseline_is_found_in_its_old_module() -> None:
    assert all(getattr(tw.exchange, name) is getattr(tw, name) for name in BASELINES)
    assert not hasattr(tw.exchange, "Chocolate")
    old = pickle.dumps(tw.Choco(), 0).replace(b"algorithm.baselines.gossip", b"exchange.gossip")
    assert b"thinwire.exchange.gossip" in old
    assert pickle.loads(old) == tw.Choco()


@pytest.mark.slow
def test_a_stored_baseline_opens_in_a_program_that_has_not_imported_it() -> None:
    program = "from thinwire.base.value import Value; print(Value.from_json({'Marsit': {'K': 3}}))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "Marsit(K=3)\n"


def test_no_old_name_hides_a_new_one() -> None:
    for old in (*ALIASES, *MOVED, *RENAMED):
        path = SRC / "thinwire" / old.replace(".", "/")
        assert not path.with_suffix(".py").exists()
        assert not (path / "__init__.py").exists()


@pytest.mark.parametrize(("module", "name"), TAUGHT.items())
def test_a_module_that_the_docs_name_is_an_attribute_and_does_not_warn(module, name) -> None:
    assert callable(getattr(getattr(tw, module), name))
