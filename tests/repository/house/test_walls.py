"""The house stands as docs/architecture.md draws it: arrows point down; core rooms are pure."""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Callable, Iterable
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from tests.repository.house.house_source import (
    LEVEL,
    PACKAGES,
    ROOMS,
    SRC,
    dotted_name,
    existing,
    files,
    imports,
    module_of,
    offences,
    own_imports,
    room_of,
    tree_of,
)

LIVE = (
    "base.command", "base.machine_name", "base.network", "base.platforms.keeper",
    "base.platforms.linux", "base.global_rngs",
    "base.platforms.posix", "base.platforms.posix_tree", "base.platforms.windows",
    "base.platforms.windows_tree", "base.system", "coordination.machine.backup",
    "coordination.machine.inputs", "script.ddp_mode.arrivals", "script.ddp_mode.inputs",
    "elastic.address", "elastic.quorum", "hub",
    "hub.endpoint", "hub.executor", "hub.group", "hub.server", "hub.service", "kernels.meanwhile",
    "local_steps.process_group.group", "local_steps.runtime.clock", "local_steps.runtime.pacer",
    "local_steps.runtime.progress", "local_steps.store_rounds.cache_folder",
    "local_steps.worker.machines", "local_steps.worker.miniature", "local_steps.worker.probe",
    "runs.log", "script.checks.saves", "script.closing.vote", "script.ddp_mode.takeover",
    "script.ending", "script.in_step", "script.join_mode.optimizers.ddp",
    "script.join_mode.process.first_plan", "script.join_mode.process.machine",
    "script.join_mode.process.probe", "script.join_mode.progress.reporter",
    "script.join_mode.watch.generators", "script.join_mode.watch.lineage", "script.site_steps",
    "script.startup.sitecustomize", "script.startup.thinwire_startup", "snapshots.draws",
    "sync.connect.loops", "sync.connect.replica", "sync.connect.rng", "sync.connect.run",
    "sync.connect.session", "trainers.order", "transport.listener", "transport.listener.acceptor",
    "transport.listener.connection", "transport.listener.listener", "transport.listener.login",
    "transport.listener.stream", "transport.listener.switchboard", "transport.peers.dialer",
    "transport.peers.tcp",
    "transport.ranks.board", "transport.ranks.emulated", "transport.ranks.groups",
    "transport.ranks.lanes", "transport.ranks.lines", "transport.ranks.places",
    "transport.ranks.process_group", "transport.ranks.waits", "transport.ranks.work", "version",
)  # fmt: skip
"""What lives: it reads the clock that it hands to the hub's core as an argument, dials a hub from
this process, keeps the program's own draws, or asks how the program was launched."""
CORE = [
    path for path in files() if room_of(module_of(path)) != "cli" and module_of(path) not in LIVE
]


def upward(room: str, imported: set[str]) -> list[str]:
    """Those of the imported modules that stand above `room`."""
    return sorted(m for m in imported if LEVEL[room_of(m)] > LEVEL[room])


def findings(check: Callable[[Path], list[str]], paths: list[Path]) -> dict[str, list[str]]:
    """Returns what a check finds in each file, without the files in which it finds nothing."""
    return {str(path.relative_to(SRC)): found for path in paths if (found := check(path))}


def test_arrows_point_down_only() -> None:
    assert {room_of(module_of(path)) for path in files()} - LEVEL.keys() == set()
    assert findings(lambda path: upward(room_of(module_of(path)), own_imports(path)), files()) == {}


def test_the_source_is_one_package_whose_subpackages_import_in_one_direction() -> None:
    assert {path.parent.name for path in SRC.glob("*/__init__.py")} == {"thinwire"}
    assert {path.parent.name for path in SRC.glob("thinwire/*/__init__.py")} == set(PACKAGES)
    tops = (room.partition(".")[0] for rooms in ROOMS for room in rooms)
    order = [PACKAGES.index(top) for top in tops if top in PACKAGES]
    assert order == sorted(order)


def test_no_core_module_imports_a_program_of_the_command_line() -> None:
    core = [path for path in files() if room_of(module_of(path)) != "cli"]
    guilty = {module_of(path) for path in core for m in own_imports(path) if room_of(m) == "cli"}
    assert guilty == set()
    assert room_of(existing("cli.demos.demo.train.Digits")) == "cli"
    demo = SRC / "thinwire" / "cli" / "demos" / "demo" / "__init__.py"
    assert "cli.demos.demo.train" in own_imports(demo), "in functions, too"


def test_the_product_imports_no_demo_and_nothing_for_developers_or_research() -> None:
    def apart(module: str) -> bool:
        return f"{module}.".startswith(
            ("cli.demos.", "cli.dev.", "cli.research.", "algorithm.baselines.")
        )

    product = [path for path in files() if not apart(module_of(path))]
    found = {(module_of(path), m) for path in product for m in own_imports(path) if apart(m)}
    # The table of commands and that of public names list everything.
    assert {pair for pair in found if pair[0] not in ("cli", "_api")} == {
        ("cli.doctor", "cli.dev.gpu"),  # only with --gpu
        ("algorithm.presets", "algorithm.baselines"),  # The papers' presets are public.
        ("algorithm.presets", "algorithm.baselines.gossip"),
    }


def made_twice(tree: ast.Module) -> list[str]:
    """Names that a module makes more than once: whoever reads the first is misled."""
    made: Counter[str] = Counter()
    for node in tree.body:
        targets = node.targets if isinstance(node, ast.Assign) else [getattr(node, "target", node)]
        made.update(getattr(target, "id", getattr(target, "name", "")) for target in targets)
    return sorted(name for name, times in made.items() if name and times > 1)


def test_a_module_makes_each_name_once() -> None:
    assert findings(lambda path: made_twice(tree_of(path)), files()) == {}


OWNERS = {
    "Worker": "local_steps.worker.worker",
    "Round": "local_steps.runtime.round",
    "RoundRunner": "local_steps.runtime.runner",
}
"""The classes whose attributes no other module assigns, and their modules."""
USUAL_NAMES = {"Worker": {"worker", "speaker"}, "Round": {"round"}, "RoundRunner": {"runner"}}


def last_name(node: ast.AST) -> str:
    """`runner` of `self._known()._runner`; "" of anything but a name or an attribute."""
    return str(getattr(node, "attr", getattr(node, "id", ""))).lstrip("_")


def assigned_on(owner: str, tree: ast.AST) -> list[str]:
    """The attributes that a module sets on instances of a class, as far as names show them."""
    names, nodes = set(USUAL_NAMES[owner]), list(ast.walk(tree))
    for node in nodes:
        if isinstance(node, ast.arg) and node.annotation:
            if owner in ast.unparse(node.annotation).split(" | "):
                names.add(node.arg)
        elif isinstance(node, ast.Assign):
            made = dotted_name(getattr(node.value, "func", node)).split(".")[0] == owner
            if made or last_name(node.value) in USUAL_NAMES[owner] - {"round"}:
                names.update(map(last_name, node.targets))
    found = [
        (node.value, node)
        for node in nodes
        if isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load)
    ] + [
        (node.args[0], node)
        for node in nodes
        if isinstance(node, ast.Call) and dotted_name(node.func) == "setattr"
    ]
    return [ast.unparse(node) for held, node in found if last_name(held) in names - {""}]


@pytest.mark.parametrize("owner", OWNERS)
def test_no_other_module_assigns_an_attribute_of(owner: str) -> None:
    core = [path for path in files() if room_of(module_of(path)) != "cli"]
    found = {module_of(path): assigned_on(owner, tree_of(path)) for path in core}
    del found[OWNERS[owner]]
    assert {module: names for module, names in found.items() if names} == {}


@pytest.mark.parametrize(
    ("owner", "source"),
    [
        ("Worker", "self._worker.ahead = True"),
        ("Worker", "own = optimizer.worker\nown.lr *= 2"),
        ("Round", "a, round.report = b"),
        ("Round", "def f(late: Round | None):\n    late.left -= 1"),
        ("Round", "empty = Round.of(worker)\nempty.note = None"),
        ("RoundRunner", "self._known().runner.local = 0"),
        ("RoundRunner", "setattr(runner, name, value)"),
    ],
)
def test_an_assigned_attribute_is_seen(owner: str, source: str) -> None:
    assert len(assigned_on(owner, ast.parse(source))) == 1
    assert assigned_on(owner, ast.parse("self.round = round\nrunner.on_wait.append(f)")) == []


def test_the_questions_about_writes_have_one_entry() -> None:
    outside = [
        path for path in files() if not module_of(path).startswith("local_steps.worker.writes")
    ]
    imported = {module for path in outside for module in own_imports(path)}
    assert {m for m in imported if m.startswith("local_steps.worker.writes")} == {
        "local_steps.worker.writes"
    }


def test_a_name_made_twice_is_seen() -> None:
    tree = ast.parse("A = 1\nB: int = 2\ndef f(): ...\nA = 2\nclass B: ...\nx, y = 1, 2")
    assert made_twice(tree) == ["A", "B"]


def test_an_arrow_that_points_up_is_seen() -> None:
    assert upward("algorithm.outer", {"errors", "algorithm.compress.topk", "kernels"}) == [
        "algorithm.compress.topk"
    ]
    assert upward(
        "algorithm.exchange", {"algorithm.serialization.body", "local_steps.runtime.round", ""}
    ) == ["", "local_steps.runtime.round"]
    local = ast.parse(
        "def f():\n    from thinwire.cli import main\n    import thinwire.algorithm.one_round"
    )
    assert set(imports(local, "thinwire")) == {"thinwire.cli.main", "thinwire.algorithm.one_round"}
    relative = ast.parse("from . import flat\nfrom .wire import body\nfrom .. import algorithm")
    assert set(imports(relative, "thinwire.kernels")) == {
        "thinwire.kernels.flat",
        "thinwire.kernels.wire.body",
        "thinwire.algorithm",
    }
    assert existing("algorithm.serialization.body.pack") == "algorithm.serialization.body"
    assert existing("LocalSGD") == ""


def test_the_walk_sees_the_imports_that_are_there() -> None:
    assert {"algorithm.exchange", "algorithm.outer"} <= own_imports(
        SRC / "thinwire" / "algorithm" / "one_round.py"
    )
    assert "algorithm.compress.base" in own_imports(
        SRC / "thinwire" / "algorithm" / "compress" / "topk.py"
    )
    assert len(files()) > 40


IN_SCRIPT = ("ddp_mode", "join_mode"), ("libraries",), ("wrapper",), ("prefix", "startup")
"""The parts of script/ above its follower, lowest first."""


def test_the_follower_of_scripts_has_no_circle_and_no_arrow_up() -> None:
    def level(module: str) -> int:
        part = module.split(".")[1]
        return next((n for n, parts in enumerate(IN_SCRIPT, 1) if part in parts), 0)

    def inside(modules: Iterable[str]) -> set[str]:
        return {module for module in modules if module.startswith(("script.", "trainers."))}

    arrows = {module_of(p): inside(own_imports(p)) for p in files() if inside([module_of(p)])}
    TopologicalSorter(arrows).prepare()
    pairs = [(a, b) for a in arrows for b in arrows[a] if room_of(a) == room_of(b) == "script"]
    assert len(pairs) > 50
    assert [(a, b) for a, b in pairs if level(b) > level(a)] == []
    assert [p for p in pairs if {m.split(".")[1] for m in p} == {"ddp_mode", "join_mode"}] == []


ROOMS_OF_JOIN_MODE = {
    "coordination": ("store", "machine", "plans", "state", "membership"),
    "local_steps.join_protocol": ("state", "model", "rounds"),
    "sync": (
        "gradients", "reducer", "harm", "costs", "group", "state", "membership", "manager",
        "shared_map", "stepper", "common", "connect",
    ),
    "script.join_mode": (
        "launcher", "requested", "watch", "split", "data", "process", "progress", "optimizers",
        "synchronous",
        "stepping", "trial", "world",
    ),
}  # fmt: skip
"""Lowest first, as each package's docstring lists them."""


@pytest.mark.parametrize("package", ROOMS_OF_JOIN_MODE)
def test_the_rooms_of_join_mode_import_in_one_direction(package: str) -> None:
    def levels(modules: Iterable[str]) -> dict[str, int]:
        inside = {m: m.removeprefix(f"{package}.") for m in modules if m.startswith(f"{package}.")}
        rooms = ROOMS_OF_JOIN_MODE[package]
        return {module: rooms.index(rest.split(".")[0]) for module, rest in inside.items()}

    imported = {module_of(path): own_imports(path) for path in files()}
    own = levels(imported)
    arrows = [(a, b, up - own[a]) for a in own for b, up in levels(imported[a]).items()]
    assert len(arrows) > 40
    assert [(a, b) for a, b, rise in arrows if rise > 0] == []
    TopologicalSorter({module: levels(imported[module]) for module in own}).prepare()


def test_the_protocol_of_join_mode_knows_no_script_loader_or_trainer() -> None:
    protocol = ("coordination", "local_steps.join_protocol")
    paths = [path for path in files() if room_of(module_of(path)) in protocol]
    rooms = {room_of(module) for path in paths for module in own_imports(path)}
    assert not rooms & {"script", "trainers"}
    foreign = ("torch.utils.data", "transformers", "lightning", "accelerate")
    assert [
        m for p in paths for m in imports(tree_of(p), "thinwire") if m.startswith(foreign)
    ] == []


def test_no_two_classes_of_join_mode_share_a_name() -> None:
    homes = (
        "coordination.machine.",
        "coordination.membership.",
        "coordination.plans.",
        "coordination.state.",
        "local_steps.join_protocol.",
        "script.join_mode.",
        "script.libraries.windows.",
        "cli.join.",
        "local_steps.store_rounds.metadata",
    )
    trees = (tree_of(path) for path in files() if module_of(path).startswith(homes))
    names = Counter(n.name for tree in trees for n in tree.body if isinstance(n, ast.ClassDef))
    assert len(names) > 100
    assert [name for name, count in names.items() if count > 1] == []


def test_rooms_form_no_circle() -> None:
    arrows: dict[str, set[str]] = {}
    for path in files():
        room = room_of(module_of(path))
        arrows.setdefault(room, set()).update({room_of(m) for m in own_imports(path)} - {room})
    order = list(TopologicalSorter(arrows).static_order())
    assert order.index("errors") < order.index("algorithm.exchange") < order.index("script")
    with pytest.raises(CycleError):
        list(TopologicalSorter({**arrows, "errors": {"algorithm"}}).static_order())


def test_a_core_room_touches_no_socket_clock_screen_or_global_draw() -> None:
    assert findings(lambda path: offences(tree_of(path), "thinwire"), CORE) == {}


@pytest.mark.parametrize(
    "line",
    [
        "import socket",
        "from time import monotonic",
        "def f():\n    import random",
        "import numpy.random",
        "torch.manual_seed(0)",
        "torch.rand(3)",
        "x.normal_()",
        "torch.randperm(n)",
        "np.random.rand(3)",
        "np.random.default_rng(0)",
        "torch.zeros(3, dtype=torch.float64)",
        "print(1)",
        "os.environ.get('A')",
        "os.getenv('A')",
    ],
)
def test_an_offence_is_seen(line: str) -> None:
    assert len(offences(ast.parse(line), "thinwire")) >= 1


def test_a_draw_from_a_generator_is_no_offence() -> None:
    assert offences(ast.parse("torch.rand(3, generator=g)\nkernels.randk(u)"), "thinwire") == []
    assert offences(ast.parse("torch.Generator(device).manual_seed(1)"), "thinwire") == []


def test_no_module_outside_the_split_reaches_into_the_splitter() -> None:
    values = {"part", "step"}
    found = []
    for path in files():
        if "script" not in path.parts or "split" in path.parts:
            continue
        for node in ast.walk(tree_of(path)):
            match node:
                case ast.Attribute(ast.Attribute(owner, name)) if name not in values:
                    if ast.unparse(owner).endswith(("splitter", "choice")):
                        found.append(f"{path.name}: {ast.unparse(node)}")
    assert found == []
