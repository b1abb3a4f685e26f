"""The manual's pages link to files that exist, and its build notices what is missing.

`make docs` renders the site and checks anchors, too; these tests need no generator.
"""

from __future__ import annotations

import ast
import importlib.util
import re
from pathlib import Path

import pytest

import thinwire as tw
from tests.repository.house import house_source

ROOT = Path(__file__).parents[3].resolve()


@pytest.fixture(scope="module")
def site():
    spec = importlib.util.spec_from_file_location("site_build", ROOT / "docs/site/build.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def repository(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text, encoding="utf-8")
    return root.resolve()


def test_every_link_of_the_manual_leads_to_a_file(site) -> None:
    assert site.collect(ROOT)[1] == []


def test_every_page_that_the_source_names_is_in_the_manual(site) -> None:
    texts = "\n".join(
        node.value
        for path in house_source.files()
        for node in house_source.nodes_of(house_source.tree_of(path))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    )
    paths = set(re.findall(r"\b(?:docs|bench)/[\w/-]+\.md\b", texts))
    assert paths
    assert [path for path in paths if not (ROOT / path).is_file()] == []
    named = set(re.findall(r'manual\'s page "(.+?)"', texts))
    pages = [text for text in site.collect(ROOT)[0].values() if isinstance(text, str)]
    assert named
    assert named <= {text.partition("\n")[0].removeprefix("# ") for text in pages}


def test_every_public_name_has_an_entry(site) -> None:
    names = site.public_names(ROOT)
    assert {f"thinwire.{name}" for name in tw.__all__} <= set(names)
    pages = [page.read_text(encoding="utf-8") for page in (ROOT / "docs/api").glob("*.md")]
    assert site.without_entry(names, pages) == []


def test_a_name_is_not_covered_by_a_longer_one_or_by_a_mention(site) -> None:
    (problem,) = site.without_entry(["tw.Ring"], ["::: tw.RingGraph\nSee ::: tw.Ring\n"])
    assert problem.startswith("tw.Ring has no entry")


def test_linked_programs_and_folders_become_pages(site, tmp_path: Path) -> None:
    given = {
        "README.md": "[a](examples), [`b`](bench/R.md#x), [c](https://example.org/c.py)",
        "examples/a.py": '"""Trains."""\nx[0](missing)\n',
        "bench/R.md": "[run](run.py)",
        "bench/run.py": "",
        "bench/unlinked.md": "",
    }
    files, problems = site.collect(repository(tmp_path, given))
    pages = {name.as_posix(): text for name, text in files.items()}
    assert problems == []
    assert pages["README.md"] == given["README.md"].replace("(examples)", "(examples/README.md)")
    assert "| [a.py](a.py.md) | Trains. |" in pages["examples/README.md"]
    assert given["examples/a.py"] in pages["examples/a.py.md"]
    assert "bench/run.py.md" in pages
    assert "bench/unlinked.md" not in pages


def test_a_broken_link_is_named_unless_it_is_code(site, tmp_path: Path) -> None:
    text = "[a](gone.md#x) [b](..) `f[0](x)`\n```py\ng[0](y)\n```\n"
    assert site.collect(repository(tmp_path, {"README.md": text}))[1] == [
        "README.md: the link to gone.md is broken",
        "README.md: the link to .. is broken",
    ]


def test_a_page_outside_the_navigation_is_named(site, tmp_path: Path) -> None:
    root = repository(tmp_path, {"README.md": "", "docs/new.md": ""})
    (problem,) = site.unlisted(root, 'nav = ["README.md"]')
    assert problem.startswith("docs/new.md")


def test_a_script_from_the_network_is_named_and_a_link_is_not(site, tmp_path: Path) -> None:
    page = '<a href="https://example.org/a"></a><script src="https://example.org/b.js"></script>'
    (problem,) = site.fetched(repository(tmp_path, {"index.html": page}))
    assert "https://example.org/b.js" in problem
