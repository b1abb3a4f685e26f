"""Stores what `python -m bench.commands chaos` finds, by kind of exchange.

python -m bench.chaos      # three minutes
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import mean

from bench import stored_tables

STORIES = 24


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        files = ["--json", f"{folder}/found", "--log", f"{folder}/log"]
        # It ends with an error if a story fails one of its checks.
        command = [sys.executable, "-m", "bench.commands", "chaos", f"--stories={STORIES}", *files]
        subprocess.run(command, check=True)
        stories = json.loads(Path(folder, "found").read_text())["results"]
    lines = [
        "| kind | scenarios | faults | accuracy | without faults | largest difference, points "
        "| updates accounted for to |"
    ]
    for kind in dict.fromkeys(story["kind"] for story in stories):
        own = [story for story in stories if story["kind"] == kind]
        wild, calm = (100 * mean(s[name] for s in own) for name in ("accuracy", "calm_accuracy"))
        apart = 100 * max(abs(s["accuracy"] - s["calm_accuracy"]) for s in own)
        lines.append(
            f"| {kind} | {len(own)} | {sum(len(s['events']) for s in own)} | {wild:.1f} % "
            f"| {calm:.1f} % | {apart:.2f} | {max(s['conservation_error'] for s in own):.0e} |"
        )
    stored_tables.record("faults", "chaos", "python -m bench.chaos", lines)


if __name__ == "__main__":
    main()
