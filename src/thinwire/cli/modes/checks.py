"""The checks that several modes of `thinwire run` make before they start the command."""

from __future__ import annotations

import re
import sys
from pathlib import Path

from thinwire.base.command import VARIABLE
from thinwire.base.warning import WarningName, with_name
from thinwire.cli.modes.request import RunRequest
from thinwire.cli.script_options import ScriptOptions

INSIDE = "Put `thinwire run` inside it, right before torchrun or python"
LAUNCHERS = {
    **dict.fromkeys(("ssh", "pdsh", "sudo", "docker", "podman", "kubectl", "sky", "qsub"), INSIDE),
    **dict.fromkeys(("mpirun", "mpiexec"), f"{INSIDE}, or give Open MPI -x PYTHONPATH"),
    **dict.fromkeys(
        ("ray", "torchx", "modal"),
        "Use `from thinwire import DistributedDataParallel` in the script",
    ),
}
"""Commands whose ranks may not inherit the environment, each with a suggested workaround."""


def check_before_start(request: RunRequest) -> None:
    """Checks the settings, and warns if the command's ranks may not receive them."""
    script = request.script
    # The check imports torch, which takes seconds.
    if script.preset or request.values or script.has_schedule:
        check_settings(script)
    _warn_of_lost_environment(request.command, has_key=script.key is not None)


def check_settings(script: ScriptOptions) -> None:
    """Raises a ConfigError early for settings that the ranks would reject after loading."""
    from thinwire.local_steps.resolve import preset_of, resolve
    from thinwire.local_steps.worker.settings import Settings

    options = script.to_dict()
    Settings.of(resolved := resolve({}, "wrapper", options)).check()
    if (preset := preset_of(options)) != script.preset:
        name = min(script.arguments.keys() - {"H"})
        has_density = "density" in script.arguments
        sparsity_note = ", one bit per element, no sparsity warm-up" * has_density
        _warn(
            "preset-changed",
            f"--set {name} selects the preset {preset} in place of the default: "
            f"H={resolved['H']}{sparsity_note}, and no orthogonalization. That can raise the "
            f"loss. If you want it, add --preset {preset}",
        )


def _warn_of_lost_environment(command: list[str], has_key: bool) -> None:
    if workaround := _environment_workaround(command):
        _warn(
            "plain-ddp",
            f"{Path(command[0]).name} may start ranks without this environment. Such ranks would "
            f"run plain DDP{', unencrypted' * has_key}. {workaround}",
        )


def _environment_workaround(command: list[str]) -> str | None:
    """Returns a workaround if the command's ranks may not inherit the environment; else None."""
    name, words = Path(command[0]).name, " ".join(command[1:])
    if re.search(rf"\b({VARIABLE}|PYTHONPATH)\b(?!=)", words):
        return None  # The command forwards one of these variables.
    if name in ("srun", "sbatch") and re.search(r"--export[= ](?!ALL\b)", words):
        return "Give it --export=ALL"
    return LAUNCHERS.get(name)


def _warn(name: WarningName, text: str) -> None:
    print(f"thinwire: {with_name(name, text)}", file=sys.stderr, flush=True)
