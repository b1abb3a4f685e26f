"""Decides from a command and its sources whether it runs as a job, and what its ranks run.

A *job* is one process group that spans the machines of `--hosts`. In join mode, each machine
instead runs the command that works on it alone.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from thinwire.base.command import JobKind
from thinwire.base.text import brief
from thinwire.cli.hosts.paths import SHELL_SUFFIXES, source_texts
from thinwire.errors import ConfigError
from thinwire.script.ddp_mode.takeover import NEEDS_DDP

JOIN_MODE_PRESETS = ("isoloco", "qsparse_local_sgd", "sparseloco")
"""The presets that also work without a process group."""
_LAUNCHER = re.compile(r"\btorchrun\b|torch\.distributed\.(run|launch)\b|accelerate launch")
_DISTRIBUTES = re.compile(r"(?i)DistributedDataParallel|LocalSGD|trainer|lightning|accelerate")
_NUMBER_OF_RANKS = re.compile(r"--nproc[-_]per[-_]node(?:=(.*))?")


class RankCommand(NamedTuple):
    """The command of each rank, and the ranks per machine; 0 for one on each GPU."""

    words: Sequence[str]
    ranks: int = 0


def job_kind(command: Sequence[str], preset: str | None, wants_join_mode: bool) -> JobKind | None:
    """Returns the kind of job that a command needs; None if it runs in join mode.

    Args:
        command: the training command.
        preset: the value of `--preset`.
        wants_join_mode: whether the user has given an option that only join mode has.

    Raises:
        ConfigError: the preset needs a job, which this command cannot be.
    """
    needs_group = preset is not None and preset not in JOIN_MODE_PRESETS
    if wants_join_mode and not needs_group:
        return None
    sources = source_texts(command)
    code = "\n".join(text for file, text in sources.items() if file.suffix == ".py")
    has_group = "init_process_group(" in code
    if preset is None and has_group and "gradient_hook" in code:
        return "hook"
    if not (needs_group or (has_group and (preset is not None or "LocalSGD(" in code))):
        return None
    if ".backward(" in code and not _DISTRIBUTES.search(code):
        raise ConfigError(NEEDS_DDP)
    for file, text in sources.items():
        if file.suffix in SHELL_SUFFIXES and (launcher := _LAUNCHER.search(text)):
            raise ConfigError(
                f"{file} calls {launcher[0]}, but --hosts starts the ranks of this job itself. "
                "Let it call python instead"
            )
    return "rounds"


def rank_command(command: Sequence[str]) -> RankCommand:
    """Returns what each rank runs, without the launcher that a command may begin with.

    Raises:
        ConfigError: that launcher has an option which the job could not keep.

    Example:
        >>> rank_command(["torchrun", "--standalone", "--nproc-per-node", "2", "a.py", "-x"])
        RankCommand(words=['python', 'a.py', '-x'], ranks=2)
    """
    program = Path(command[0]).name
    if program == "torchrun":
        rest = [*command[1:]]
    elif [program, *command[1:2]] == ["accelerate", "launch"]:
        rest = [*command[2:]]
    elif [*command[1:3]] == ["-m", "torch.distributed.run"]:
        rest = [*command[3:]]
    else:
        return RankCommand(command)
    ranks = 0
    while rest and rest[0].startswith("-") and rest[0] != "-m":
        option = rest.pop(0)
        if match := _NUMBER_OF_RANKS.fullmatch(option):
            value = match[1] or (rest.pop(0) if rest else "")
            ranks = int(value) if value.isdecimal() else 0
        elif option != "--standalone":
            raise ConfigError(
                f"--hosts starts the ranks of this job itself, so leave out {brief(option)}. Write "
                "`python train.py`, or `torchrun --nproc-per-node N train.py`"
            )
    return RankCommand(["python", *rest], ranks)
