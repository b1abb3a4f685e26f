"""`thinwire demo`: six methods learn the handwritten digits, and their bytes are compared."""

from __future__ import annotations

import importlib.util
import io
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import cycle
from pathlib import Path
from typing import Annotated, Any

import typer
from rich import box
from rich.console import Console
from rich.table import Table

from thinwire.base.busiest import fewer_or_more, format_times, times_fewer
from thinwire.base.files import check_writable, write_atomically
from thinwire.base.link import Link
from thinwire.base.platforms import native
from thinwire.base.text import for_figure, for_rich
from thinwire.base.units import format_size
from thinwire.cli.local_group import LocalGroup, Message
from thinwire.cli.output import Bars, bars, check_picture, document, echo, logged, write_json
from thinwire.errors import ConfigError
from thinwire.runs import RunLog

PATIENCE = 600.0
"""Seconds the workers wait for the one that compiles."""
LINK = 100e6
"""Bits per second of the link that the table asks about."""


def demo(
    workers: Annotated[
        int, typer.Option(min=2, max=16, help="Worker processes on this machine.")
    ] = 4,
    seed: Annotated[
        int, typer.Option(min=0, help="Seed of the data split, the model and the order of images.")
    ] = 0,
    epochs: Annotated[int, typer.Option(min=1, help="The number of epochs to train.")] = 30,
    preset: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Compare DDP with this preset instead; may be repeated."),
    ] = None,
    link: Annotated[
        str | None,
        typer.Option(
            metavar="RATE,DELAY",
            help="Delay all traffic as a link of this rate and delay would: 100mbit,20ms.",
        ),
    ] = None,
    json: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Also write the results as JSON.")
    ] = None,
    picture: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Also draw accuracy against bytes on the busiest link, as a PNG picture.",
        ),
    ] = None,
    log: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="File for the log, as JSON lines; by default a new one in runs/."
        ),
    ] = None,
) -> None:
    """Train digits with six methods on this machine, and compare the bytes sent.

    The demo needs no network: the workers are processes on this machine, and
    the 1797 handwritten digits come with scikit-learn. With --link, each frame
    arrives only when a link of that rate and delay would have delivered it, so
    you see how long training would take over it. This needs no root.
    """
    if link is not None:
        Link.parse(link)
    native.require_posix("`thinwire demo`", "run it on another machine, or in WSL")
    check_installed("sklearn")
    if picture is not None:
        check_installed("matplotlib")
    check_writable(json)
    check_picture(picture)
    from thinwire.cli.demos.demo.train import chosen

    presets = preset or []
    chosen(presets)
    settings = {"workers": workers, "epochs": epochs, "presets": presets, "link": link}
    with logged("demo", seed, settings, log, task="handwritten digits") as run:
        results = compare(workers, seed, epochs, presets, run, link)
        for result in results:
            for p in result["curve"]:
                point = {"epoch": p["epoch"], "sent": p["bytes"], "accuracy": p["accuracy"]}
                point["busiest_link"] = p["busiest_link"]
                run.write("evaluation", method=result["method"], **point)
            run.write("result", **result)
    if json is not None:
        write_json(json, document("demo", seed, results))
    show(results)
    if picture is not None:
        draw(results, picture)
        echo(f"Picture: {picture}")
    echo(f"Log: {run.file}")


def compare(
    N: int,
    seed: int,
    epochs: int,
    presets: list[str],
    run: RunLog,
    link: str | None = None,
) -> list[dict[str, Any]]:
    """Trains every method with N worker processes and returns one result each.

    Args:
        N: workers.
        seed: of the split, the model, the order and the compressors.
        epochs: the number of epochs to train.
        presets: compared with DDP, or none for the demo's own methods.
        run: logs every worker's epochs.
        link: that all traffic is held to; None for this machine's own speed.
    """
    plan: list[Message] = []
    shown: dict[str, list[Message]] = defaultdict(list)
    # This process stays light, so that Ctrl-C works at once: a worker loads and compiles.
    with bars() as drawn, tempfile.TemporaryDirectory(prefix="thinwire-demo-") as folder:
        drawn.add("starting", 0)
        echo("starting the workers; the first time this compiles kernels, for a minute or two")
        data = str(Path(folder) / "digits.npz")
        args = {"data": data, "seed": seed, "epochs": epochs, "presets": presets, "link": link}
        with LocalGroup(N, "thinwire.cli.demos.demo.train:work", args, PATIENCE) as ranks:
            run.write("gang", pids=ranks.pids)
            for message in ranks.messages():
                run.write(**message)
                if message["event"] == "plan":
                    plan = message["methods"]
                    _announce(drawn, [method["method"] for method in plan], epochs)
                    continue
                shown[message["method"]].append(message)
                if message["rank"] == 0:
                    note = f"{message['accuracy']:.1%} in {message['seconds']:.1f} s"
                    drawn.advance(message["method"], note)
    results = [{**method, "workers": N, **summary(shown[method["method"]])} for method in plan]
    for result in results:
        result["link"] = link
        result["fewer_than_ddp"] = times_fewer(result["busiest_link"], results[0]["busiest_link"])
        # Of all links together, without start-up. Only the JSON and the log have it.
        result["ratio"] = results[0]["bytes"] / result["bytes"]
    return results


def summary(messages: list[Message]) -> dict[str, Any]:
    """Returns one method's result from its workers' reports of each epoch.

    Args:
        messages: "epoch" messages of all ranks, in any order between ranks.
    """
    epochs: dict[int, list[Message]] = defaultdict(list)
    for message in messages:
        epochs[message["epoch"]].append(message)
    curve = [
        {
            "epoch": epoch,
            "bytes": sum(m["up"] + m["down"] for m in epochs[epoch]),
            "busiest_link": max(m["own_link"] for m in epochs[epoch]),
            "accuracy": next(m["accuracy"] for m in epochs[epoch] if m["rank"] == 0),
        }
        for epoch in sorted(epochs)
    ]
    last = epochs[max(epochs)]
    root = next(m for m in last if m["rank"] == 0)
    return {
        "accuracy": root["accuracy"],
        "rounds": root["rounds"],
        "busiest_link": curve[-1]["busiest_link"],
        "bytes_up": sum(m["up"] for m in last),
        "bytes_down": sum(m["down"] for m in last),
        "bytes": curve[-1]["bytes"],
        "bytes_setup": sum(m["setup"] for m in last),
        # What `seconds_at_100_mbit` is the time of: a master's two directions follow each other.
        "bytes_busiest_link": max(m["link"] for m in last),
        "seconds_here": root["seconds"],
        "seconds_at_100_mbit": max(m["link"] for m in last) * 8 / LINK,
        "replicas_equal": len({m["digest"] for m in last}) == 1,
        "digest": root["digest"],
        "curve": curve,
    }


def check_installed(package: str) -> None:
    """Raises a ConfigError if a package of the extra `demo` is missing."""
    if importlib.util.find_spec(package) is None:
        name = "scikit-learn" if package == "sklearn" else package
        raise ConfigError(f"the demo needs {package}: pip install {name}")


def _announce(drawn: Bars, names: list[str], epochs: int) -> None:
    drawn.finish("starting", "workers have started, kernels are ready")
    for name in names:
        drawn.add(name, epochs)


Result = dict[str, Any]

CAPTION = """\
busiest link: the most bytes that one worker sent or received, measured with
frame headers and start-up. DDP sends no frames: its bytes are the measured
gradient bytes times 2(N-1)/N, as a ring all-reduce sends them, and the model
once at its start. fewer bytes: DDP's link / the method's busiest link.
{how}"""
HERE = """\
train: seconds of training measured on this machine, without start and tests.
send: seconds that the busiest rank's bytes alone take at 100 Mbit/s, without
latency and computing. With a server these are the bytes that rank 0 receives
and then sends; with DDP, a ring or gossip only the bytes that a rank sends,
because it receives at the same time."""
PACED = """\
on the link: seconds of training, measured,
over links of {link} to each worker,
without start and tests. Each frame arrives only when such a link would have
delivered it, headers of Ethernet, IP and TCP included. DDP's all-reduce
takes as long as a ring over these links, after the backward pass."""


def show(results: list[Result]) -> None:
    """Prints the table, its caption and a one-sentence summary."""
    console = Console(highlight=False)
    console.print(table(results))
    link = results[0]["link"]
    how = HERE if link is None else PACED.format(link=Link.parse(link).say())
    console.print(CAPTION.format(how=how), style="dim")
    for note in dict.fromkeys(note for result in results for note in result["notes"]):
        methods = " and ".join(r["method"] for r in results if note in r["notes"])
        console.print(for_rich(f"{methods}: {note}."), style="dim")
    console.print()
    console.print(for_rich(sentence(results)), style="bold")


def table(results: list[Result]) -> Table:
    """Returns the results as a table that fits 80 columns."""
    first = results[0]
    drawn = Table(
        title=f"{first['workers']} workers, {first['epochs']} epochs, "
        f"{first['test_images']} test images",
        box=box.SIMPLE_HEAD,
        padding=(0, 1, 0, 0),
    )
    drawn.add_column("method", no_wrap=True)
    unshaped = first["link"] is None
    seconds = ("train\ns", "send\ns") if unshaped else ("s on\nthe link",)
    for name in ("test\nacc.", "\nrounds", "busiest\nlink", "fewer\nbytes", *seconds):
        drawn.add_column(name, justify="right", no_wrap=True)
    for r in results:
        drawn.add_row(
            for_rich(r["method"]),
            f"{r['accuracy']:.1%}",
            f"{r['rounds']}",
            format_size(r["busiest_link"]),
            format_times(r["fewer_than_ddp"]) + "x",
            f"{r['seconds_here']:.1f}",
            *([f"{r['seconds_at_100_mbit']:.2f}"] if unshaped else []),
        )
    return drawn


def sentence(results: list[Result]) -> str:
    """Returns one sentence that sums up the table from its numbers, losses included."""
    dense, *others = results
    least = min(others, key=lambda r: r["busiest_link"])
    slowest = max(results, key=lambda r: r["seconds_here"])
    where = "here" if dense["link"] is None else "on the link"
    beside = "" if slowest is dense else f"; DDP {dense['seconds_here']:.1f} s"
    return (
        f"{least['method']} put {fewer_or_more(least['fewer_than_ddp'])} on the busiest link and "
        f"{_difference(least, dense)}; {_spread(results)}, and one test image is "
        f"{1 / dense['test_images']:.1%}; the slowest {where} was {slowest['method']} "
        f"({slowest['seconds_here']:.1f} s{beside})."
    )


def _difference(result: Result, dense: Result) -> str:
    images = round((result["accuracy"] - dense["accuracy"]) * result["test_images"])
    if images == 0:
        return "got as many test images right"
    more = "more" if images > 0 else "fewer"
    return f"got {abs(images)} test image{'s' * (abs(images) > 1)} {more} right"


def _spread(results: list[Result]) -> str:
    low, high = _extreme(results, min), _extreme(results, max)
    if low == high:
        return f"all accuracies are {results[0]['accuracy']:.1%}"
    return f"accuracies lie between {low} and {high}"


def _extreme(results: list[Result], which: Callable[[Iterable[float]], float]) -> str:
    accuracy = which(r["accuracy"] for r in results)
    there = [r["method"] for r in results if r["accuracy"] == accuracy]
    return f"{accuracy:.1%} ({there[0] if len(there) == 1 else f'{len(there)} methods'})"


# Okabe and Ito's colours, told apart by all kinds of colour vision, and a dark violet. Markers tell
# the curves apart without colour.
STYLES = (
    ("#000000", "o", "-"),
    ("#0072B2", "s", "--"),
    ("#D55E00", "^", "-."),
    ("#009E73", "D", (0, (1, 1))),
    ("#CC79A7", "v", (0, (5, 1, 1, 1, 1, 1))),
    ("#5B2C9F", "p", "-"),
)


def draw(results: list[dict[str, Any]], file: Path) -> None:
    """Draws the curves into a PNG file.

    Raises:
        ConfigError: the file cannot be written.
    """
    from matplotlib.figure import Figure
    from matplotlib.ticker import FuncFormatter, NullFormatter, PercentFormatter

    figure = Figure(figsize=(9, 5.2), dpi=150, layout="constrained")
    axes = figure.add_subplot()
    low = min(p["accuracy"] for r in results for p in r["curve"])
    top = max(p["accuracy"] for r in results for p in r["curve"])
    height = max(top - low, 0.05)
    tiers = _tiers([r["busiest_link"] for r in results])
    for result, (colour, marker, line), tier in zip(results, cycle(STYLES), tiers, strict=False):
        x = [point["busiest_link"] for point in result["curve"]]
        y = [point["accuracy"] for point in result["curve"]]
        axes.plot(
            x, y, color=colour, linestyle=line, linewidth=1.6, marker=marker, markersize=6,
            markevery=max(1, len(x) // 6), markeredgecolor="white",
        )  # fmt: skip
        axes.plot(x[-1], y[-1], color=colour, marker=marker, markersize=9, markeredgecolor="white")
        # A lower label makes way for the line to a close neighbour's label.
        crowded = any(x[-1] / 2 < other["busiest_link"] < x[-1] for other in results)
        side, at = ("right", 1) if tier else ("left", 0) if crowded else ("center", 0.5)
        axes.annotate(
            f"{for_figure(result['method'])}\n{format_size(x[-1])}, {y[-1]:.1%}",
            (x[-1], y[-1]), xytext=(x[-1], top + height * (0.07 + 0.14 * tier)),
            ha=side, va="bottom",
            color=colour, fontsize=9.5, fontweight="bold",
            arrowprops={"arrowstyle": "-", "color": colour, "linewidth": 0.8, "shrinkB": 5,
                        "relpos": (at, 0)},
        )  # fmt: skip
    axes.set_ylim(low - 0.04 * height, top + 0.35 * height)
    axes.set_yticks([tick for tick in axes.get_yticks() if low - 0.04 * height <= tick <= 1.0])
    axes.set_xscale("log")
    axes.xaxis.set_major_formatter(FuncFormatter(lambda n, _: _round_size(n)))
    axes.xaxis.set_minor_formatter(NullFormatter())
    axes.yaxis.set_major_formatter(PercentFormatter(1.0, decimals=0))
    axes.set_xlabel("bytes on the busiest link, start-up included (log scale)")
    axes.set_ylabel("test accuracy (% of images)")
    first = results[0]
    axes.set_title(
        f"Handwritten digits, {first['workers']} workers, {first['epochs']} epochs: bytes that "
        "each method needs",
        loc="left",
    )
    axes.grid(True, alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    drawn = io.BytesIO()
    figure.savefig(drawn, format="png")
    write_atomically(file, drawn.getvalue())


def _tiers(ends: list[int]) -> list[int]:
    # Labels of neighbouring curves stand at two heights, so that they do not collide.
    order = sorted(range(len(ends)), key=ends.__getitem__)
    return [(len(ends) - order.index(curve)) % 2 for curve in range(len(ends))]


def _round_size(n: float) -> str:
    number, unit = format_size(n).split()
    return f"{float(number):g} {unit}"
