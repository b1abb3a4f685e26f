"""Every patch of another library is in `patches.py`, and the manual has that list."""

from __future__ import annotations

import ast
from collections.abc import Iterator

import pytest

from tests.repository.house.house_source import SRC, files, module_of, nodes_of, room_of, tree_of
from tests.repository.house.patches import PATCHES

CALLS = ("setattr", "delattr", "replaced", "patch", "_wrap", "signal", "setsockopt")
TABLES = ("vars(", "__dict__", "__annotations__", "sys.meta_path", "sys.modules")
PUBLIC = {"grad", "data", "daemon", "should_stop", "should_training_stop", "__cause__"}
"""Attributes that their libraries mean programs to set."""
NO_PATCHES = {
    "base.host:made_of", "base.text:", "elastic.meet:forget_frames", "hub.endpoint:_of_plain",
    "hub.endpoint:_of_tls", "base.private_apis.numba:rebuilt",
    "base.private_apis.torch:forget_workers",
    "base.private_apis.torch:new_gloo_options", "kernels.conventions:_once",
    "kernels.meanwhile:_forked", "base.private_apis.module_calls:_open_object",
    "local_steps.worker.miniature:miniature", "snapshots.loader:__init__",
    "algorithm.topology.changing:matching", "trainers.patch:replaced",
    "transport.ranks.process_group:_all_reduce",
    "script.libraries.lightning:_set_up_shard",
    "script.libraries.torch:patch", "script.libraries.deepspeed.engine:make_optimizer",
    "transport.listener.store:_connected", "local_steps.worker.whole:__init__",
    "base.tensor_file:_filled", "base.torch_archive:_build",
    "base.platforms.keeper:wait", "base.platforms.posix:exit_like", "base.platforms.posix_tree:run",
    "base.platforms.posix_tree:_wait_until_readable", "base.platforms.windows:lock",
    "base.platforms.windows_tree:run", "base.platforms.linux:limit_retransmissions",
    "transport.listener.stream:prepare", "transport.listener.login:_context",
    "transport.listener.login:_credentials", "base.log:_name_machines", "base.platforms.overlay:",
    "script.join_mode.split.at_model.call:forward", "base.platforms.landlock:",
}  # fmt: skip
"""Functions that change an object of thinwire's own making, and the helper that others call."""


def changes(node: ast.AST, fields: set[str], imported: set[str]) -> bool:
    """Whether a node may change an object of another library, given thinwire's own fields."""
    if isinstance(node, ast.Call):
        name = getattr(node.func, "attr", getattr(node.func, "id", ""))
        if name in ("update", "pop", "insert", "append", "setdefault"):
            return any(table in ast.unparse(node.func) for table in TABLES)
        return name in CALLS and bool(node.args) and ast.unparse(node.args[0]) != "self"
    if not isinstance(getattr(node, "ctx", None), (ast.Store, ast.Del)):
        return False
    if isinstance(node, ast.Subscript):
        return any(table in ast.unparse(node.value) for table in TABLES)
    if not isinstance(node, ast.Attribute) or ast.unparse(node.value) in ("self", "cls"):
        return False
    return node.attr not in fields or ast.unparse(node).partition(".")[0] in imported


def patching(tree: ast.Module, fields: set[str]) -> Iterator[str]:
    """Yields the functions and methods that may patch something; "" for code outside of them."""
    imported = {n.asname or n.name for n in nodes_of(tree) if isinstance(n, ast.alias)}
    for top in tree.body:
        for part in top.body if isinstance(top, ast.ClassDef) else [top]:
            if any(changes(node, fields, imported) for node in ast.walk(part)):
                yield getattr(part, "name", "")


def fields_of(tree: ast.Module) -> Iterator[str]:
    for node in nodes_of(tree):
        stored = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if stored and getattr(node.value, "id", "") == "self":
            yield node.attr
        for line in node.body if isinstance(node, ast.ClassDef) else ():
            targets = getattr(line, "targets", [getattr(line, "target", None)])
            yield from (target.id for target in targets if isinstance(target, ast.Name))


def test_the_list_has_every_patch_and_no_other() -> None:
    trees = {module_of(p): tree_of(p) for p in files() if room_of(module_of(p)) != "cli"}
    fields = PUBLIC.union(*map(fields_of, trees.values()))
    found = {f"{module}:{name}" for module in trees for name in patching(trees[module], fields)}
    listed = {place for each in PATCHES.values() for patch in each for place in patch.by.split()}
    assert sorted(found - listed - NO_PATCHES) == [], "add these to PATCHES, or to NO_PATCHES"
    assert sorted((listed | NO_PATCHES) - found) == [], "these patch nothing"


def test_the_manual_has_the_same_list() -> None:
    page = (SRC.parent / "docs" / "reference" / "patches.md").read_text(encoding="utf-8")
    rows = [line for line in page.splitlines() if line.startswith("| ")][1:]
    assert rows == [
        f"| {when * (not n)} | {patch.what} | {patch.purpose} |"
        for when, patches in PATCHES.items()
        for n, patch in enumerate(patches)
    ]


@pytest.mark.parametrize(
    "line",
    [
        "torch.amp.GradScaler.step = f", "kind.__init__ = f", "setattr(kind, name, f)",
        "vars(planner)['save'] = f", "kind.__annotations__.pop(name)", "replaced(a, 'b', f)",
    ],
)  # fmt: skip
def test_a_patch_is_seen(line: str) -> None:
    code = f"import torch\ndef patches(): {line}\ndef counts(): round.step = self.other = 1"
    assert list(patching(ast.parse(code), {"step"})) == ["patches"]
