"""Runs thinwire's tests and jobs on this machine's GPU: python run.py [TASK ...] [--limit SECONDS].

This file is `run.py` in the archive that `python -m bench.gpu pack` makes. It installs nothing. It
unpacks thinwire, and the packages that this Python lacks, into the folder `site` beside it.
"""

import os
import re
import sys
import zipfile
from importlib import metadata
from pathlib import Path

HERE = Path(__file__).resolve().parent
SITE = HERE / "site"
OLDEST_PYTHON = (3, 12, 3)
"""Earlier releases of 3.12 start no thread once a script has ended, and a run would then hang."""


def normalized(name: str) -> str:
    return re.sub(r"[-_.]+", "_", name).lower()


def unpack_wheels() -> None:
    installed = {normalized(each.name) for each in metadata.distributions()} - {"thinwire"}
    draft = SITE.with_name("site.part")
    for wheel in HERE.glob("wheels/*.whl"):
        if normalized(wheel.name.partition("-")[0]) not in installed:
            with zipfile.ZipFile(wheel) as archive:
                archive.extractall(draft)
    draft.rename(SITE)


def extend(variable: str, *values: object) -> None:
    os.environ[variable] = os.pathsep.join(str(value) for value in values if value)


if __name__ == "__main__":
    if sys.version_info < OLDEST_PYTHON:
        sys.exit(f"thinwire needs Python 3.12.3 or newer, and this is {sys.version.split()[0]}")
    if not SITE.exists():
        unpack_wheels()
    extend("PYTHONPATH", os.environ.get("PYTHONPATH"), SITE, HERE)
    extend("PATH", os.environ["PATH"], HERE / "tools")
    folders = f"--data={HERE / 'data'}", f"--cases={HERE / 'cases'}"
    commit = f"--commit={(HERE / 'COMMIT').read_text()}"
    command = [sys.executable, "-P", "-m", "bench.gpu", "run", *folders, commit, *sys.argv[1:]]
    os.execv(sys.executable, command)
