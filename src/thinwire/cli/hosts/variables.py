"""Chooses the environment variables that a machine of `--hosts` gets, and silences its trackers."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from thinwire.base.command import UNTRACKED
from thinwire.base.text import brief
from thinwire.cli.hosts.paths import SHELL_SUFFIXES
from thinwire.cli.join.sources import read_source
from thinwire.errors import ConfigError

READ_BY_LIBRARIES = re.compile(
    r"(ACCELERATE|BNB|CLEARML|COMET|CUBLAS|DATASETS|HF|HYDRA|JAX|KERAS|MLFLOW|NEPTUNE|PL|PYTORCH"
    r"|SWANLAB|TF|TIMM|TOKENIZERS|TORCH\w*|TQDM|TRANSFORMERS|UNSLOTH|WANDB|YOLO)_\w+"
    r"|\w+_OFFLINE|NO_ALBUMENTATIONS_UPDATE|NVIDIA_TF32_OVERRIDE|PYTHON(HASHSEED|OPTIMIZE|UTF8|WARNINGS)"
)
_OF_MACHINE = re.compile(
    r"_|HOME|USER(NAME)?|LOGNAME|SHELL|SHLVL|(OLD)?PWD|TERM|DISPLAY|LANG(UAGE)?|TZ|TE?MP(DIR)?|CI"
    r"|(LD_LIBRARY_|PYTHON)?PATH|LD_PRELOAD|PYTHON(HOME)?|VIRTUAL_ENV|HOSTNAME|(?i:\w*_proxy)"
    r"|(BASH|CONDA|CUDA|GLOO|LC|MASTER|NCCL|NVIDIA|PYENV|SLURM|SSH|THINWIRE|TORCHELASTIC|XDG)_\w+"
    r"|(LOCAL_|NODE_|GROUP_)?(RANK|WORLD_SIZE)|HF_ENDPOINT"
    r"|(\w+_)?(DEVICES?|N?GPUS?|GPU_IDS?|NPROC\w*|NUM_THREADS|NUM_WORKERS|ARCH_LIST)"
)
"""Matches a variable that describes a machine: its system, its network or its hardware."""
_SECRET_NAME = re.compile(
    r"TOKEN(?!S|IZ)|KEY|AUTH|CRED|PASS(?!ES)|SECRET|WEBHOOK|DSN|URI(?![A-RT-Z])", re.IGNORECASE
)
"""Matches the name of a variable that may hold a secret, but not NUM_PASSES or EVAL_DURING_RUN."""
_SECRET_VALUE = re.compile(r"://[^/\s]*@|://\S*\?\w+=|PRIVATE KEY|^(hf_|gh[ps]_|sk-|AKIA)\S{16,}")
_READ_IN_PYTHON = re.compile(rb"(?:environ\.\w+\(|environ\[|getenv\()\s*[\"'](\w+)[\"']")
_CAPITALS_IN_QUOTES = re.compile(rb"[\"']([A-Z][A-Z0-9_]*)[\"']")
_READ_IN_SHELL = re.compile(rb"\$[{(]?(?:(?:oc\.)?env:)?([A-Za-z_]\w*)")
OTHER_SOURCES = (*SHELL_SUFFIXES, ".yaml", ".yml", ".toml", ".mk", "")


def variables_read(files: Iterable[Path], command: Sequence[str]) -> set[str]:
    """Returns the names of the variables that a command's words or some source files may read."""
    names = set(_READ_IN_SHELL.findall(os.fsencode(" ".join(command))))
    for file in files:
        if file.suffix != ".py" and file.suffix not in OTHER_SOURCES:
            continue
        source = read_source(file) or b""
        if file.suffix == ".py":
            names.update(_READ_IN_PYTHON.findall(source))
            # A helper function may read a variable whose name it is given.
            names.update(n for n in _CAPITALS_IN_QUOTES.findall(source) if n.decode() in os.environ)
        elif file.suffix or source.startswith(b"#!") or file.name == "Makefile":
            names.update(_READ_IN_SHELL.findall(source))
    return {name.decode() for name in names}


def is_of_machine(name: str) -> bool:
    """Returns whether each machine must keep its own value of a variable."""
    return name != "NVIDIA_TF32_OVERRIDE" and _OF_MACHINE.fullmatch(name) is not None


def is_secret(name: str) -> bool:
    """Returns whether a variable of this process may hold a password or a token."""
    return bool(_SECRET_NAME.search(name) or _SECRET_VALUE.search(os.environ.get(name, "")))


def parse_env(entries: Sequence[str]) -> list[str]:
    """Returns the names in the values of `--env`, after setting those that come with a value.

    Raises:
        ConfigError: an entry is no name, or names a variable that is not set.
    """
    names = []
    for entry in entries:
        name, equals, value = entry.partition("=")
        if not name.isidentifier():
            raise ConfigError("--env takes the name of a variable, as in --env HF_TOKEN")
        if equals:
            os.environ[name] = value
        elif name not in os.environ:
            raise ConfigError(
                f"--env {brief(name[:24])}: this machine has no such variable. Export it first"
            )
        names.append(name)
    return names


def without_trackers(variables: Mapping[str, str], folder: Path) -> dict[str, str]:
    """Returns an environment in which trackers reach no server, and write only to `folder`.

    script/libraries/trackers.py covers the scripts that choose a server themselves, and uploads.
    """
    is_offline = variables.get("WANDB_MODE") in ("offline", "dryrun")
    return {
        **variables,
        UNTRACKED: "1",
        "WANDB_MODE": variables["WANDB_MODE"] if is_offline else "disabled",
        "WANDB_DIR": str(folder),
        "MLFLOW_TRACKING_URI": (folder / "mlruns").as_uri(),
        "MLFLOW_ALLOW_FILE_STORE": "true",
        "CLEARML_OFFLINE_MODE": "1",
        "COMET_START_ONLINE": "0",
        "COMET_OFFLINE_DIRECTORY": str(folder),
        "NEPTUNE_MODE": "debug",
        "SWANLAB_MODE": "disabled",
    }
