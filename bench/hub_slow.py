"""A worker ten times slower than the rest does not slow the others' updates per second.

Three workers learn the digits through a hub; two sleep 50 ms at each step. The third sleeps as
long as they do, or ten times as long, in turn; the others' rates are compared.

    python bench/hub_slow.py
"""

from __future__ import annotations

import argparse
import tempfile
import time
from dataclasses import replace
from datetime import datetime, timezone
from pathlib import Path
from statistics import mean

from published import publish

from thinwire.hub.endpoint import HubEndpoint
from thinwire.runs import ran_on
from thinwire_cli.demo.train import save_digits
from thinwire_cli.hub.demo import demo_settings
from thinwire_cli.hub.processes import HubJob, LocalHub, WorkerJob

PAUSE, H, GOAL = 0.05, 4, 0.95


def counts(local: LocalHub) -> dict[str, int]:
    return {w["name"]: w["sequence"] for w in HubEndpoint(local.address).status()["workers"]}


def rates(seed: int, factor: float, seconds: float) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="thinwire-slow-") as folder:
        data = f"{folder}/digits.npz"
        save_digits(data, seed)
        settings = replace(demo_settings(seed), H=H).as_dict()
        job = HubJob(settings, f"{folder}/state", "127.0.0.1:0", f"{folder}/log", seed)
        jobs = [
            WorkerJob(f"w{r}", "", data, r, 3, seed, 0.1, PAUSE * (factor if r == 2 else 1.0))
            for r in range(3)
        ]
        with LocalHub(job, jobs) as local:
            local.start_hub()
            for worker in jobs:
                local.start_worker(worker.name)
            while len(before := counts(local)) < 3 or min(before.values()) < 2:
                time.sleep(0.1)
            began = time.monotonic()
            time.sleep(seconds)
            after, took = counts(local), time.monotonic() - began
            local.stop_workers()
            local.stop_hub()
    return {name: (after[name] - before[name]) / took for name in after}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--seconds", type=float, default=25.0)
    parser.add_argument("--turns", type=int, default=4)
    parser.add_argument("--out", type=Path, default=Path("runs/hub_slow.md"))
    chosen = parser.parse_args()
    rows, ratios = [], []
    for step in range(chosen.turns):
        # In turns, so that what else the machine does weighs on both alike.
        order = (1.0, 10.0) if step % 2 == 0 else (10.0, 1.0)
        found = {factor: rates(step, factor, chosen.seconds) for factor in order}
        equal, slowed = found[1.0], found[10.0]
        others = [mean(r[name] for name in ("w0", "w1")) for r in (equal, slowed)]
        ratios.append(others[1] / others[0])
        figures = (*others, slowed["w2"], ratios[-1])
        rows.append(f"| {step} | " + " | ".join(f"{figure:.3f}" for figure in figures) + " |")
        print(rows[-1], flush=True)
    about = ran_on()
    text = "\n".join(
        [
            "# One slow worker among three",
            "",
            f"{datetime.now(timezone.utc):%Y-%m-%d}, `python bench/hub_slow.py`, seeds 0 to "
            f"{chosen.turns - 1}, {chosen.seconds:g} s each, H = {H}. {about}.",
            "",
            "| seed | updates/s per worker, all equally fast | updates/s per fast worker, with "
            "one ten times slower | updates/s of the slow worker | fast workers, with / without a "
            "slow one |",
            "|---|---|---|---|---|",
            *rows,
            "",
            f"Mean ratio {mean(ratios):.3f}; goal at least {GOAL}.",
            "",
        ]
    )
    publish(text, chosen.out)


if __name__ == "__main__":
    main()
