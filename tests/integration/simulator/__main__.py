"""Prints the timeline of one seed, or the violations in a range of seeds."""

import argparse
import gc
import sys

import torch

from tests.integration.simulator.cluster import play
from tests.integration.simulator.invariants import violations
from tests.integration.simulator.scenario import (
    elastic_from_seed,
    from_seed,
    low_rank_from_seed,
    many_from_seed,
    survivors_from_seed,
    synchronous_from_seed,
    unlike_from_seed,
)

PROGRESS_INTERVAL = 100
"""The number of seeds between two lines of progress."""


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.integration.simulator", description=__doc__
    )
    parser.add_argument("first", type=int, help="the seed, or the first of a range")
    parser.add_argument("end", type=int, nargs="?", help="the seed after the last")
    parser.add_argument(
        "--elastic", action="store_true", help="machines come and go, with split steps"
    )
    parser.add_argument("--synchronous", action="store_true", help="the same without rounds")
    parser.add_argument("--unlike", action="store_true", help="the same with machines that differ")
    parser.add_argument("--many", action="store_true", help="the same with up to 16 machines")
    parser.add_argument("--low-rank", action="store_true", help="those three on slower links")
    parser.add_argument("--survivors", action="store_true", help="the listener fails, and others")
    given = parser.parse_args()
    torch.set_num_threads(1)
    gc.freeze()  # Each full collection would otherwise visit all objects of the imports.
    gc.set_threshold(50_000)
    failed = 0
    draw = elastic_from_seed if given.elastic else from_seed
    if given.synchronous:
        draw = synchronous_from_seed
    if given.unlike:
        draw = unlike_from_seed
    if given.many:
        draw = many_from_seed
    if given.low_rank:
        draw = low_rank_from_seed
    if given.survivors:
        draw = survivors_from_seed
    for seed in range(given.first, given.end or given.first + 1):
        cluster = play(draw(seed))
        if given.end is None:
            print(f"{cluster.scenario}\n\n{cluster.timeline}\n")
        found = list(violations(cluster))
        failed += bool(found)
        for violation in found:
            print(f"seed {seed}: {violation}", flush=True)
        if (seed + 1 - given.first) % PROGRESS_INTERVAL == 0:
            print(f"seeds {given.first} to {seed} have run, and {failed} have failed", flush=True)
    print(f"seeds that break an invariant: {failed}")
    return 1 if failed else 0


sys.exit(main())
