"""Only thinwire/base/platforms/ knows the operating system, and its pairs of modules are alike."""

from __future__ import annotations

import ast

import pytest

from tests.repository.house.house_source import (
    SRC,
    dotted_name,
    files,
    imports,
    module_of,
    nodes_of,
    room_of,
    tree_of,
)

PLATFORMS = SRC / "thinwire" / "base" / "platforms"
QUESTIONS = {"sys.platform", "os.name", "os.uname", "platform.system", "platform.release"}
QUESTIONS |= {f"psutil.{name}" for name in ("WINDOWS", "LINUX", "MACOS", "POSIX")}
OF_ONE_SYSTEM = ("fcntl", "resource", "pwd", "termios", "msvcrt", "win", "pywintypes", "_winapi")
EXCEPTIONS = {
    "runs.machine": ["platform.system"],  # It only shows the name.
}


def questions_in(tree: ast.AST) -> list[str]:
    """Returns how a module asks for the system: by its name, or by what the system has."""
    names = list(imports(tree, "thinwire"))
    found = [f"import {name}" for name in names if name.startswith(OF_ONE_SYSTEM)]
    found += [name for name in names if name in QUESTIONS]
    for node in nodes_of(tree):
        if isinstance(node, ast.Attribute) and dotted_name(node) in QUESTIONS:
            found.append(dotted_name(node))
        if isinstance(node, ast.Call) and dotted_name(node.func) in ("hasattr", "getattr"):
            may_be_missing = dotted_name(node.func) == "hasattr" or len(node.args) == 3
            if may_be_missing and dotted_name(node.args[0]) in ("os", "signal", "socket"):
                found.append(ast.unparse(node))
    return found


def test_no_other_module_asks_for_the_system() -> None:
    others = (path for path in files() if room_of(module_of(path)) != "base.platforms")
    found = {module_of(path): questions_in(tree_of(path)) for path in others}
    assert {module: each for module, each in found.items() if each} == EXCEPTIONS


@pytest.mark.parametrize(
    "line",
    [
        "sys.platform == 'linux'",
        "os.name",
        "from sys import platform",
        "hasattr(os, 'fork')",
        "getattr(signal, 'SIGHUP', None)",
        "def f():\n    import fcntl",
        "import win32job",
    ],
)
def test_a_question_is_seen(line: str) -> None:
    assert len(questions_in(ast.parse(line))) == 1


def public_names(body: list[ast.stmt]) -> dict[str, object]:
    """Returns each function's signature, each class's methods, and the constants."""
    found: dict[str, object] = {}
    for node in body:
        if isinstance(node, ast.FunctionDef):
            found[node.name] = ast.unparse(node.args), ast.unparse(node.returns)
        elif isinstance(node, ast.ClassDef):
            found[node.name] = public_names(node.body)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            found[ast.unparse(getattr(node, "target", None) or node.targets[0])] = None
    return {name: each for name, each in found.items() if name[0] != "_" or name == "__init__"}


@pytest.mark.parametrize("suffix", ["", "_tree"])
def test_both_systems_have_the_same_functions(suffix: str) -> None:
    posix, windows = (tree_of(PLATFORMS / f"{name}{suffix}.py") for name in ("posix", "windows"))
    assert public_names(posix.body) == public_names(windows.body) != {}
