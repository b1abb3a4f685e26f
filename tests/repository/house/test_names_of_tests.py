"""A module's tests are at the module's own path under tests/, and bear its name."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from tests.repository.house.house_source import PACKAGE, SRC, tree_of

TESTS = SRC.parent / "tests"
WHOLE_WAYS = ("integration/", "script/", "base/platforms/")
"""Folders whose tests train in a whole way, through many modules."""
NOT_THE_SOURCE = ("compatibility/", "helpers/", "repository/")
"""Folders that test released names and bytes, the tests' helpers, and the repository."""


def modules_in(folder: Path) -> set[str]:
    """The names of a folder's modules. An `__init__.py` with code has the name of the folder."""
    names = {path.stem.strip("_") for path in folder.glob("*.py")}
    if "init" in names:
        body = tree_of(folder / "__init__.py").body
        if any(isinstance(node, (ast.FunctionDef, ast.ClassDef)) for node in body):
            names.add(folder.name)
    return names - {"init"}


def is_well_named(test: Path) -> bool:
    """Whether a test file, given relative to tests/, is where CONTRIBUTING.md says."""
    if test.as_posix().startswith(WHOLE_WAYS + NOT_THE_SOURCE):
        return True
    folder = (SRC / PACKAGE / test).parent
    subjects = {"laws_of", *modules_in(folder)} if folder.is_dir() else set()
    return any(f"{test.stem}_".startswith(f"test_{subject}_") for subject in subjects)


def test_every_test_file_bears_the_name_of_its_module() -> None:
    found = [path.relative_to(TESTS) for path in TESTS.rglob("test_*.py")]
    assert len(found) > 200
    assert [str(test) for test in found if not is_well_named(test)] == []


@pytest.mark.parametrize(
    ("name", "right"),
    [
        ("hub/test_service.py", True),
        ("hub/test_service_limits.py", True),
        ("test_version.py", True),
        ("cli/plan/test_plan.py", True),
        ("algorithm/exchange/test_laws_of_faults.py", True),
        ("local_steps/runtime/test_runtime_late.py", False),
        ("local_steps/simulate/test_tcp.py", True),
        ("local_steps/simulate/test_seeds.py", False),
        ("hub/test_services.py", False),
        ("local_steps/store_rounds/test_store.py", False),
        ("nowhere/test_laws_of_faults.py", False),
    ],
)
def test_a_wrong_name_or_folder_is_seen(name: str, right: bool) -> None:
    assert is_well_named(Path(name)) == right
