"""Runs over a bucket in virtual time, whose workers and store fail at random; a story is its seed.

The stories and their checks are those of tests/bucket/bucket_stories.py; here they are long.

    python bench/bucket_weeks.py --stories 12 --rounds 2016
"""

from __future__ import annotations

import argparse
import logging
import sys
from datetime import datetime, timezone
from pathlib import Path

import torch

KINDS = ("pause", "death", "leave", "twin", "paused twin", "outage", "expired", "error")


def main() -> None:
    sys.path.insert(0, str(Path(__file__).parents[1]))
    from tests.bucket.bucket_stories import SECONDS, WAIT, played

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stories", type=int, default=12)
    parser.add_argument("--first", type=int, default=0, help="seed of the first story")
    parser.add_argument("--rounds", type=int, default=2016, help="2016 rounds are a week")
    out = Path(__file__).with_name("RESULTS-bucket_weeks.md")
    parser.add_argument("--out", type=Path, default=out)
    given = parser.parse_args()
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    rows = []
    for seed in range(given.first, given.first + given.stories):
        story = played(seed, given.rounds)
        least = min(held / of for held, of in story.shares(0))
        cells = [seed, story.N, "yes" if story.overwrites else "no", f"{story.lag:g}"]
        cells += [f"{story.now / 86400:.1f}", *(story.events[k] for k in KINDS), f"{least:.1%}"]
        rows.append(f"| {' | '.join(map(str, cells))} |\n")
        print(rows[-1], end="", flush=True)
    command = f"--stories {given.stories} --first {given.first} --rounds {given.rounds}"
    text = f"""# Days over a bucket, in virtual time

{datetime.now(timezone.utc).date()}, `python bench/bucket_weeks.py {command}`.

Rounds of {SECONDS:g} s with `wait={WAIT:g}`. The workers run the real code. The store is
simulated: it shows new objects after a lag, loses 2 % of its responses, and lets old objects
expire.

Each row is one scenario, and the columns from "pause" to "error" count its events. A twin is a
second process with the same rank. An error ends a worker, which is then restarted.

In every scenario:

- The replicas were equal after every round.
- No update was applied twice, for the workers that were running at the end.
- A worker that had run for two rounds took part in every round while the store was healthy.

A worker's participation is the share of rounds that include its update. Only rounds in which the
worker was running and the store was healthy count. The goal is 90 % for every worker.

| seed | workers | overwrites | lag, s | days | {" | ".join(KINDS)} | lowest participation |
{"|---" * (6 + len(KINDS))}|
{"".join(rows)}"""
    given.out.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
