"""Every kernel beside a copy and plain torch, at ResNet-50's size.

    python -m bench.kernels      # two minutes; run nothing beside it

It stores what `python -m bench.commands kernels` measures, which takes other sizes and threads.
"""

from __future__ import annotations

from typing import Any

from bench import stored_tables
from bench.commands.kernels.operations import measure

SEED, REPEATS = 0, 7


def line(one: dict[str, Any], two: dict[str, Any]) -> str:
    peer, least = one["torch_seconds"], one["entropy_bytes"]
    cells = (
        one["op"],
        f"{1e3 * one['seconds']:.1f}",
        f"{one['seconds'] / one['copy_seconds']:.1f}",
        "" if peer is None else f"{peer / one['seconds']:.1f}",
        "" if one["bytes"] is None else f"{one['bytes']:,}",
        "" if least is None else f"{100 * (one['bytes'] / least - 1):+.1f} %",
        f"{one['seconds'] / two['seconds']:.1f}",
    )
    return f"| {' | '.join(cells)} |"


def main() -> None:
    one, two = (measure("resnet50", threads, REPEATS, SEED) for threads in (1, 2))
    head = "| operation | ms | copies | torch | bytes | above | two threads |"
    stored_tables.record(
        "kernels", "kernels", "python -m bench.kernels", [head, *map(line, one, two)]
    )


if __name__ == "__main__":
    main()
