"""`thinwire report` turns run logs into a self-contained HTML page or a picture."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Annotated

import typer

from thinwire.base.busiest import format_times
from thinwire.base.text import for_html
from thinwire.base.units import format_size
from thinwire.base.warning import with_name
from thinwire.cli.invitation import VARIABLE, looks_like_invitation
from thinwire.cli.place import Key, place_of, run_folder_here
from thinwire.cli.report.figures import panels, svg
from thinwire.cli.report.mean import mean
from thinwire.cli.report.page import document, notes_box, swatch
from thinwire.cli.report.series import Series, Tasks, label_of, metrics_of, shown
from thinwire.errors import ConfigError
from thinwire.runs.run import finite
from thinwire.version import __version__

MOST_NAMED = 10
"""The maximum number of tasks that a note lists by name."""


def report(
    runs: Annotated[
        list[str] | None,
        typer.Argument(
            envvar=VARIABLE,
            metavar="[RUN...]",
            help="Log files (.jsonl) or folders of logs. For a run in join mode, you can pass its "
            "folder, its bucket's URL or its listener's HOST:PORT instead. The default is the run "
            "that `thinwire status` shows.",
        ),
    ] = None,
    output: Annotated[
        Path,
        typer.Option(
            "--output", "-o", metavar="FILE", help="The .html page or .png picture to write."
        ),
    ] = Path("report.html"),
    key: Key = None,
) -> None:
    """Plot the progress of a run, or compare the logs of several runs.

    For a run in join mode, the report shows each machine's step, share, loss,
    speed and waiting time. For log files, it plots quality against epochs,
    bytes and time, and merges runs that differ only in their seed into one
    curve. The page can be read offline.
    """
    from thinwire.base.files import check_writable, write_atomically
    from thinwire.cli.output import echo
    from thinwire.runs import read_runs

    kind = output.suffix.lower()
    if kind not in (".html", ".png"):
        raise ConfigError(f"{output}: the name must end in .html (a page) or .png (a picture)")
    check_writable(output)
    _check_matplotlib()
    runs = runs or [_run_here()]
    is_invited = runs == os.environ.get(VARIABLE, "").split()
    if is_invited or (len(runs) == 1 and (key is not None or _is_place(runs[0]))):
        _report_machines(None if is_invited else runs[0], key, output)
        return
    if key is not None:
        raise ConfigError("--key is for the PLACE of one run; give one, or leave it out")
    found, notes = read_runs([Path(run) for run in runs])
    for note in notes:
        echo(note, err=True)
    if not found:
        raise ConfigError(f"nothing to draw in {', '.join(runs)}")
    from thinwire.cli.report.series import tasks_of, troubles

    tasks = tasks_of(found)
    more = list(troubles(tasks))
    if len(tasks) > 1:
        some = [*list(tasks)[:MOST_NAMED], *(["..."] if len(tasks) > MOST_NAMED else [])]
        more.append(
            f"These runs belong to {len(tasks)} tasks, which cannot be compared: "
            f"{'; '.join(some)}. Each task has its own figures."
        )
    for note in more:
        echo(note, err=True)
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        if kind == ".html":
            content = page(tasks, [*notes, *more]).encode()
        else:
            from thinwire.cli.report.figures import picture

            content = picture(tasks)
    write_atomically(output, content)
    if kind == ".png" and any("missing from" in str(warning.message) for warning in warned):
        lack = "The picture's font lacks some characters of these names"
        echo(with_name("incomplete-output", f"{lack}; a .html page shows them all."), err=True)
    echo(f"{output}: {len(found)} {'runs' if len(found) > 1 else 'run'}")


def _run_here() -> str:
    """Returns the log of the working folder's latest job, or else the folder of its run."""
    from thinwire.cli.job.record import JobRecord

    if (job := JobRecord.read()) is None:
        return str(run_folder_here())
    if not os.path.exists(job.log):
        raise ConfigError(f"nothing to draw, since no round was logged by {job.headline()}")
    return job.log


def _is_place(text: str) -> bool:
    """Returns whether an argument names a run in join mode rather than log files."""
    if os.path.exists(text) or text.endswith(".jsonl"):
        return os.path.exists(os.path.join(text, "machines", "run"))
    return looks_like_invitation(text) or "://" in place_of(text)


def _report_machines(place: str | None, key: Path | None, output: Path) -> None:
    from thinwire.base.files import write_atomically
    from thinwire.cli.output import echo
    from thinwire.cli.overview import overview
    from thinwire.cli.report import machines
    from thinwire.cli.report.figures import grid
    from thinwire.cli.status import open_run

    now = overview(roster := open_run(place, key))
    histories = roster.call(lambda: roster.histories(now.heartbeats), 0)
    events = roster.call(lambda: roster.events(now.heartbeats), 0)
    if output.suffix.lower() == ".html":
        write_atomically(output, machines.page(now, histories, events).encode())
    elif figures := machines.panels(histories, events):
        write_atomically(output, grid(now.headline(), figures))
    else:
        raise ConfigError(f"nothing to draw: no machine of {now.place} has taken a step yet")
    echo(f"{output}: {now.headline()}")


def _check_matplotlib() -> None:
    import importlib.util

    if importlib.util.find_spec("matplotlib") is None:
        raise ConfigError("the report draws with matplotlib: pip install matplotlib")


NOTHING = "-"
COLUMNS = {
    "busiest link": "the most bytes that one machine sent or received, start-up included",
    "fewer bytes": "how many times fewer bytes that is than on each link of DDP, which all-reduces "
    "gradients over a ring at every step",
    "all traffic": "every byte that a worker or master sent, with copies and replies",
    "uplink": "the updates of all workers, each counted once",
    "papers' uplink figure": "how many times smaller the uplink is than a float32 gradient of each "
    "worker at every step; it leaves out copies, replies and start-up",
    "computes": "the part of the time from the first round to the last in which a worker took "
    "local steps",
    "on the wire": "the part in which a round was on its way",
    "waits": "the part in which the worker waited for a round",
}
"""The explanation of each table column, by heading."""


def page(tasks: Tasks, notes: Sequence[str]) -> str:
    """Returns the report as a complete HTML page.

    Args:
        tasks: the series to show, by task.
        notes: sentences to show above the figures, such as which logs could not be read.
    """
    title = "; ".join(tasks)
    parts = [f"<h1>{for_html(title) if len(tasks) == 1 else 'Runs of several tasks'}</h1>"]
    parts += notes_box(notes)
    number = 0
    for task, series in tasks.items():
        parts.append("<section>" if len(tasks) == 1 else f"<section><h2>{for_html(task)}</h2>")
        parts += ['<ul class="legend">', *(_legend(s) for s in series), "</ul>"]
        parts.append('<div class="figures">')
        for panel in panels(series):
            number += 1
            parts.append(f"<figure>{svg(panel, number)}</figure>")
        parts += ["</div>", *_table(series), *_about(series), "</section>"]
    return document(title, parts)


def _legend(s: Series) -> str:
    seeds = f" <small>({s.repeats})</small>" if s.repeats else ""
    trouble = f" <strong>{for_html(s.trouble)}</strong>" if s.trouble else ""
    name = f"<span><b>{s.letter}</b> {for_html(s.label)}{seeds}{trouble}</span>"
    return f"<li>{swatch(s.number)}{name}</li>"


def _table(series: Sequence[Series]) -> Iterator[str]:
    metrics = metrics_of(series)
    heads = ["method", *map(label_of, metrics), "steps", "rounds", "busiest link", "fewer bytes"]
    heads += ["all traffic", "uplink", "papers' uplink figure"]
    heads += ["seconds", "computes", "on the wire", "waits"]
    rows = []
    for s in series:
        cells = [f"<b>{s.letter}</b> {for_html(s.label)}"]
        cells += [_spread(metric, s) for metric in metrics]
        cells += [_mean(s.last(key), "{:.0f}".format) for key in ("step", "round")]
        cells += [_mean(s.last("busiest_link"), format_size), _times(s.fewer_than_ddp)]
        cells += [*(_mean(s.last(key), format_size) for key in ("sent", "uplink")), _times(s.ratio)]
        cells.append(_mean(s.last("seconds"), "{:.1f}".format))
        cells.append(_mean([1 - part for part in s.times("waited")], "{:.1%}".format))
        cells += [_mean(s.times(key), "{:.1%}".format) for key in ("took", "waited")]
        rows.append(cells)
    known = [n for n in range(len(heads)) if any(cells[n] != NOTHING for cells in rows)]
    yield '<h2>Methods</h2><div class="wide" tabindex="0"><table><thead><tr>'
    yield "".join(f'<th scope="col">{for_html(heads[n])}</th>' for n in known)
    yield "</tr></thead><tbody>"
    for cells in rows:
        yield f"<tr>{''.join(f'<td>{cells[n]}</td>' for n in known)}</tr>"
    yield "</tbody></table></div>"
    explained = [f"{heads[n]}: {COLUMNS[heads[n]]}." for n in known if heads[n] in COLUMNS]
    yield (
        "<p><small>Each row describes the last step that all runs of the method have evaluated: "
        "their mean, +- half the distance from the smallest to the largest value. "
        f"{for_html(' '.join(explained))}</small></p>"
    )


def _times(times: float | None) -> str:
    return NOTHING if times is None else f"{format_times(times)}x"


def _spread(metric: str, s: Series) -> str:
    values, lost = s.last(metric), s.lost("evaluations", metric)
    sound = [value for value in values if finite(value)]
    if not sound:
        return lost or NOTHING
    middle, half = sum(sound) / len(sound), (max(sound) - min(sound)) / 2
    spread = f" +- {shown(metric, half)}" if len(sound) > 1 else ""
    return f"{shown(metric, middle)}{spread}{lost and f'; {lost}'}"


def _mean(values: Sequence[float], written: Callable[[float], str]) -> str:
    values = [value for value in values if finite(value)]
    return written(mean(values)) if values else NOTHING


def _about(series: Sequence[Series]) -> Iterator[str]:
    runs = [run for s in series for run in s.runs]
    ends = [f"{run.file.name} is {run.status}" for run in runs if run.status != "done"]
    machines = dict.fromkeys(
        ", ".join(f"{k} {v}" for k, v in (run.head.get("machine") or {}).items()) for run in runs
    )
    versions = dict.fromkeys(str(run.head.get("thinwire") or "unknown") for run in runs)
    seeds = sorted({run.seed for run in runs if run.seed is not None})
    if ends:
        yield f"<p>Not done: {for_html('; '.join(ends))}.</p>"
    facts = [
        f"{len(runs)} runs, seeds {', '.join(map(str, seeds)) or 'none'}",
        f"thinwire {', '.join(versions)}, page by {__version__}",
        *filter(None, machines),
    ]
    yield f"<p><small>{for_html('; '.join(facts))}.</small></p>"
