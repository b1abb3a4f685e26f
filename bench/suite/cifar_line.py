"""The CIFAR-10 recipe, unchanged, under `thinwire run` on a line of 20 Mbit/s.

sudo python bench/suite/cifar_line.py --data DIR      # ten minutes; run nothing beside it
"""

from __future__ import annotations

import argparse
import re
import sys
from pathlib import Path

sys.path += [str(Path(__file__).parents[1] / name) for name in ("", "netlab")]
import stored
from in_time import HOSTS, TRIP, on_line, schedule_in

NAME, COMMAND = "cifar_line", "python bench/suite/cifar_line.py --data DIR"
MBIT, RECIPE = 20, stored.ROOT / "recipes" / "cifar10" / "train.py"


def measure(data: Path) -> stored.Row:
    """Returns what the recipe prints after its last epoch, and what the busiest host has sent."""
    log, sent = on_line([str(RECIPE), "--data", str(data.resolve())], MBIT, limit=3600)
    epochs, right, seconds = re.findall(r"epoch (\d+): (\S+) % right, .*, (\d+) s", log)[-1]
    found = {"epochs": int(epochs), "accuracy": float(right), "seconds": int(seconds)}
    return found | {"bytes": sent, "H": schedule_in(log)}


def page(rows: list[stored.Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    (own,) = rows
    (ddp,) = stored.find(stored.rows_of("papers"), method="DDP", epochs=own["epochs"], seed=0)
    dense = ddp["curve"][-1][1]
    runs = (
        ("`thinwire run`", own["accuracy"], own["bytes"], f"{own['seconds']} s"),
        ("DDP", ddp["accuracy"], dense, f"{8 * dense / MBIT / 1e6:.0f} s for its bytes alone"),
    )
    lines = [[name, f"{right:.1f} %", f"{n / 1e6:,.0f} MB", time] for name, right, n, time in runs]
    return [
        "# CIFAR-10 on a slow link",
        stored.source(rows),
        f"{HOSTS} hosts run `recipes/cifar10/train.py` for {own['epochs']} epochs, with no option "
        f"but its data, and one seed. They share the machine's cores. The link has {MBIT} Mbit/s "
        f"and a round trip of {1e3 * TRIP:.0f} ms.",
        stored.table(["", "accuracy", "sent by the busiest host", "time"], lines),
        "thinwire's bytes are those of the network interface. DDP's accuracy does not depend on "
        "the line, and is that of [the same recipe on loopback](papers.md); its bytes and time are "
        f"calculated. thinwire chose H=`{own['H']}`.",
    ]


def main() -> None:
    import jobs

    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--data", type=Path, required=True, help="the folder with train/ and test/")
    asked = p.parse_args()
    stored.origin()
    jobs.compile_kernels()
    stored.store(NAME, COMMAND, {"mbit": MBIT}, measure(asked.data))
    stored.write_page(NAME, page(stored.rows_of(NAME)))


if __name__ == "__main__":
    main()
