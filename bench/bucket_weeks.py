"""Runs over a bucket in virtual time, whose workers and store fail at random; a story is its seed.

The stories and their checks are those of tests/local_steps/store_rounds/bucket_stories.py; here
they are long.

    python -m bench.bucket_weeks --stories 12 --rounds 2016
"""

from __future__ import annotations

import argparse
import logging

import torch

from bench import stored_tables

KINDS = ("pause", "death", "leave", "twin", "paused twin", "outage", "expired", "error")


def main() -> None:
    from tests.local_steps.store_rounds.bucket_stories import played

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stories", type=int, default=12)
    parser.add_argument("--first", type=int, default=0, help="seed of the first story")
    parser.add_argument("--rounds", type=int, default=2016, help="2016 rounds are a week")
    given = parser.parse_args()
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    rows = []
    for seed in range(given.first, given.first + given.stories):
        story = played(seed, given.rounds)
        least = min(held / of for held, of in story.shares(0))
        cells = [seed, story.N, "yes" if story.overwrites else "no", f"{story.lag:g}"]
        cells += [f"{story.now / 86400:.1f}", *(story.events[k] for k in KINDS), f"{least:.1%}"]
        rows.append(f"| {' | '.join(map(str, cells))} |")
        print(rows[-1], flush=True)
    command = f"--stories {given.stories} --first {given.first} --rounds {given.rounds}"
    head = f"| seed | workers | overwrites | lag, s | days | {' | '.join(KINDS)} | lowest share |"
    stored_tables.record(
        "faults", "bucket", f"python -m bench.bucket_weeks {command}", [head, *rows]
    )


if __name__ == "__main__":
    main()
