"""Packs all that the tasks need into one archive, for a GPU machine that has no network."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from collections.abc import Sequence
from pathlib import Path

from bench import ROOT, stored
from thinwire.errors import ConfigError

TOP = "thinwire-gpu"
LIBRARIES = ("transformers", "accelerate", "peft", "lightning", "pillow", "torch-geometric")
"""What the jobs and the cases import."""
DATA = ("text/banking77/train.csv", "text/gsm8k/train.jsonl", "cifar10/cifar10-jpeg.tar.gz")
CASES = ("gpu_habits", "premises")
TOOLS = ("ip", "tc", "sysctl")
"""The programs that shape a link. Images for GPUs often lack them."""
SYSTEM_LIBRARIES = re.compile(r"lib(c|m|dl|pthread|resolv)\.so")
PLATFORMS = ["manylinux2014_x86_64", *(f"manylinux_2_{minor}_x86_64" for minor in range(17, 32))]


def _output(*command: str | Path, given: str = "") -> str:
    done = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ConfigError(f"{' '.join(map(str, command[:5]))} has failed: {done.stderr[-600:]}")
    return done.stdout


def _name_of(requirement: str) -> str:
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement.strip())[0]).lower()


def missing_requirements(python: str, installed: Sequence[str], scratch: Path) -> list[str]:
    """Returns the pinned packages that the tasks need, without torch and the installed ones."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    wanted = [*project["dependencies"], *project["optional-dependencies"]["test"], *LIBRARIES]
    present = {"torch", *map(_name_of, installed)} - {""}
    # An installed package has its own dependencies already.
    overrides = scratch / "overrides.txt"
    overrides.write_text("".join(f"{name}; sys_platform == 'never'\n" for name in present))
    pinned = _output(
        sys.executable, "-m", "uv", "pip", "compile", "-", "--no-header", "--no-annotate",
        f"--python-version={python}", "--python-platform=x86_64-manylinux_2_31",
        "--only-binary=:all:", f"--overrides={overrides}", given="\n".join(wanted),
    )  # fmt: skip
    return pinned.split()


def _add_wheels(folder: Path, python: str, requirements: Sequence[str]) -> None:
    pip = sys.executable, "-m", "pip"
    _output(*pip, "wheel", "--no-deps", f"--wheel-dir={folder}", ROOT)
    if requirements:
        target = f"--python-version={python}", *(f"--platform={each}" for each in PLATFORMS)
        _output(*pip, "download", "--no-deps", f"--dest={folder}", *target, *requirements)


def _add_tools(folder: Path) -> None:
    """Copies this machine's `TOOLS` with their libraries, and a script that starts each."""
    (libraries := folder / "lib").mkdir(parents=True)
    for program in filter(None, map(shutil.which, TOOLS)):
        shutil.copy(program, libraries)
        for library in re.findall(r"=> (/\S+)", _output("ldd", program)):
            if not SYSTEM_LIBRARIES.search(library):
                shutil.copy(library, libraries)
        script = folder / Path(program).name
        loader = '/lib64/ld-linux-x86-64.so.2 --library-path "${0%/*}/lib"'
        script.write_text(f'#!/bin/sh\nexec {loader} "${{0%/*}}/lib/{script.name}" "$@"\n')
        script.chmod(0o755)


def pack(file: Path, python: str, installed: Sequence[str], data: Path, cases: Path) -> None:
    """Writes the archive.

    Args:
        file: its name.
        python: the version of Python on the GPU machine, such as "3.12".
        installed: the lines of `pip list` or `pip freeze` there.
        data: has the files in `DATA`.
        cases: its folders in `CASES` are packed, if they exist.
    """
    if absent := [name for name in DATA if not (data / name).is_file()]:
        raise ConfigError(f"{data} lacks {', '.join(absent)}; name another folder with --data")
    sources = _output("git", "-C", ROOT, "ls-files", "-co", "--exclude-standard", "bench", "tests")
    contents = {name: ROOT / name for name in ["pyproject.toml", *sources.splitlines()]}
    contents |= {f"data/{name}": data / name for name in DATA}
    for folder in CASES:
        contents |= {f"cases/{folder}/{each.name}": each for each in cases.glob(f"{folder}/*.py")}
    contents["run.py"] = Path(__file__).with_name("start.py")
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        _add_wheels(scratch / "wheels", python, missing_requirements(python, installed, scratch))
        _add_tools(scratch / "tools")
        (scratch / "COMMIT").write_text(stored.origin()["commit"])
        contents |= {each: scratch / each for each in ("wheels", "tools", "COMMIT")}
        with tarfile.open(file, "w:gz", compresslevel=6) as archive:
            for target, source in contents.items():
                if source.exists() and not target.startswith("bench/results/"):
                    archive.add(source, f"{TOP}/{target}")
