"""`thinwire simulate` runs a method on many simulated machines, in virtual time."""

from __future__ import annotations

import importlib.util
import io
import math
import textwrap
import time
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from thinwire.base import units
from thinwire.base.busiest import ddp_link, fewer_or_more, times_fewer
from thinwire.base.files import check_writable, write_atomically
from thinwire.base.link import Link
from thinwire.base.platforms import native
from thinwire.base.units import format_size
from thinwire.cli.mesh import of_ranks
from thinwire.cli.output import Bars, bars, check_picture, document, echo, logged, write_json
from thinwire.cli.plan.speeds import parsed
from thinwire.errors import ConfigError
from thinwire.runs import RunLog

if TYPE_CHECKING:
    from thinwire.algorithm.exchange import Exchange
    from thinwire.algorithm.exchange.traffic import Sizes
    from thinwire.algorithm.presets import Preset
    from thinwire.base.schedules import HSchedule
    from thinwire.local_steps.simulate.run import Method
    from thinwire.local_steps.simulate.virtual_time import Compute, Outcome, Span, Timeline


MOST = 10_000
LEARNING = {"lr": 0.1, "batch": 8}
"""The default values of `--lr` and `--batch`."""


def simulate(
    workers: Annotated[
        str, typer.Option(help="Number of workers, 1 to 10,000; all are simulated in this process.")
    ] = "16",
    preset: Annotated[
        str, typer.Option(help="Name of the preset whose method is simulated.")
    ] = "qsparse_local_sgd",
    exchange: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="The exchange of qsparse_local_sgd: gather, sharded or server. Without it the "
            "number of workers decides, as in training.",
        ),
    ] = None,
    H: Annotated[
        int | None,
        typer.Option("--H", min=1, help="Local steps in each round; by default the preset's."),
    ] = None,
    seconds: Annotated[
        str | None,
        typer.Option(
            help="Rounds by the clock, in place of --H: each worker takes the steps that fit into "
            "this time: 60s."
        ),
    ] = None,
    shards: Annotated[
        int,
        typer.Option(
            help="Ranks of each worker: they hold one replica together and share its link."
        ),
    ] = 1,
    late: Annotated[
        int, typer.Option(min=0, help="Local steps that continue while a round is on its way.")
    ] = 0,
    fragments: Annotated[
        int,
        typer.Option(
            min=1, help="Parts of the model that are sent in turn, each in a round of its own."
        ),
    ] = 1,
    topology: Annotated[
        str | None,
        typer.Option(help="Graph of neighbours, for presets that gossip; see `thinwire topology`."),
    ] = None,
    params: Annotated[
        str | None,
        typer.Option(
            help="Simulate only the sizes of frames, for a model with this many parameters: "
            "7850, 1.1e9, 70B."
        ),
    ] = None,
    rounds: Annotated[int, typer.Option(min=1, help="Number of rounds.")] = 50,
    link: Annotated[
        str,
        typer.Option(
            metavar="RATE,DELAY,...",
            help="Link of each worker: rate and delay; then any of down=, jitter=, loss=, "
            "drop=, patience=.",
        ),
    ] = "100mbit,20ms",
    step_time: Annotated[str, typer.Option(help="Time of one local step: 10ms, 0.8s.")] = "10ms",
    spread: Annotated[
        float,
        typer.Option(
            help="How much the machines' speeds differ: each machine is exp(spread x normal) "
            "times as slow."
        ),
    ] = 0.0,
    speeds: Annotated[
        str,
        typer.Option(
            help="How fast the machines are compared with each other: 1,2,8; repeated for more "
            "workers."
        ),
    ] = "1",
    straggle: Annotated[
        str, typer.Option(help="Chance that a local step takes 5 times as long.")
    ] = "0",
    away: Annotated[
        str,
        typer.Option(
            help="Chance, before each local step, that the worker goes away, for 30 s on average "
            "(exponential)."
        ),
    ] = "0",
    coding: Annotated[
        bool,
        typer.Option(
            "--coding",
            help="Count the time of compressing and decoding, too, as measured on this machine.",
        ),
    ] = False,
    lr: Annotated[
        float | None,
        typer.Option(
            min=0, help="Learning rate of the local steps, without --params; by default 0.1."
        ),
    ] = None,
    batch: Annotated[
        int | None,
        typer.Option(min=1, help="Batch size of each worker, without --params; by default 8."),
    ] = None,
    seed: Annotated[
        int, typer.Option(min=0, help="Seed of data, compressors, links and step times.")
    ] = 0,
    json: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Also write the result as JSON.")
    ] = None,
    picture: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Also draw when each worker computes and when it waits, as a PNG picture.",
        ),
    ] = None,
    log: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="File for the log, as JSON lines; by default a new one in runs/."
        ),
    ] = None,
) -> None:
    """Simulate a method on many machines: how long its rounds take, and what they send.

    The simulation runs the library's own rounds, and delivers each frame when the
    links that you describe would. Without --params, each worker trains a softmax
    regression (7850 parameters) and sends real frames. With --params, only the
    sizes of frames are simulated, so a model of any size takes no memory.
    """
    began = time.monotonic()
    check_writable(json)
    check_picture(picture)
    N, line = counted(workers), Link.parse(link)
    d = None if params is None else units.count(params)
    learning = learned_with(lr, batch, params)
    if picture is not None:
        check_installed()
    from thinwire.algorithm.exchange.traffic import Sizes
    from thinwire.local_steps.simulate.plan import check_shards
    from thinwire.local_steps.simulate.run import Method
    from thinwire.local_steps.simulate.virtual_time import Compute, Timeline
    from thinwire.local_steps.worker.settings import check_overlap

    check_shards(shards, d or 7850)
    method = chosen(preset, by_clock(H, seconds), topology, exchange)
    check_overlap(method["H"], method["exchange"], late, fragments)
    compute = Compute(
        units.seconds(step_time),
        spread=spread,
        straggle=units.share(straggle),
        away=units.share(away),
        seed=seed,
        speeds=parsed(speeds),
    )
    sizes = Sizes(method["compressor"], math.ceil((d or 7850) / shards))
    method["exchange"], notes = simulable(method["exchange"], sizes, N, 1 if d else shards)
    if coding:
        from thinwire.cli.plan.measure import coding_of

        # A round compresses one fragment. With sparsity warm-up, time the middle round.
        usual = method["compressor"].in_round(rounds // 2)
        part = Sizes(usual, math.ceil((d or 7850) / shards / fragments))
        compute = coding_of({**method, "compressor": usual}).on(compute, part, shards)
    timeline = None if picture is None else Timeline()
    settings = {
        "workers": N,
        **({} if shards == 1 else {"shards": shards}),
        **({} if late == 0 else {"late": late}),
        **({} if fragments == 1 else {"fragments": fragments}),
        "preset": preset,
        "H": method["H"] if isinstance(method["H"], int) else repr(method["H"]),
        "compressor": repr(method["compressor"]),
        "exchange": repr(method["exchange"]),
        "params": d or 7850,
        "rounds": rounds,
        "link": line.to_json()["Link"],
        "compute": compute.to_json()["Compute"],
        "notes": notes,
        **learning,
    }
    with logged("simulate", seed, settings, log) as run, bars() as drawn:
        turns = rounds * fragments
        drawn.add("rounds", turns)
        what = Method(method["exchange"], sizes, method["H"], shards, late, fragments)
        if d is not None:
            ended, learned = _sizes(what, N, line, turns, compute, drawn, timeline)
        else:
            ended, learned = _training(
                method, what, N, line, turns, compute, drawn, timeline, learning, run
            )
        result = {**settings, **outcome(ended, N, rounds), **learned}
        result["fewer_than_ddp"] = times_fewer(result["busiest_link"], result["ddp_link"])
        if rounds <= (settled := method["compressor"].changes[-1]):
            result["settled"] = {"round": settled, "frame_bytes": sizes.in_round(settled).whole}
        result["seconds_here"] = round(time.monotonic() - began, 2)
        result["peak_memory_bytes"] = native.peak_memory()
        run.write("result", **result)
    if json is not None:
        write_json(json, document("simulate", seed, [result]))
    show(result, line)
    if picture is not None and timeline is not None:
        draw(timeline, N, result, line, picture)
        echo(f"Picture: {picture}")
    echo(f"Log: {run.file}")


def simulable(exchange: Exchange, sizes: Sizes, N: int, each: int) -> tuple[Exchange, list[str]]:
    """Returns the exchange to simulate, and notes. `Auto` becomes `Server` with too many frames."""
    from thinwire.algorithm.exchange import Auto, Server
    from thinwire.local_steps.simulate.run import Method, too_many_frames

    if isinstance(exchange, Auto) and too_many_frames(Method(exchange, sizes, 1), N, 0, each):
        return Server(), [
            f"the exchange is Server, since the default's frames among {N:,} workers are too many "
            "to simulate; the master's link carries far more than a link of the default would"
        ]
    return exchange, exchange.notes_for(sizes.compressor, N)


def counted(workers: str) -> int:
    """Parses the value of `--workers`.

    Raises:
        ConfigError: the value is not a count, or exceeds `MOST`.
    """
    N = units.count(workers, "16")
    if N > MOST:
        raise ConfigError(
            f"{N:,} workers are too many for one process; write --workers {MOST} at most"
        )
    return N


def learned_with(lr: float | None, batch: int | None, params: str | None) -> dict[str, Any]:
    """Returns the learning rate and batch size; empty if only frame sizes are simulated.

    Raises:
        ConfigError: `--lr` or `--batch` is given together with `--params`.
    """
    given = {"lr": lr, "batch": batch}
    if params is None:
        return {name: LEARNING[name] if value is None else value for name, value in given.items()}
    for name, value in given.items():
        if value is not None:
            raise ConfigError(
                f"--{name} {value} is for a model that is trained, but with --params no model is "
                f"trained; leave out --{name}, or --params"
            )
    return {}


def by_clock(H: int | None, seconds: str | None) -> HSchedule | None:
    """Returns the schedule that `--H` or `--seconds` sets; None to keep the preset's schedule.

    Raises:
        ConfigError: both options are given.
    """
    if seconds is None:
        return H
    if H is not None:
        raise ConfigError(f"--H {H} and --seconds {seconds} both end a round; leave out one")
    from thinwire.base.schedules import Timed

    return Timed(seconds=units.seconds(seconds), at_most=1 << 20)


def chosen(
    name: str, H: HSchedule | None, topology: str | None, exchange: str | None = None
) -> Preset:
    """Returns the preset of that name with the local steps, graph and exchange asked for.

    Raises:
        ConfigError: the preset, graph or exchange is unknown, or the preset lacks a given option.
    """
    import inspect

    from thinwire.algorithm.exchange import Gather, Server, Sharded
    from thinwire.algorithm.presets import PRESETS
    from thinwire.cli.research.topology import named

    if name not in PRESETS:
        raise ConfigError(f"no preset {name!r}; choose from {', '.join(PRESETS)}")
    exchanges = {"gather": Gather(), "sharded": Sharded(), "server": Server()}
    if exchange is not None and exchange not in exchanges:
        raise ConfigError(f"no exchange {exchange!r}; choose from {', '.join(exchanges)}")
    make: Any = PRESETS[name]
    accepted = inspect.signature(make).parameters
    asked: dict[str, Any] = {"H": H, "topology": topology and named(topology, None)}
    asked["exchange"] = exchange and exchanges[exchange]
    asked = {key: value for key, value in asked.items() if value is not None}
    for key in asked:
        if key not in accepted:
            able = [n for n, make in PRESETS.items() if key in inspect.signature(make).parameters]
            raise ConfigError(f"{name} takes no --{key}; these do: {', '.join(able)}")
    preset: Preset = make(**asked)
    return preset


def outcome(ended: Outcome, N: int, rounds: int) -> dict[str, Any]:
    """Returns a run's result as plain data."""
    return {
        "virtual_seconds": ended.now,
        "seconds_per_round": ended.now / rounds,
        "utilisation": sum(ended.busy) / (N * ended.now) if ended.now else 1.0,
        "sent_per_worker_and_round": sum(ended.sent) / (N * rounds),
        "sent_by_the_busiest_and_round": max(ended.sent) / rounds,
        "heard_by_the_busiest_and_round": max(ended.received) / rounds,
        "frames": ended.frames,
        "frames_lost": ended.lost,
    }


def show(result: dict[str, Any], line: Link) -> None:
    """Prints the simulation's result."""
    what = {
        "real": "real frames",
        "exact": "frames of their exact size, no model",
        "expected": "frames of their expected size (normal values), no model",
    }[result["frames_are"]]
    typer.echo(
        f"{result['workers']:,} workers{of_ranks(result.get('shards', 1))}, {result['preset']}, "
        f"H = {result['H']}{overlap_of(result)}, d = {result['params']:,}: {what}"
    )
    for note in result["notes"]:
        typer.echo(textwrap.fill(note, 76))
    typer.echo(f"links: {line.say()}, between the network and each worker")
    busiest = max(result["sent_by_the_busiest_and_round"], result["heard_by_the_busiest_and_round"])
    computes = f"{result['utilisation']:.1%}"
    computes += " (compressing and decoding included)" if "own" in result["compute"] else ""
    typer.echo(
        f"a round takes {units.format_seconds(result['seconds_per_round'])}, of which machines "
        f"compute {computes}; a worker sends {format_size(result['sent_per_worker_and_round'])}, "
        f"and the busiest one sends or receives {format_size(busiest)}"
    )
    if (times := result["fewer_than_ddp"]) is not None:
        start = "start-up included" if result["frames_are"] == "real" else "from equal models"
        typer.echo(
            f"in all, {start}, the busiest link carries {format_size(result['busiest_link'])}: "
            f"{fewer_or_more(times)}"
        )
    if "settled" in result:
        later = result["settled"]
        typer.echo(
            f"these are the first rounds, which send more: from round {later['round']} on, a "
            f"worker's own frame has {format_size(later['frame_bytes'])}"
        )
    if result["frames_lost"]:
        typer.echo(f"{result['frames_lost']:,} of {result['frames']:,} frames were lost")
    if result["frames_are"] == "real":
        typer.echo(
            f"test accuracy of the mean of all workers' models: {result['accuracy']:.1%} after "
            f"{units.format_seconds(result['virtual_seconds'])}; the workers' models are "
            f"{result['apart']:.2g} of its length apart"
        )
    text = (
        f"simulated {result['rounds']} rounds, "
        f"{units.format_seconds(result['virtual_seconds'])} of "
        f"virtual time and {result['frames']:,} frames in "
        f"{units.format_seconds(result['seconds_here'])}"
    )
    if (peak := result["peak_memory_bytes"]) is not None:
        text += f", with {format_size(peak)} of memory"
    typer.echo(textwrap.fill(text, 76))


def overlap_of(result: dict[str, Any]) -> str:
    """Describes the overlap and the fragments of rounds; "" if there are neither."""
    late = f", {result['late']} steps overlapped" if "late" in result else ""
    return late + (f", {result['fragments']} fragments" if "fragments" in result else "")


def _sizes(
    what: Method, N: int, line: Link, rounds: int, compute: Compute, drawn: Bars,
    timeline: Timeline | None,
) -> tuple[Outcome, dict[str, Any]]:  # fmt: skip
    from thinwire.local_steps.simulate.run import run_sizes

    done = [0]

    def all_did(so_far: int) -> None:
        for _ in range(so_far - done[0]):
            drawn.advance("rounds")
        done[0] = max(done[0], so_far)

    ended = run_sizes(what, [line] * N, rounds, compute, all_did, timeline)
    steps = mean_steps(what.H, N, rounds // what.fragments, compute)
    return ended, {
        "frames_are": "exact" if what.sizes.exact else "expected",
        "busiest_link": max(*ended.sent, *ended.received),
        "ddp_link": ddp_link(what.sizes.d * what.shards, N, steps),
    }


def mean_steps(H: HSchedule, N: int, rounds: int, compute: Compute) -> float:
    """Returns the mean number of local steps that a worker takes in `rounds` rounds."""
    if isinstance(H, int):
        return rounds * H
    steps = [0] * N
    for round, rank in product(range(rounds), range(N)):
        steps[rank] += compute.steps_of_round(H, round, rank, steps[rank])
    return sum(steps) / N


def _training(
    method: Preset, what: Method, N: int, line: Link, rounds: int, compute: Compute, drawn: Bars,
    timeline: Timeline | None, learning: dict[str, Any], run: RunLog,
) -> tuple[Outcome, dict[str, Any]]:  # fmt: skip
    from thinwire.cli.research.simulate.task import Clouds, train

    def on_round(number: int, t: float, accuracy: float) -> None:
        drawn.advance("rounds", f"{accuracy:.1%} at {units.format_seconds(t)}")
        run.write("round", round=number, virtual_seconds=t, accuracy=accuracy)

    clouds, lr = Clouds(compute.seed, learning["batch"]), learning["lr"]
    links = [line] * N
    ended, learned = train(method, what, clouds, links, rounds, compute, lr, on_round, timeline)
    return ended, {"frames_are": "real", **learned}


ROWS = 16
ROUNDS = 3
"""The approximate number of rounds in the picture. More would be too small to tell apart."""
SCALES = (("hours", 3600.0), ("minutes", 60.0), ("seconds", 1.0), ("ms", 1e-3))
BLUE = "#0072B2"


def check_installed() -> None:
    """Raises a ConfigError unless a picture can be drawn."""
    if importlib.util.find_spec("matplotlib") is None:
        raise ConfigError("--picture needs matplotlib: pip install matplotlib")


def draw(timeline: Timeline, N: int, result: dict[str, Any], line: Link, file: Path) -> None:
    """Draws the first workers' first rounds into a PNG file.

    Args:
        timeline: the workers' recorded activity.
        N: the total number of workers.
        result: the simulation's result.
        line: the link of each worker.
        file: the output path.

    Raises:
        ConfigError: the file cannot be written.
    """
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

    from thinwire.local_steps.simulate.virtual_time import COMPUTE, SEND, TALK

    rows = min(N, ROWS)
    until = min(result["virtual_seconds"], ROUNDS * result["seconds_per_round"])
    name, unit = next((n, u) for n, u in SCALES if until >= 2 * u or u == SCALES[-1][1])
    figure = Figure(figsize=(10, 1.9 + 0.36 * rows), dpi=130, layout="constrained")
    axes = figure.add_subplot()
    for rank in range(rows):
        y = rank
        axes.broken_barh(
            _within(timeline.of(rank, TALK), until, unit), (y - 0.36, 0.72),
            facecolor="white", edgecolor="#999999", linewidth=0.6, hatch="////",
        )  # fmt: skip
        axes.broken_barh(
            _within(timeline.of(rank, COMPUTE), until, unit), (y - 0.36, 0.72),
            facecolor=BLUE, edgecolor=BLUE, linewidth=0.6,
        )  # fmt: skip
        axes.broken_barh(
            _within(timeline.of(rank, SEND), until, unit), (y + 0.08, 0.24),
            facecolor="black", edgecolor="black", linewidth=1.2,
        )  # fmt: skip
    axes.set_ylim(rows - 0.4, -0.6)
    axes.set_xlim(0, until / unit)
    axes.set_yticks(range(rows), [str(rank) for rank in range(rows)])
    axes.set_ylabel("worker" if rows == N else f"worker, the first {rows} of {N:,}")
    axes.set_xlabel(f"virtual time ({name})")
    axes.spines[["top", "right"]].set_visible(False)
    axes.set_title(
        f"{result['preset']}, H = {result['H']}{overlap_of(result)}, d = {result['params']:,}; "
        f"{line.say()}: "
        f"machines compute {result['utilisation']:.0%} of the time",
        loc="left", fontsize=10,
    )  # fmt: skip
    keys = [
        Patch(facecolor=BLUE, edgecolor=BLUE, label="computes (solid)"),
        Patch(
            facecolor="white", edgecolor="#999999", hatch="////", label="waits for frames (hatched)"
        ),
        Patch(facecolor="black", label="its uplink is in use (black bar)"),
    ]
    figure.legend(handles=keys, loc="outside lower center", ncols=3, frameon=False, fontsize=9)
    drawn = io.BytesIO()
    figure.savefig(drawn, format="png")
    write_atomically(file, drawn.getvalue())


def _within(spans: list[Span], until: float, unit: float) -> list[Span]:
    return [(a / unit, (min(b, until) - a) / unit) for a, b in spans if a < until]
