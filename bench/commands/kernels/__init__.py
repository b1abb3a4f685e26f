"""The command `kernels` measures the speed of the kernels on this machine."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from thinwire.base.files import check_writable
from thinwire.base.units import format_size
from thinwire.cli.output import bars, document, write_json
from thinwire.errors import ConfigError
from thinwire.runs import cores, machine

SIZES = ("1e5", "1e6", "resnet50", "gpt2")
COLUMNS = 120


def bench_kernels(
    json: Annotated[Path | None, typer.Option(help="Also write the results to this file.")] = None,
    sizes: Annotated[
        str, typer.Option(help=f"Sizes of the vectors: {', '.join(SIZES)}, separated by commas.")
    ] = ",".join(SIZES),
    threads: Annotated[str, typer.Option(help="Numbers of threads, separated by commas.")] = "1,2",
    repeats: Annotated[int, typer.Option(min=1, max=999, help="Timings of each operation; "
                                         "of plain torch, at most three.")] = 7,
    seed: Annotated[int, typer.Option(min=0, help="Seed of vectors and random rounding.")] = 0,
) -> None:  # fmt: skip
    """Time every operation, and compare it with a memory copy, plain torch, and the entropy."""
    check_writable(json)
    chosen = [name.strip() for name in sizes.split(",")]
    wrong = [name for name in chosen if name not in SIZES]
    if wrong:
        raise ConfigError(f"no size {wrong[0]!r}; choose from {', '.join(SIZES)}")
    counts = _threads(threads)
    from bench.commands.kernels.operations import measure

    results: list[dict[str, Any]] = []
    with bars() as drawn:
        for name in chosen:
            for count in counts:
                part = f"{name}, {count} thread{'s' * (count > 1)}"
                drawn.add(part, 0)
                results += measure(name, count, repeats, seed)
                drawn.finish(part, "measured")
    if json is not None:
        write_json(json, document("bench kernels", seed, results))
    show(results, repeats, seed)


def _threads(text: str) -> list[int]:
    counts = []
    for part in text.split(","):
        if not part.strip().isdigit() or not 1 <= int(part) <= cores():
            raise ConfigError(
                f"{part.strip()!r} threads; give whole numbers from 1 to {cores()}, such as 1,2"
            )
        counts.append(int(part))
    return counts


def show(results: list[dict[str, Any]], repeats: int, seed: int) -> None:
    """Prints the results as a table, with the sizes and the machine."""
    from rich import box
    from rich.console import Console
    from rich.table import Table

    drawn = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for column in ("operation", "elements", "threads", "ms", "copies", "torch", "bytes", "entropy"):
        drawn.add_column(column, justify="left" if column == "operation" else "right")
    for r in results:
        peer, entropy = r["torch_seconds"], r["entropy_bytes"]
        drawn.add_row(
            r["op"],
            f"{r['elements']:,}",
            str(r["threads"]),
            f"{1e3 * r['seconds']:.2f}",
            f"{r['seconds'] / r['copy_seconds']:.2f}x",
            "" if peer is None else f"{peer / r['seconds']:.1f}x slower",
            "" if r["bytes"] is None else format_size(r["bytes"]),
            "" if entropy is None else f"{100 * (r['bytes'] / entropy - 1):+.1f} %",
        )
    console, host = Console(width=COLUMNS), machine()
    console.print(drawn)
    console.print(
        f"Medians of {repeats} timings. copies: time relative to a copy of the same vector in the "
        f"same run. entropy: bytes more than the least that any code could need. {host['cpu']}, "
        f"{host['cores']} cores, torch {host['torch']}, numba {host['numba']}, seed {seed}."
    )
