"""Why a bolder rule suits some small jobs better: each of its differences, switched on alone.

    python -m bench.suite.bolder_rule --mnist DIR --seeds 0 1 2    # a quarter of an hour

Results go to bench/results/jobs.json.
"""

from __future__ import annotations

import argparse
import gc
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import numpy as np
import torch
from torch import Tensor

import thinwire as tw
from bench import stored
from bench.suite import jobs, run
from bench.suite.jobs_page import EARLIER, EARLIER_JOBS, MACHINES, page
from bench.suite.other_jobs import NAME, with_thinwire
from thinwire.algorithm.default_method import damping, orthogonalize, step_size, update
from thinwire.algorithm.default_method.missing_steps import limit_of_earlier_releases
from thinwire.algorithm.default_method.rule import Method, State

COMMAND = "python -m bench.suite.bolder_rule"


def _boost() -> AbstractContextManager[Any]:
    return patch.object(Method, "_max_boost", lambda own, *_: limit_of_earlier_releases(own.N))


@contextmanager
def _decay() -> Iterator[None]:
    rates = [1e-30]
    for_workers = Method._for_workers
    after_round = Method.after_round

    def noting(own: Method, *given: Any) -> Any:
        rates.append(given[-2])
        return after_round(own, *given)

    def raised(own: Method, *given: Any, **named: Any) -> Any:
        factor = min(50.0, max(rates) / max(rates[-1], 1e-30)) ** 0.35
        return for_workers(own, *given, **named) * np.where(own.hidden, factor, 1.0)

    with patch.object(Method, "after_round", noting), patch.object(Method, "_for_workers", raised):
        yield


def _step_sizes() -> AbstractContextManager[Any]:
    def gains(_: Any, N: int, is_adaptive: bool, turn: int) -> tuple[float, float]:
        others = step_size.warmed_up(step_size.for_workers(N, is_adaptive), 2 * turn + 1)
        return step_size.warmed_up(1.5 * N**0.25, turn), others

    return patch.object(tw.Evened, "gains", gains)


def _orthogonalization() -> AbstractContextManager[Any]:
    def in_place(M: Tensor, _: Tensor, moved: Tensor, weights: list[float], device: Any) -> None:
        X = orthogonalize._orthogonal_bands(M, device)
        shares = ((2 * torch.tensor(weights) - 1) / 0.75).clamp(0, 1).view(-1, 1, 1)
        M.lerp_(orthogonalize.keep_only(X, moved), shares)

    return patch.object(update, "orthogonalize", in_place)


def _lookahead() -> AbstractContextManager[Any]:
    coefficients = Method.coefficients

    def further(own: Method, state: State, round: int) -> list[update.Coefficients]:
        boost = state.boost.factor if state.boost else 1.0
        found = []
        for each in coefficients(own, state, round):
            reach = 1.4 if each.orthogonal else 0.8
            found.append(each._replace(lookahead=min(0.8, reach * boost / each.step_size)))
        return found

    return patch.object(Method, "coefficients", further)


def _damping() -> AbstractContextManager[Any]:
    after = damping.Damping.after

    def with_slack(own: damping.Damping, values: Any, sample: Any, full: Any) -> damping.Damping:
        # `after` takes its slack from the counts, and nothing else.
        slack = 0.5 / np.sqrt(sample.counts) + np.minimum(0.1, 1 / np.sqrt(sample.counts))
        fewer = Mock(wraps=sample, counts=(0.5 / slack) ** 2)
        return after(own, values, fewer, full)

    return patch.object(damping.Damping, "after", with_slack)


SWITCHES: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    "boost": _boost,
    "decay": _decay,
    "step sizes": _step_sizes,
    "orthogonalization": _orthogonalization,
    "lookahead": _lookahead,
    "damping": _damping,
}


def loss_with(change: str, job: jobs.Job, seed: int) -> float:
    """Returns the loss with one difference of the earlier rule, or with "all"."""
    with ExitStack() as stack:
        for name, switch in SWITCHES.items():
            if change in (name, "all"):
                stack.enter_context(switch())
        return with_thinwire(job, seed, MACHINES, tw.Evened())


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--mnist", type=Path, default=Path("mnist"), help="the folder of its IDX files")
    asked = run.begin_measuring(p)
    known = jobs.jobs(asked.mnist)
    gc.freeze()  # Each new optimizer searches all objects.
    for seed in asked.seeds:
        for name in EARLIER_JOBS:
            for change in EARLIER:
                key = {"job": name, "method": "earlier", "divisor": MACHINES, "off": change}
                key["seed"] = seed
                if not stored.find(stored.reusable(NAME, asked.out), **key):
                    loss = float(f"{loss_with(change, known[name], seed):.5g}")
                    stored.store(NAME, COMMAND, key, {"loss": loss}, asked.out)
    stored.write_page(NAME, page(stored.rows_of(NAME, asked.out)), asked.out)


if __name__ == "__main__":
    main()
