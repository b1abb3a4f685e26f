"""Repeats the measurements that the README and the manual quote, and writes their pages.

    python -m bench.repeat                              # lists the parts, and their minutes
    python -m bench.repeat mnist scaling --data DIR     # measures these again
    python -m bench.repeat all --outdated --data DIR    # only what is outdated or missing

After an interruption, the same command at the same commit continues.
"""

from __future__ import annotations

import argparse
import os
import shlex
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from bench import ROOT, pages, stored
from bench.parts import DATA, PARTS, Part
from thinwire.cli.launcher import end_processes
from thinwire.cli.signals import run_program
from thinwire.errors import ConfigError, ThinwireError

GRACE = 15.0
"""Seconds in which an interrupted command may remove its hosts."""


def state_of(part: Part) -> str:
    if not part.rows():
        return "missing"
    return f"{part.outdated()} outdated" if part.outdated() else "current"


def listing() -> str:
    """Returns a line for each part."""
    line = "{:<18} {:<13} {:>7}  {:<13} {}".format
    lines = [line("part", "page", "minutes", "rows", "needs")]
    for name, part in PARTS.items():
        needs = [part.needs, *(f"DIR/{folder}" for folder in sorted(part.folders()))]
        shown = ", ".join(filter(None, needs))
        lines.append(line(name, part.page, part.minutes, state_of(part), shown).rstrip())
    return "\n".join(lines)


def check_needs(parts: Mapping[str, Part], data: Path) -> None:
    """Raises a `ConfigError` if a part cannot run, before hours have gone into the others."""
    for name, part in parts.items():
        lacks_root = "root" in part.needs and os.geteuid() != 0
        if lacks_root or not (ROOT / part.python).exists():
            raise ConfigError(f"{name} needs {part.needs}")
        for folder in sorted(part.folders()):
            if not (data / folder).is_dir():
                raise ConfigError(
                    f"{name} needs {data / folder} with {DATA[folder]}; "
                    "make it, or give another --data"
                )


def run(command: list[str], again: bool) -> None:
    """Runs a command in the repository's root, and raises a `ThinwireError` if it fails."""
    environment = os.environ | {stored.AGAIN: "1" if again else ""}
    process = subprocess.Popen(command, cwd=ROOT, env=environment, start_new_session=True)
    try:
        code = process.wait()
    finally:
        end_processes([process], GRACE)
    if code:
        raise ThinwireError(f"`{shlex.join(command)}` ended with {code}; run again to continue")


def repeat(parts: Mapping[str, Part], data: Path, journal: Path, again: bool) -> None:
    """Runs the commands of some parts.

    Args:
        parts: by name.
        data: holds the folders of `DATA`.
        journal: lists the commands that have ended, which are left out.
        again: whether scripts also repeat current rows that another commit has measured.
    """
    check_needs(parts, data)
    folders = {name: data.resolve() / name for name in DATA}
    journal.parent.mkdir(parents=True, exist_ok=True)
    journal.touch()
    for name, part in parts.items():
        for command in part.commands:
            words = [word.format_map(folders) for word in command.split()]
            if command in journal.read_text(encoding="utf-8").splitlines():
                print(f"{name}: {shlex.join(words)} is done, as {journal} says", flush=True)
                continue
            print(f"{name}: python -m {shlex.join(words)}", flush=True)
            run([str(ROOT / part.python), "-m", *words], again)
            with journal.open("a", encoding="utf-8") as file:
                print(command, file=file)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="some of the list, or all")
    parser.add_argument(
        "--data", type=Path, default=Path("data"), metavar="DIR", help=f"holds {', '.join(DATA)}"
    )
    parser.add_argument("--outdated", action="store_true", help="keep the rows that are current")
    asked = parser.parse_args()
    if unknown := sorted({*asked.parts} - {"all", *PARTS}):
        parser.error(f"no such part: {', '.join(unknown)}. Choose from all, {', '.join(PARTS)}")
    if not asked.parts:
        print(listing())
        return 0
    parts = PARTS if "all" in asked.parts else {name: PARTS[name] for name in asked.parts}
    if asked.outdated:
        parts = {name: part for name, part in parts.items() if state_of(part) != "current"}
    scope = "outdated" if asked.outdated else "all"
    journal = ROOT / "runs" / f"repeat-{stored.origin()['commit']}-{scope}.txt"

    def work() -> None:
        repeat(parts, asked.data, journal, again=not asked.outdated)
        pages.main()
        print(f"The pages in {stored.FOLDER} are written.")

    return run_program("repeat", work, "the same command continues")


if __name__ == "__main__":
    sys.exit(main())
