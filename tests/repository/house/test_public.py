"""The reference says what is public: all that it lists is there, and the manual uses no more."""

from __future__ import annotations

import re
from importlib import import_module

import pytest

from tests.repository.house.house_source import SRC
from thinwire.algorithm.presets import PRESETS

ROOT = SRC.parent
REFERENCE = ROOT / "docs" / "api"


def inside() -> list[str]:
    """Returns the dotted names in the table of public names inside the package."""
    rows = re.findall(r"^\| `(thinwire\S+)` \|(.*?)\|", (REFERENCE / "README.md").read_text(), re.M)
    return [f"{module}.{name}" for module, names in rows for name in re.findall(r"`(\w+)`", names)]


def entries(text: str) -> set[str]:
    return set(re.findall(r"^::: (\S+)$", text, re.M))


def used_in(text: str) -> set[str]:
    """Returns the names that a page or a program imports, or reaches through a module."""
    found = {f"thinwire.{name}" for name in re.findall(r"\btw\.([a-z_]+\.\w+)", text)}
    for module, names in re.findall(r"from (thinwire\S*) import (\([^)]*\)|.*)", text):
        found |= {f"{module}.{name}" for name in re.findall(r"\w+", names.partition("#")[0])}
    return found


@pytest.mark.parametrize("path", inside())
def test_a_public_name_inside_the_package_is_there(path: str) -> None:
    module, _, name = path.rpartition(".")
    assert hasattr(import_module(module), name)


def test_the_manual_and_the_examples_use_only_public_names() -> None:
    public = entries("\n".join(page.read_text() for page in REFERENCE.glob("*.md"))) | {*inside()}
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*.py")]
    used = {name for file in files for name in used_in(file.read_text())}
    assert "thinwire.algorithm.exchange.base.unseal_updates" in used
    assert used - public == set()


def test_a_private_name_is_seen() -> None:
    text = "from thinwire.a import b, c  # d\ntw.e.f(tw.G.h)\nfrom thinwire import (\n    i,\n)"
    assert used_in(text) == {"thinwire.a.b", "thinwire.a.c", "thinwire.e.f", "thinwire.i"}


def test_the_reference_and_the_docstrings_mark_the_same_baselines() -> None:
    listed = entries((REFERENCE / "presets.md").read_text().partition("## Baselines")[2])
    marked = {f"thinwire.{name}" for name, f in PRESETS.items() if "For research." in f.__doc__}
    assert listed == marked != set()
