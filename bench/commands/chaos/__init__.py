"""The command `chaos` injects faults into training runs, and checks their results."""

from __future__ import annotations

import importlib.util
import json as json_format
import math
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, stdev
from typing import Annotated, Any

import typer

from bench import package_environment
from bench.commands.chaos.hosts import check_allowed
from bench.commands.chaos.scenario import KINDS, Scenario, draw_scenario
from thinwire.base.files import check_writable
from thinwire.base.platforms import native
from thinwire.cli.launcher import Launcher, environment
from thinwire.cli.output import Bars, bars, document, echo, logged, write_json
from thinwire.errors import ConfigError, ThinwireError
from thinwire.runs import RunLog

GRACE = 5.0
"""Seconds that the process that runs the scenarios gets to stop all workers."""


def chaos(
    stories: Annotated[int, typer.Option(min=1, help="Number of fault scenarios.")] = 20,
    seed: Annotated[
        int,
        typer.Option(min=0, help="The same seed and scenario number give the same fault scenario."),
    ] = 0,
    first: Annotated[int, typer.Option(min=0, help="Number of the first scenario.")] = 0,
    kind: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KIND",
            help="Play only this kind of exchange: sync, elastic, ring or gossip. May be repeated.",
        ),
    ] = None,
    namespaces: Annotated[
        bool,
        typer.Option(
            "--namespaces",
            help="Give each worker its own network namespace, to cut its link there. Needs root.",
        ),
    ] = False,
    json: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Also write the results here, as JSON.")
    ] = None,
    log: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Write the log here, as JSON lines; by default into runs/."
        ),
    ] = None,
) -> None:
    """Disturb training runs with random faults, and check that no update is lost.

    In each scenario, four worker processes on this machine learn to read digits.
    Where all send to all (sync or elastic, gather) they use the default method,
    isoloco; with a master, a ring or gossip they use the papers' methods.
    Meanwhile workers are killed or stopped, links slowed or cut, disks filled, or
    snapshots altered. At the end of each one, every update must be accounted
    for; the accuracy must be that of the same run without faults, within the
    spread of fault-free runs with other seeds; and the weights must be exactly
    those of a fault-free run in which the same workers were absent.
    """
    check_writable(json)
    kinds = _kinds(kind)
    if namespaces:
        check_allowed()
    # First, since no installation would help.
    native.require_posix("`chaos`", "run it on another machine, or in WSL")
    needed = {"sklearn": "scikit-learn", "torchft": 'torchft "opentelemetry-sdk<1.46"'}
    for package, requirements in needed.items():
        if importlib.util.find_spec(package) is None:
            raise ConfigError(f"chaos needs {package}: pip install {requirements}")
    settings = {"stories": stories, "first": first, "kinds": list(kinds), "hosts": namespaces}
    scenarios = [
        draw_scenario(seed, first + number, kinds, namespaces) for number in range(stories)
    ]
    with logged("chaos", seed, settings, log) as run, bars() as drawn:
        results = play_all(scenarios, run, drawn)
    if json is not None:
        write_json(json, document("chaos", seed, results))
    show(results)
    echo(f"Log: {run.file}")
    bad = [result for result in results if problem(result)]
    if bad:
        again = ["python -m bench.commands chaos --stories 1"]
        again += [f"--seed {seed} --first {bad[0]['story']}"]
        again += [f"--kind {name}" for name in kind or []] + ["--namespaces"] * namespaces
        raise ThinwireError(
            f"scenario {bad[0]['story']}: {problem(bad[0])}; replay it with `{' '.join(again)}`"
        )
    off = [balance.problem for balance in balances(results) if balance.problem]
    if off:
        raise ThinwireError("; ".join(off))


def play_all(scenarios: list[Scenario], run: RunLog, drawn: Bars) -> list[dict[str, Any]]:
    """Runs scenarios one after another and returns their results.

    Args:
        scenarios: the scenarios, in the order in which they run.
        run: the log that gets each result.
        drawn: the progress bars.
    """
    results = []
    drawn.add("starting", 0)
    with _player() as player:
        _read(player)
        drawn.finish("starting")
        for scenario in scenarios:
            name = f"scenario {scenario.number}: {scenario.kind}, {scenario.form}"
            drawn.add(name, 1)
            result = _ask(player, scenario.as_dict())
            seeds = _ask(player, {"seeds_of": [scenario.kind, scenario.form]})
            result["calm_spread"] = spread(seeds["accuracies"])
            result["within_spread"] = result["ended"] and within(result)
            run.write("story", **result)
            results.append(result)
            drawn.advance(name, _note(result))
    return results


def _kinds(asked: list[str] | None) -> tuple[str, ...]:
    for kind in asked or []:
        if kind not in KINDS:
            raise ConfigError(f"--kind {kind}: choose from {', '.join(KINDS)}")
    return tuple(asked or KINDS)


def _note(result: dict[str, Any]) -> str:
    happened = ", ".join(event["what"] for event in result["events"])
    if problem(result):
        return f"{happened}: {problem(result)}"
    return (
        f"{happened}: accuracy {result['accuracy']:.1%}, without faults "
        f"{result['calm_accuracy']:.1%}, updates accounted for to "
        f"{result['conservation_error']:.0e}, {result['seconds']:.1f} s"
    )


@contextmanager
def _player() -> Iterator[subprocess.Popen[str]]:
    launcher = Launcher()
    env = {**environment(), **package_environment(), "RUST_LOG": "off"}
    try:
        program = ["-m", "bench.commands.chaos.play"]
        yield launcher.spawn(program, stdout=subprocess.PIPE, env=env, text=True)
    finally:
        launcher.close(GRACE)


def _ask(player: subprocess.Popen[str], what: dict[str, Any]) -> dict[str, Any]:
    assert player.stdin is not None
    player.stdin.write(json_format.dumps(what) + "\n")
    player.stdin.flush()
    return _read(player)


def _read(player: subprocess.Popen[str]) -> dict[str, Any]:
    assert player.stdout is not None
    line = player.stdout.readline()
    if not line:
        raise ThinwireError(f"the process that plays the scenarios ended with {player.wait()}")
    answer: dict[str, Any] = json_format.loads(line)
    return answer


Result = dict[str, Any]
CONSERVED = 1e-5
FEW = 8
"""With fewer scenarios of a kind, their mean accuracy difference is mostly noise."""
HAIR = 1e-9
"""The tolerance for accuracies. They count images, so a smaller difference is rounding error."""


def spread(accuracies: Sequence[float]) -> dict[str, float]:
    """Returns statistics of the accuracies of fault-free runs that differ only in their seeds.

    Example:
        >>> found = spread([0.96, 0.97, 0.95])
        >>> found["lowest"], found["highest"], round(found["sd"], 4), found["seeds"]
        (0.95, 0.97, 0.01, 3)
    """
    return {
        "lowest": min(accuracies),
        "highest": max(accuracies),
        "mean": mean(accuracies),
        "sd": stdev(accuracies),
        "seeds": len(accuracies),
    }


def within(result: Result) -> bool:
    """Returns whether a scenario's distance from its baseline is within the baselines' spread.

    A scenario and its baseline share a seed, so the seed affects both in the same way.
    """
    seeds = result["calm_spread"]
    apart = abs(result["accuracy"] - result["calm_accuracy"])
    return bool(apart <= seeds["highest"] - seeds["lowest"] + HAIR)


def problem(result: Result) -> str | None:
    """Describes the first check that a scenario's result fails; None if it passes all of them."""
    if not result["ended"]:
        return f"it did not end as it should: {result['why']}"
    if not result["conservation_error"] <= CONSERVED:
        return f"{result['conservation_error']:.1e} of all updates are missing"
    if result["left_over"]:
        return "it left a process behind"
    lost = any(event["what"] == "lose" for event in result["events"])
    if not lost and not result["same_bits_as_attended"]:
        return (
            "it ended with other weights than a fault-free run in which the same workers were "
            "absent"
        )
    if not result["within_spread"]:
        seeds = result["calm_spread"]
        return (
            f"it ended with accuracy {result['accuracy']:.1%}, and without faults with "
            f"{result['calm_accuracy']:.1%}; fault-free runs with {seeds['seeds']} seeds differ "
            f"by {seeds['highest'] - seeds['lowest']:.1%} at most"
        )
    return None


@dataclass(frozen=True)
class Balance:
    """The accuracy difference between the scenarios of one kind and their fault-free baselines.

    Args:
        kind: the kind of exchange.
        stories: the number of scenarios of this kind that ran to the end.
        mean: the mean difference of their accuracies from the baselines'.
        error: the standard error of that mean; NaN for one scenario.
        bound: the largest allowed absolute value of the mean.
    """

    kind: str
    stories: int
    mean: float
    error: float
    bound: float

    @property
    def problem(self) -> str | None:
        """An error message if the mean accuracy difference exceeds the bound, else None."""
        if abs(self.mean) <= self.bound + HAIR:
            return None
        return (
            f"{self.kind}: on average, the accuracy of {self.stories} scenarios differs by "
            f"{100 * self.mean:+.2f} points from their fault-free runs (standard error "
            f"{100 * self.error:.2f}); at most {100 * self.bound:.2f} are allowed"
        )


def balances(results: Sequence[Result]) -> list[Balance]:
    """Returns a `Balance` for each kind of exchange with at least one completed scenario.

    The mean difference may be as large as one standard deviation across seeds. Two runs that differ
    only by chance are sqrt(2) standard deviations apart. With fewer than eight such pairs, two
    standard errors exceed one standard deviation, and become the bound instead.
    """
    found = []
    for kind in KINDS:
        mine = [r for r in results if r["kind"] == kind and r["ended"]]
        if not mine:
            continue
        n = len(mine)
        apart = [r["accuracy"] - r["calm_accuracy"] for r in mine]
        sd = math.sqrt(mean(r["calm_spread"]["sd"] ** 2 for r in mine))
        error = stdev(apart) / math.sqrt(n) if n > 1 else math.nan
        bound = sd * max(1.0, math.sqrt(FEW / n))
        found.append(Balance(kind, n, mean(apart), error, bound))
    return found


def show(results: Sequence[Result]) -> None:
    """Prints one line for each kind of exchange."""
    from rich.console import Console
    from rich.table import Table

    table = Table(box=None, pad_edge=False)
    for heading in (
        "kind", "ended", "accuracy", "apart", "within", "bits", "conserved", "held up",
    ):  # fmt: skip
        table.add_column(heading, justify="left" if heading == "kind" else "right", no_wrap=True)
    found = {balance.kind: balance for balance in balances(results)}
    for kind in KINDS:
        mine = [r for r in results if r["kind"] == kind]
        fine = [r for r in mine if r["ended"]]
        if not fine:
            if mine:
                table.add_row(kind, f"0/{len(mine)}")
            continue
        balance = found[kind]
        table.add_row(
            kind,
            f"{len(fine)}/{len(mine)}",
            f"{mean(r['accuracy'] for r in fine):.1%}",
            f"{100 * balance.mean:+.2f}"
            + (f" ± {100 * balance.error:.2f}" if balance.stories > 1 else ""),
            f"{sum(r['within_spread'] for r in fine)}/{len(fine)}",
            f"{sum(r['same_bits_as_attended'] for r in fine)}/{len(fine)}",
            f"{max(r['conservation_error'] for r in fine):.0e}",
            f"{max(r['slowest_step'] for r in fine):.1f} s",
        )
    console = Console()
    console.print(table)
    console.print(
        "apart: percentage points between a run's accuracy and that of the fault-free run with "
        "the same seed, mean and standard error; within: runs that are no further apart than "
        "fault-free runs with other seeds; bits: runs with exactly the weights of a fault-free "
        "run in which the same workers were absent; held up: the longest step of a worker that "
        "was not harmed",
        soft_wrap=True,
    )
