"""Builds the manual into build/docs/site: `make docs`.

The pages are README.md, all of docs/, and every file of the repository that they link to. They keep
their places, so that a relative link works both in a clone and in the site. Zensical then renders
them and checks links and anchors. Nothing here imports torch.
"""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
CONFIG = HERE / "zensical.toml"

CODE = re.compile(r"^```.*?^```|`[^`\n]*`", re.DOTALL | re.MULTILINE)
LINK = re.compile(rf"{CODE.pattern}|(?<=\]\()(?P<path>[^)#\s:]+)(?=[)#])", CODE.flags)
"""The path of a link that is no URL; code matches too, so that it is passed over."""
REMOTE = re.compile(r'<(?:script|link|img)\b[^>]*\b(?:src|href)="((?:https?:)?//[^"]*)"')
UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"
PICTURES = (".png", ".svg")
COMMANDS, NAMES = "<!-- commands -->", "<!-- names -->"
PUBLIC = {
    "thinwire": "_api.py",
    "thinwire.accelerate": "accelerate.py",
    "thinwire.elastic": "elastic/__init__.py",
    "thinwire.huggingface": "huggingface.py",
}
"""The modules that users import from, and the file that has the `__all__` of each."""
MADE_WHEN_IMPORTED = ("thinwire.lightning.ThinwireStrategy",)


def public_names(root: Path) -> list[str]:
    """Returns the dotted path of every public name."""
    names = list(MADE_WHEN_IMPORTED)
    for module, file in PUBLIC.items():
        tree = ast.parse((root / "src" / "thinwire" / file).read_text(encoding="utf-8"))
        (listed,) = (
            node.value
            for node in tree.body
            if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__"
        )
        names += [f"{module}.{name}" for name in ast.literal_eval(listed)]
    return names


def own_pages(root: Path) -> list[Path]:
    """Returns the pages that the navigation must list."""
    return [root / "README.md", *sorted((root / "docs").rglob("*.md"))]


def page_of(path: Path) -> Path:
    """Returns the path under which the site shows a file or a folder."""
    if path.is_dir():
        return path / "README.md"
    return path if path.suffix in (".md", *PICTURES) else path.with_name(f"{path.name}.md")


def text_of(path: Path, root: Path) -> str:
    """Returns the Markdown of a page, of a program, or of a folder without a README."""
    name = path.relative_to(root).as_posix()
    if path.is_dir():
        return "\n".join([f"# {name}/", "", "| file | content |", "|---|---|", *_listed(path), ""])
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".md":
        return text
    # Search finds the examples; the other programs would crowd out the manual.
    head = "" if name.startswith("examples/") else UNSEARCHED
    language = "python" if path.suffix == ".py" else "text"
    return f"{head}# `{name}`\n\n````{language}\n{text}````\n"


def _listed(folder: Path) -> Iterator[str]:
    for file in sorted([*folder.glob("*.md"), *folder.glob("*.py")]):
        text = file.read_text(encoding="utf-8")
        about = text if file.suffix == ".md" else ast.get_docstring(ast.parse(text)) or ""
        first = " ".join(about.split("\n\n")[0].lstrip("# ").split())
        yield f"| [{file.name}]({file.name}) | {first} |"


def collect(root: Path) -> tuple[dict[Path, str | bytes], list[str]]:
    """Returns the site's files by their path in it, and the links that lead to no file."""
    files: dict[Path, str | bytes] = {}
    problems, pending = [], own_pages(root)
    while pending:
        source = pending.pop()
        if source.is_dir() and page_of(source).is_file():
            source = page_of(source)
        page = page_of(source)
        if (name := page.relative_to(root)) in files:
            continue
        if source.suffix in PICTURES:
            files[name] = source.read_bytes()
            continue

        def follow(link: re.Match[str], page: Path = page) -> str:
            if link["path"] is None:
                return link[0]
            target = (page.parent / link["path"]).resolve()
            if not (target.exists() and target.is_relative_to(root)):
                problems.append(f"{page.relative_to(root)}: the link to {link[0]} is broken")
                return link[0]
            pending.append(target)
            return Path(os.path.relpath(page_of(target), page.parent)).as_posix()

        text = text_of(source, root)
        files[name] = LINK.sub(follow, text) if source.is_dir() or source == page else text
    return files, problems


def commands() -> str:
    """Returns the reference of all commands, as Typer writes it."""
    # Typer does not find `app` by itself, since that is made when it is first read.
    typer = [sys.executable, "-m", "typer", "--app", "app", "thinwire.cli"]
    typer += ["utils", "docs", "--name", "thinwire"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "src"), "PYTHONUTF8": "1"}
    text = subprocess.check_output(typer, env=environment, encoding="utf-8")
    # The table of contents lists the commands, and Typer's own list cuts their descriptions short.
    text = re.sub(r"\*\*Commands\*\*:\n\n(\* .*\n)+", "", text[text.index("\n## ") :])
    return text.replace("* `--help`: Show this message and exit.\n", "").replace(
        "**Options**:\n\n\n", ""
    )


def index(names: list[str]) -> str:
    """Returns a link to each name's entry, in alphabetical order."""
    short = {name: name.removeprefix("thinwire.") for name in names}
    ordered = sorted(names, key=lambda name: short[name].strip("_").lower())
    return " · ".join(f"[`{short[name]}`][{name}]" for name in ordered)


def unlisted(root: Path, config: str) -> list[str]:
    """Returns a line for each page of docs/ that the navigation lacks."""
    pages = (page.relative_to(root).as_posix() for page in own_pages(root))
    return [f"{page} is not in nav of {CONFIG.name}" for page in pages if f'"{page}"' not in config]


def without_entry(names: list[str], reference: list[str]) -> list[str]:
    """Returns a line for each name that none of the reference's pages has an entry for."""
    entries = set(re.findall(r"^::: (\S+)$", "\n".join(reference), re.MULTILINE))
    return [
        f"{name} has no entry: add `::: {name}` to a page in docs/api"
        for name in names
        if name not in entries
    ]


def fetched(site: Path) -> list[str]:
    """Returns a line for each script, style or picture that a page would load from the network."""
    pages = (page.read_text(encoding="utf-8") for page in site.rglob("*.html"))
    urls = {url for page in pages for url in REMOTE.findall(page)}
    return [f"the site loads {url}, but must work offline" for url in sorted(urls)]


def fail_on(problems: list[str]) -> None:
    """Ends the build if there are problems, with one line for each."""
    if problems:
        sys.exit("\n".join(problems))


def main() -> None:
    """Collects the pages, renders them, and checks the result."""
    out, names = ROOT / "build" / "docs", public_names(ROOT)
    files, broken = collect(ROOT)
    reference = [page.read_text(encoding="utf-8") for page in (ROOT / "docs/api").glob("*.md")]
    config = CONFIG.read_text(encoding="utf-8")
    fail_on([*broken, *unlisted(ROOT, config), *without_entry(names, reference)])

    shutil.rmtree(out, ignore_errors=True)
    shutil.copytree(HERE / "assets", out / "pages" / "assets")
    shutil.copy(CONFIG, out)
    shutil.copy(HERE / "docstrings.py", out)
    generated = {COMMANDS: commands(), NAMES: index(names)}
    for name, content in files.items():
        (target := out / "pages" / name).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, bytes):
            target.write_bytes(content)
        else:
            text = re.sub("|".join(generated), lambda mark: generated[mark[0]], content)
            target.write_text(text, encoding="utf-8")

    zensical = [sys.executable, "-m", "zensical", "build", "--strict"]
    if subprocess.run(zensical, cwd=out, check=False).returncode:
        sys.exit("the site has errors; the paths above are those in the repository")
    fail_on(fetched(out / "site"))
    print(f"open {out / 'site' / 'index.html'}")


if __name__ == "__main__":
    main()
