"""No module imports itself through others, and join mode loads only what it uses."""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from bench.rented import Run, within
from tests.repository.house.house_source import (
    PACKAGE,
    SRC,
    dotted_name,
    files,
    imports,
    nodes_of,
    tree_of,
)

Graph = dict[str, set[str]]

MODULES = {
    ".".join(path.relative_to(SRC).with_suffix("").parts).removesuffix(".__init__"): path
    for path in files()
}
TABLES = {PACKAGE, f"{PACKAGE}._api"}
"""They look up any public name for a program, so they count as importing every module."""
COMPUTED = {
    f"{PACKAGE}.kernels": {f"{PACKAGE}.kernels.{name}" for name in ("reference", "cpu", "gpu")},
}
"""What a module imports of this project by a name that it computes."""
COMPUTED_FOREIGN = {
    "thinwire.base.private_apis.torch", "thinwire.base.private_apis.numba", "thinwire.runs.log",
    "thinwire.trainers.lightning", "thinwire.trainers.lightning.strategy",
    "thinwire.script.libraries.lightning", "thinwire.script.startup.sitecustomize",
    "thinwire.cli.hub", "thinwire.cli.plan.measure", "thinwire.cli.local_group",
}  # fmt: skip
"""Modules that compute the name of another library, or import what their caller names."""


def names_in_calls(tree: ast.AST, module: str) -> Iterator[str | None]:
    """Yields the name in each call of `import_module` or `__import__`; None for a computed one."""
    for node in nodes_of(tree):
        if not isinstance(node, ast.Call):
            continue
        if dotted_name(node.func).rpartition(".")[2] not in ("import_module", "__import__"):
            continue
        name = node.args[0]
        if isinstance(name, ast.Constant):
            yield name.value
        elif isinstance(name, ast.JoinedStr):
            text = ast.unparse(name)[2:-1].replace("{__name__}", module)
            yield None if "{" in text else text
        else:
            yield None


def modules_run_by(name: str, importer: str) -> set[str]:
    """Returns the modules that an import of this dotted name needs.

    These are the module itself, and the packages on the way to it that the importer is not inside.
    """
    parts = name.split(".")
    prefixes = (".".join(parts[:end]) for end in range(1, len(parts) + 1))
    found = [prefix for prefix in prefixes if prefix in MODULES]
    on_the_way = {package for package in found if not f"{importer}.".startswith(f"{package}.")}
    return (on_the_way | set(found[-1:])) - {importer}


def imported_by(module: str, tree: ast.AST) -> set[str]:
    """Returns what a module imports of this project: anywhere, also only for type checkers."""
    is_package = MODULES[module].name == "__init__.py"
    package = module if is_package else module.rpartition(".")[0]
    names = {*imports(tree, package), *filter(None, names_in_calls(tree, module))}
    names |= COMPUTED.get(module, set())
    return {found for name in names for found in modules_run_by(name, module)}


def cycle_in(graph: Graph) -> list[str]:
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return error.args[1][::-1]
    return []


@pytest.fixture(scope="module")
def graph() -> Graph:
    found = {module: imported_by(module, tree_of(path)) for module, path in MODULES.items()}
    library = {module for module in MODULES if not module.startswith("thinwire.cli")}
    for table in TABLES:
        found[table] |= library - TABLES
    return found


def test_no_module_imports_itself_through_others(graph: Graph) -> None:
    assert len(graph) > 300
    assert cycle_in(graph) == []


def test_every_import_by_a_computed_name_is_accounted_for() -> None:
    found = {m for m, path in MODULES.items() if None in names_in_calls(tree_of(path), m)}
    assert found == TABLES | COMPUTED.keys() | COMPUTED_FOREIGN


@pytest.mark.parametrize(
    "source",
    [
        "def f():\n    import_module('thinwire.algorithm.baselines')",
        "importlib.import_module('thinwire.algorithm.compress.topk')",
        "__import__('thinwire.algorithm.outer')",
        "def f():\n    from thinwire.algorithm.exchange import Gather",
        "if TYPE_CHECKING:\n    from thinwire.algorithm.outer import Outer",
        "from . import schedules",
        "from thinwire import TopK",
        "from thinwire._api import TopK",
    ],
)
def test_a_cycle_is_seen(graph: Graph, source: str) -> None:
    module = "thinwire.base.value"
    assert module in cycle_in(graph | {module: imported_by(module, ast.parse(source))})


def test_an_import_runs_the_packages_on_its_way_but_not_those_around_the_importer() -> None:
    found = modules_run_by("thinwire.kernels.cpu.cache.HOME", "thinwire.kernels.meanwhile")
    assert found == {"thinwire.kernels.cpu", "thinwire.kernels.cpu.cache"}
    call = ast.parse('import_module(f"{__name__}.gpu")')
    assert list(names_in_calls(call, "thinwire.kernels")) == ["thinwire.kernels.gpu"]


NOT_IN_JOIN_MODE = ("thinwire.hub", "thinwire.elastic", "thinwire.snapshots", "thinwire.cli.hub")
LOG_IMPORTS = """
import re
import sys

class LogImports:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name.startswith("thinwire"):
            with open({log!r}, "a") as log:
                log.write(name + "\\n")

sys.meta_path.insert(0, LogImports)
"""
"""A sitecustomize.py that logs the imports of every process, however it ends."""
SCRIPT = """
import torch
import thinwire as tw

tw.TopK  # A script may use public names, too.
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for x in torch.utils.data.DataLoader(torch.randn(96, 4), 4, shuffle=True):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "checkpoint.pt")
"""


@pytest.mark.network
@pytest.mark.skipif(sys.platform != "linux", reason="process groups")
def test_join_mode_loads_nothing_of_the_hub_elastic_groups_or_snapshots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("grpc")
    log = tmp_path / "imports.log"
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    (tmp_path / "sitecustomize.py").write_text(LOG_IMPORTS.format(log=str(log)))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    with Run(tmp_path, 2, port=True, options=("--H", "2")) as run:
        machines = [run.machine(m, command=[sys.executable, str(script)]) for m in (0, 1)]
        for machine in machines:
            machine.start(loops=False)
        assert within(180, lambda: all(machine.has_ended for machine in machines))
        assert [machine.codes for machine in machines] == [[0], [0]], machines[0].log
        assert any((run.folder / "state").iterdir()), "a model checkpoint was stored"
    loaded = log.read_text().split()
    # The log has both launchers and both scripts.
    assert loaded.count("thinwire.cli.run") >= 2
    assert loaded.count("thinwire.script.join_mode.world") >= 2
    assert sorted({name for name in loaded if name.startswith(NOT_IN_JOIN_MODE)}) == []


def test_the_modules_of_join_mode_lead_to_no_hub_elastic_group_or_snapshot(graph: Graph) -> None:
    """This also covers what one run does not reach, such as trainers and error paths."""
    entries = (
        "thinwire.script",
        "thinwire.local_steps.store_rounds",
        "thinwire.cli.run",
        "thinwire.cli.join",
    )
    waiting = [module for module in graph if module.startswith(entries)]
    reached: set[str] = set()
    while waiting:
        reached.add(module := waiting.pop())
        waiting.extend(graph[module] - reached - TABLES)
    assert "thinwire.trainers.attach" in reached
    assert sorted(module for module in reached if module.startswith(NOT_IN_JOIN_MODE)) == []


ADAPTERS = ("thinwire.sync.connect", "thinwire.sync.common")
"""They adapt a user's loop to the synchronous core, so they read options and use tensor helpers."""
SYNCHRONOUS_CORE = [
    m for m in MODULES if m.startswith("thinwire.sync") and not m.startswith(ADAPTERS)
]


def test_the_synchronous_core_leads_to_no_script_trainer_or_round(graph: Graph) -> None:
    waiting = list(SYNCHRONOUS_CORE)
    reached: set[str] = set()
    while waiting:
        reached.add(module := waiting.pop())
        waiting.extend(graph[module] - reached - TABLES)
    inside = {module.removeprefix("thinwire.") for module in reached}
    rooms = (
        "script",
        "trainers",
        "local_steps",
        "sync.connect",
        "sync.common",
        "algorithm.exchange",
    )
    assert "sync.gradients.codec" in inside
    assert sorted(module for module in inside if module.startswith(rooms)) == []


def test_the_synchronous_core_has_no_global_state_and_reads_no_options() -> None:
    for module in SYNCHRONOUS_CORE:
        tree = tree_of(MODULES[module])
        values = [getattr(node, "value", None) for node in tree.body]
        assert not any(isinstance(v, ast.List | ast.Dict | ast.Set) for v in values), module
        assert not any(isinstance(node, ast.Global) for node in nodes_of(tree)), module
        assert "thinwire.base.command" not in imported_by(module, tree), module


def test_the_benchmarks_import_only_modules_and_names_that_exist() -> None:
    """Most benchmarks take too long for CI, which then never imports them."""
    root = SRC.parent
    missing = []
    for path in (root / "bench").rglob("*.py"):
        for node in ast.walk(tree_of(path)):
            if not (isinstance(node, ast.ImportFrom) and node.module.split(".")[0] == "bench"):
                continue
            place = root.joinpath(*node.module.split("."))
            file = place / "__init__.py" if place.is_dir() else place.with_suffix(".py")
            known = {*re.findall(r"\w+", file.read_text()), *(p.stem for p in place.glob("*"))}
            missing += [(path.name, each.name) for each in node.names if each.name not in known]
    assert missing == []
