"""Import paths of earlier releases work, for Python and for type checkers."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from importlib import import_module

import pytest

import thinwire as tw
from tests.house.house_source import SRC
from thinwire.moved import BASELINES, MOVED, MOVED_COMMANDS, PRIVATE, today

STUBS = SRC / "thinwire-stubs"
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
    sys.modules.pop(name, None)  # Another test may have imported it.
    with pytest.warns(DeprecationWarning, match=f"{name} is now {homes[0].__name__}") as seen:
        module = __import__(name, fromlist=["_"])
    del sys.modules[name], vars(sys.modules[package])[leaf]
    assert seen[0].filename == __file__
    for home in homes:
        own = {n: v for n, v in vars(home).items() if getattr(v, "__module__", "") == home.__name__}
        assert own
        assert all(getattr(module, n) is value for n, value in own.items())
    stub = (STUBS / f"{old.replace('.', '/')}.pyi").read_text()
    assert stub.splitlines() == [f"from {home} import *" for home in sorted(today(name))]


def test_a_private_module_of_a_release_can_be_imported() -> None:
    for old, new in PRIVATE.items():
        with pytest.warns(DeprecationWarning, match="is now"):
            assert import_module(f"thinwire.{old}") is import_module(f"thinwire.{new}")


@pytest.mark.parametrize("package", ["thinwire.cli", "thinwire_cli"])
def test_a_moved_command_can_be_imported(package: str) -> None:
    inside = {"chaos.scenario": "dev.chaos.scenario", "demo.script": "demos.demo.script"}
    for old, new in (MOVED_COMMANDS | inside).items():
        if old.startswith("hub."):
            pytest.importorskip("grpc")
        assert import_module(f"{package}.{old}") is import_module(f"thinwire_cli.{new}")


@pytest.mark.slow
def test_a_moved_program_runs_under_its_old_name() -> None:
    command = [sys.executable, "-m", "thinwire_cli.demo.script", "--help"]
    assert "usage:" in subprocess.check_output(command, text=True)


def test_a_baseline_is_found_in_its_old_module() -> None:
    assert all(getattr(tw.exchange, name) is getattr(tw, name) for name in BASELINES)
    assert not hasattr(tw.exchange, "Chocolate")
    old = pickle.dumps(tw.Choco(), 0).replace(b"research.gossip", b"exchange.gossip")
    assert b"thinwire.exchange.gossip" in old
    assert pickle.loads(old) == tw.Choco()


@pytest.mark.slow
def test_a_stored_baseline_opens_in_a_program_that_has_not_imported_it() -> None:
    program = "from thinwire.base.value import Value; print(Value.from_json({'Marsit': {'K': 3}}))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "Marsit(K=3)\n"


def test_there_is_no_stub_without_an_old_module_and_no_old_name_hides_a_new_one() -> None:
    assert len(list(STUBS.rglob("*.pyi"))) == len(MOVED)
    for old in (*MOVED, *PRIVATE):
        path = SRC / "thinwire" / old.replace(".", "/")
        assert not path.with_suffix(".py").exists()
        assert not (path / "__init__.py").exists()


@pytest.mark.parametrize(("module", "name"), TAUGHT.items())
def test_a_module_that_the_docs_name_is_an_attribute_and_does_not_warn(module, name) -> None:
    assert callable(getattr(getattr(tw, module), name))


@pytest.mark.slow
def test_mypy_knows_the_old_modules(tmp_path) -> None:
    pytest.importorskip("mypy")
    program = tmp_path / "old.py"
    program.write_text(
        "from thinwire.keys import Key\nfrom thinwire.units import format_size\n"
        "reveal_type(format_size(Key(0).seed))\n"
    )
    # Without torch, which takes mypy minutes to read.
    config = tmp_path / "mypy.ini"
    config.write_text("[mypy]\n[mypy-torch.*,numpy.*,numba.*]\nfollow_imports = skip\n")
    done = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "--config-file", config, program],
        cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(SRC)}, capture_output=True, text=True,
        check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout
    assert 'Revealed type is "str"' in done.stdout.replace("builtins.", "")
