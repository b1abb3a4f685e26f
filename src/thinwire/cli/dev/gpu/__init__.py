"""`thinwire doctor --gpu` tests kernels, synchronous steps, the DDP hook and rounds on a GPU.

Each part runs in processes of its own. If one fails, hangs or loses the device, only that part
ends, and the others continue. The last part is a short real training. `make gpu` also runs many
more training scripts: see `tests/integration/cuda`.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire.base.files import write_atomically
from thinwire.cli.local_group import LocalGroup
from thinwire.cli.output import document, write_json
from thinwire.errors import ThinwireError

if TYPE_CHECKING:
    from thinwire.cli.output import Bars

LIMIT = 720.0
"""Seconds for all parts before the last one, which always has its own limit."""


@dataclass(frozen=True)
class Part:
    """One part of the tests.

    Args:
        name: the name of its function.
        title: its title in the table.
        limit: seconds after which it is ended.
        N: the number of its processes.
        file: the module of this package that has the function.
    """

    name: str
    title: str
    limit: float
    N: int = 1
    file: str = "parts"

    @property
    def target(self) -> str:
        """The function that its processes run."""
        return f"thinwire.cli.dev.gpu.{self.file}:{self.name}"


PARTS = (
    Part("start", "Every kernel on every GPU: time until the first round can begin", 180),
    Part("operations", "Every operation: bit-identical to the host", 120),
    Part("steps", "Synchronous steps, on the device and on the host", 90, 2, "synchronous"),
    Part("hook", "The DDP hook, with 4 bits and with low-rank factors", 60, 2, "synchronous"),
    Part("parameters", "Parameters of each type", 30),
    Part("presets", "Every preset: bit-identical to the host", 90),
    Part("mixed", "A rank on the device and one on the host", 60, 2),
    Part("nccl", "Two GPUs by NCCL", 60, 2),
    Part("overlap", "Overlapped rounds on their own stream; waits in a local step", 60, 2),
    Part("full_card", "A GPU that is nearly full, beside one with room", 120, 2),
    Part("evening", "Orthogonalization, compared with a matrix product and with the host", 30),
    Part("rounds", "Rounds of 100 million parameters, two workers on one GPU", 150, 2),
    Part("speed", "Speed, compared with a copy and with plain torch", 120, file="speed"),
    Part("long_vectors", "More than 2^31 entries", 90),
    Part("sanitizer", "Under compute-sanitizer", 210),
    Part(
        "training",
        "A real training: two machines, compared with one and a stopwatch",
        300,
        file="training",
    ),
)


def examine(drawn: Bars, device: str = "cuda", small: bool = False) -> list[dict[str, Any]]:
    """Runs all parts and returns the result of each.

    Args:
        drawn: the progress bars.
        device: "cuda", or "cpu" under Triton's interpreter.
        small: skips the long vectors.
    """
    began, found = time.monotonic(), []
    for part in PARTS:
        left = part.limit if part is PARTS[-1] else LIMIT - (time.monotonic() - began)
        drawn.add(part.name, 0)
        found.append(run(part, {"device": device, "small": small}, min(part.limit, left)))
        drawn.finish(part.name, "ok" if found[-1]["ok"] else f"FAILED: {found[-1]['fault']}")
    return found


def run(part: Part, args: dict[str, Any], limit: float) -> dict[str, Any]:
    """Runs one part and returns its rows, its duration, and its error if it failed."""
    began, rows, fault = time.monotonic(), [], ""
    if limit <= 10:
        return _result(
            part, 0.0, [], f"the {LIMIT:.0f} s for all tests were used up; run this one again alone"
        )
    try:
        with LocalGroup(part.N, part.target, args, timeout=limit) as ranks:
            for message in ranks.messages(limit):
                rows.append({k: v for k, v in message.items() if k not in ("event", "rank")})
    except ThinwireError as error:
        fault = str(error)
    ends = {row["digest"] for row in rows if "digest" in row}
    if len(ends) > 1:
        fault = fault or "the ranks end with different parameters"
    wrong = [str(row.get("fault") or row) for row in rows if not row.get("ok", True)]
    return _result(part, time.monotonic() - began, rows, fault or next(iter(wrong), ""))


def _result(part: Part, seconds: float, rows: list[dict[str, Any]], fault: str) -> dict[str, Any]:
    return {
        "part": part.name,
        "title": part.title,
        "ok": not fault,
        "fault": fault,
        "seconds": round(seconds, 1),
        "rows": rows,
    }


def write(file: Path, found: list[dict[str, Any]], about: dict[str, Any]) -> Path:
    """Writes the results as JSON, and beside that as Markdown.

    Args:
        file: the JSON file.
        found: what `examine` returned.
        about: card, driver and versions.

    Returns:
        The Markdown file.
    """
    write_json(file, {**document("doctor --gpu", 0, found), "gpu": about})
    page = file.with_suffix(".md")
    write_atomically(page, _page(found, about).encode())
    return page


def _page(found: list[dict[str, Any]], about: dict[str, Any]) -> str:
    lines = ["# `thinwire doctor --gpu`", ""]
    lines += [", ".join(f"{name} {value}" for name, value in about.items()) + ".", ""]
    for each in found:
        verdict = "ok" if each["ok"] else f"FAILED: {_cell(each['fault'])}"
        lines += [f"## {each['title']}", "", f"{verdict}, {each['seconds']} s.", ""]
        rows = [{k: v for k, v in row.items() if k != "digest"} for row in each["rows"]]
        names = list(dict.fromkeys(name for row in rows for name in row))
        if names:
            lines.append(f"| {' | '.join(name.replace('_', ' ') for name in names)} |")
            lines.append("|---" * len(names) + "|")
            lines += [f"| {' | '.join(_cell(row.get(n, '')) for n in names)} |" for row in rows]
            lines.append("")
    return "\n".join(lines)


def _cell(value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "NO"
    return " ".join(str(value).replace("|", "\\|").split())


def about() -> dict[str, Any]:
    """Returns this machine's card, its driver, and versions."""
    import torch

    card = torch.cuda.get_device_properties(0)
    try:
        triton = metadata.version("triton")
    except metadata.PackageNotFoundError:
        triton = "missing"
    return {
        "card": card.name,
        "cards": torch.cuda.device_count(),
        "memory": f"{card.total_memory / 2**30:.0f} GiB",
        "sm": f"{card.major}{card.minor}",
        "driver": _driver(),
        "CUDA": torch.version.cuda or torch.version.hip or "unknown",
        "torch": torch.__version__,
        "Triton": triton,
    }


def _driver() -> str:
    version = Path("/proc/driver/nvidia/version")
    if not version.is_file():
        return "unknown"
    words = version.read_text(encoding="utf-8", errors="replace").split()
    return next((word for word in words if word[:1].isdigit() and "." in word), "unknown")
