"""`thinwire hub` runs the hub of asynchronous workers, `thinwire hub-status` watches one."""

from __future__ import annotations

import asyncio
import importlib
import logging
import signal
import sys
import threading
import time
import traceback
from collections.abc import Sequence
from logging.handlers import WatchedFileHandler
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from thinwire.base.files import check_writable, parse_json, read_text
from thinwire.base.platforms import native, signals_named
from thinwire.base.text import one_line
from thinwire.base.units import format_size
from thinwire.base.warning import log_warning
from thinwire.cli.output import document, write_json
from thinwire.errors import ConfigError, TransportError

if TYPE_CHECKING:
    from rich.console import Group
    from torch import Tensor

    from thinwire.hub.server import HubServer
    from thinwire.hub.settings import HubSettings


LOG = logging.getLogger("thinwire.hub")
GRACE = 10.0
"""Seconds that a stopping hub waits for its last replies to be sent."""
MOST_SETTINGS = 1 << 20
"""The maximum size of a settings file in bytes. Real settings need about a thousand."""


SETTINGS = (
    "H", "random_gaps", "seconds", "density", "down", "per_worker", "memory", "count", "stale",
    "policy", "outer", "seed", "thinning",
)  # fmt: skip
"""The options that `--settings` replaces."""


def hub(
    context: typer.Context,
    model_from: Annotated[
        str,
        typer.Option(
            help="Where the model comes from when the run starts: a checkpoint of {name: "
            "parameter}, or package.module:function."
        ),
    ],
    state: Annotated[
        Path,
        typer.Option(
            help="Folder where the hub keeps its state. To resume a run, give the same folder."
        ),
    ],
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Address on which the hub listens for workers.")
    ] = "127.0.0.1:7077",
    H: Annotated[int, typer.Option("--H", min=1, help="Local steps in a round, at most.")] = 8,
    random_gaps: Annotated[
        bool,
        typer.Option(help="Choose a random number of local steps for each round, from 1 to H."),
    ] = False,
    seconds: Annotated[
        float | None,
        typer.Option(help="End a round after this many seconds, even before its H steps."),
    ] = None,
    density: Annotated[
        float, typer.Option(help="Fraction of the entries that a worker sends.")
    ] = 0.01,
    down: Annotated[
        float,
        typer.Option(
            help="Fraction of the entries that the hub sends back; 0 sends replies without loss."
        ),
    ] = 0.01,
    thinning: Annotated[
        float | None,
        typer.Option(
            help="The first rounds send more: round r keeps (r + 1)^-THINNING of the entries, down "
            "to --density and --down. Default: 0.75, or 0 if you give one of those two."
        ),
    ] = None,
    per_worker: Annotated[
        bool,
        typer.Option(
            help="Keep a residual for each worker, instead of sending all workers the same stream."
        ),
    ] = False,
    memory: Annotated[
        str | None,
        typer.Option(
            help="Memory for past replies (default 64MiB), or with --per-worker for residuals "
            "(1GiB)."
        ),
    ] = None,
    count: Annotated[
        str,
        typer.Option(
            help="What the hub divides each update by: live (number of connected workers), "
            "weight (the sum of their weights / the worker's own weight), or a number N."
        ),
    ] = "live",
    stale: Annotated[
        int | None,
        typer.Option(
            help="Staleness up to which an update counts in full: how many updates of other "
            "workers the hub has applied since the model that the worker started from."
        ),
    ] = None,
    policy: Annotated[
        str,
        typer.Option(
            help="What happens to updates above --stale: accept, scale (they count less) or refuse."
        ),
    ] = "accept",
    outer: Annotated[
        str,
        typer.Option(
            help="How updates move the model (the outer step): average, nesterov or "
            "delayed-nesterov."
        ),
    ] = "average",
    seed: Annotated[int, typer.Option(min=0, help="Seed of all random choices.")] = 0,
    settings: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="A JSON file of settings, instead of the options from --H to --seed.",
        ),
    ] = None,
    tls_cert: Annotated[
        Path | None, typer.Option(help="The hub's certificate (PEM); turns TLS on.")
    ] = None,
    tls_key: Annotated[
        Path | None, typer.Option(help="Key of the hub's certificate (PEM).")
    ] = None,
    client_ca: Annotated[
        Path | None,
        typer.Option(help="Authority (PEM) that must have signed each worker's certificate."),
    ] = None,
    client_name: Annotated[
        list[str] | None,
        typer.Option(help="Accept only certificates with this name; may be repeated."),
    ] = None,
    token_file: Annotated[
        Path | None,
        typer.Option(help="File with the token (a shared secret) that workers must give."),
    ] = None,
    most_workers: Annotated[
        int, typer.Option(min=1, help="Workers that may be connected at the same time.")
    ] = 1024,
    rate: Annotated[
        float | None, typer.Option(help="Updates that each worker may send per second.")
    ] = None,
    bound: Annotated[
        float | None,
        typer.Option(
            min=0,
            help="An update that is longer than this many times the median, or comes more often, "
            "counts less. 0: all count in full. Default: 1 with several --client-name, else 0.",
        ),
    ] = None,
    timeout: Annotated[
        float, typer.Option(help="Seconds without a message after which a worker counts as lost.")
    ] = 60.0,
    linger: Annotated[
        float,
        typer.Option(
            help="Seconds for which the hub may hold a reply, to write several updates to the disk "
            "together."
        ),
    ] = 0.0,
    snapshot: Annotated[
        str,
        typer.Option(
            help="Size of the journal at which the hub writes a snapshot and starts a new journal."
        ),
    ] = "1GiB",
    metrics: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Address where Prometheus can read metrics, without TLS or token.",
        ),
    ] = None,
    log: Annotated[Path | None, typer.Option(help="Write the log to this file, too.")] = None,
) -> None:
    """Run the hub that asynchronous workers join with thinwire.join.

    The hub is stable and frozen: it keeps working, but gets no new features.

    The hub writes each update to the disk before it replies. After a crash, start
    it again with the same --state, and the workers continue by themselves. On
    SIGTERM it replies to the updates that it has received, then exits. You can
    renew the certificate or the token, or move the log, without a restart.
    """
    native.require_posix("`thinwire hub`", "run it on another machine, or in WSL")
    import torch

    from thinwire.algorithm.compress import THINNING
    from thinwire.base import units
    from thinwire.hub import needs_grpc

    with needs_grpc():
        from thinwire.hub.access import AccessControl, host_and_port, is_loopback
        from thinwire.hub.server import HubServer, Limits

    torch.set_num_threads(1)
    go_on_at_renewals()
    configure_logging(log)
    kept = {} if memory is None else {"memory": units.size(memory)}
    if settings is not None:
        check_alone(context)
        chosen = read_settings(settings)
    else:
        if thinning is None:
            thinning = 0.0 if given_options(context, ("density", "down")) else THINNING
        chosen = chosen_settings(
            H,
            random_gaps,
            seconds,
            density,
            down,
            per_worker,
            kept,
            count,
            stale,
            policy,
            outer,
            seed,
            thinning,
        )
    names = tuple(client_name or ())
    entry = AccessControl(tls_cert, tls_key, client_ca, names, token_file=token_file)
    entry.check_address(listen)
    if metrics is not None and not is_loopback(host_and_port(metrics)[0]):
        log_warning(
            "security",
            "metrics have neither TLS nor a token: anybody who can reach %s can read the "
            "workers' names and numbers",
            metrics,
            log=LOG,
        )
    limits = Limits(
        workers=most_workers,
        rate=rate,
        timeout=timeout,
        linger=linger,
        snapshot=units.size(snapshot),
        bound=chosen_bound(bound, names, chosen),
    )
    server = HubServer(chosen, load_model(model_from), state, entry, limits)
    warm()
    asyncio.run(run(server, listen, metrics))


def chosen_bound(given: float | None, names: Sequence[str], chosen: HubSettings) -> float | None:
    """Returns the hub's influence bound. The default is 1 if it lists several owners, else None.

    Args:
        given: the value of `--bound`; 0 disables the bound.
        names: the values of `--client-name`.
        chosen: the hub's settings.
    """
    from thinwire.algorithm.exchange import ByWeight

    if given is not None:
        return given or None
    # Workers that choose their own weights could always move the model further.
    return 1.0 if len(names) > 1 and not isinstance(chosen.exchange.counting, ByWeight) else None


def warm() -> None:
    """Compiles or loads the kernels in advance, so that no update has to wait for them."""
    from thinwire.cli.doctor import examine_kernels
    from thinwire.kernels import cpu

    found = examine_kernels(False)
    if found["compiled"] < found["kernels"]:
        LOG.info("compiling kernels, once on this machine; the hub listens in about half a minute")
    cpu.warm()


RENEWALS = signals_named("SIGHUP", "SIGUSR1", "SIGUSR2")
"""The signals that certbot and logrotate hooks send. Closing a terminal also sends SIGHUP."""


def go_on_at_renewals() -> None:
    """Ignores the `RENEWALS` signals during start-up, which is slow if the journal is long."""
    if threading.current_thread() is threading.main_thread():
        for number in RENEWALS:
            signal.signal(number, lambda number, frame: None)


async def run(server: HubServer, listen: str, metrics: str | None) -> None:
    """Serves until SIGTERM or Ctrl-C, then drains."""
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, server.stop)

    def renew(name: str) -> None:
        LOG.info("%s: the hub continues, and checks for a renewed certificate, token and log", name)
        server.renew()

    for number in RENEWALS:
        loop.add_signal_handler(number, renew, number.name)
    await server.start(listen, metrics)
    await server.serve(GRACE)


def configure_logging(file: Path | None, screen: bool = True) -> None:
    """Sends the hub's log, one line per event, to standard error, to a file, or to both.

    Raises:
        ConfigError: the file cannot be written.
    """
    handlers: list[logging.Handler] = [logging.StreamHandler()] if screen else []
    check_writable(file)
    if file is not None:
        try:
            handlers.append(LogFile(file, encoding="utf-8"))
        except OSError as error:
            raise ConfigError(f"{file} cannot be written: {error.strerror}") from error
    form = OneLine("%(asctime)s %(levelname)s %(message)s")
    LOG.setLevel(logging.INFO)
    for handler in handlers:
        handler.setFormatter(form)
        LOG.addHandler(handler)


class LogFile(WatchedFileHandler):
    """A log handler that opens a new file once logrotate has moved or removed the old one.

    A failed write, as on a full disk, is reported on standard error and does not stop the hub.
    """

    def emit(self, record: logging.LogRecord) -> None:
        """Writes a line."""
        try:
            super().emit(record)
        except OSError:  # The new file could not be opened; the next line tries again.
            self.handleError(record)


class OneLine(logging.Formatter):
    """Formats each message as one line, whatever a worker's name or a remote error contains."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        """Formats a record's message as one line. A traceback follows on separate lines."""
        return one_line(super().formatMessage(record))


def given_options(context: typer.Context, names: Sequence[str]) -> list[str]:
    """Returns the options in `names` that were given on the command line."""
    sources = {name: context.get_parameter_source(name) for name in names}
    return [name for name, source in sources.items() if source and source.name == "COMMANDLINE"]


def check_alone(context: typer.Context) -> None:
    """Raises a ConfigError for options that the `--settings` file would silently override."""
    if given := given_options(context, SETTINGS):
        options = ", ".join(f"--{name.replace('_', '-')}" for name in given)
        raise ConfigError(f"--settings FILE holds all settings of the run; leave out {options}")


def read_settings(file: Path) -> HubSettings:
    """Returns the settings that a JSON file holds.

    Raises:
        ConfigError: the file cannot be read, or does not contain valid settings.
    """
    from thinwire.hub.settings import HubSettings

    text = read_text(file, MOST_SETTINGS, "settings")
    try:
        return HubSettings.from_dict(parse_json(text))
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from error
    except ValueError as error:
        raise ConfigError(f"{file} cannot be read as JSON: {error}") from error


def chosen_settings(
    H: int,
    random_gaps: bool,
    seconds: float | None,
    density: float,
    down: float,
    per_worker: bool,
    kept: dict[str, int],
    count: str,
    stale: int | None,
    policy: Any,
    outer: str,
    seed: int,
    thinning: float = 0.0,
) -> HubSettings:
    """Builds the hub's settings from the command-line options."""
    from thinwire.algorithm.compress import Sign, TopK
    from thinwire.algorithm.exchange import (
        ByWeight,
        Exact,
        FixedN,
        Hub,
        LiveCount,
        PerWorker,
        Staleness,
        Stream,
    )
    from thinwire.algorithm.outer import Average, DelayedNesterov, Nesterov
    from thinwire.base.arguments import in_range, one_of
    from thinwire.base.schedules import RandomGaps
    from thinwire.hub.settings import HubSettings

    if (stale is None) != (policy == "accept"):
        raise ConfigError(
            "--stale is the staleness up to which an update counts in full, and --policy (scale "
            "or refuse) is what happens above it; give both or neither"
        )
    in_range(hub, "--down", down, 0.0, 1.0)
    one_of(hub, "outer", outer, ("average", "nesterov", "delayed-nesterov"))
    outers = {"average": Average, "nesterov": Nesterov, "delayed-nesterov": DelayedNesterov}
    if count.isdigit():
        counting: Any = FixedN(int(count))
    else:
        one_of(hub, "count", count, ("live", "weight"))
        counting = LiveCount() if count == "live" else ByWeight()
    if per_worker and not down:
        raise ConfigError(
            "--down 0 asks for replies without loss, and --per-worker for compressed ones; leave "
            "out one of them"
        )
    downlink: Any = Exact(**kept)
    if down:
        kind = PerWorker if per_worker else Stream
        downlink = kind(TopK(density=down, thinning=thinning) >> Sign(), **kept)
    return HubSettings(
        H=RandomGaps(H) if random_gaps else H,
        seconds=seconds,
        compressor=TopK(density=density, thinning=thinning) >> Sign(),
        exchange=Hub(
            outer=outers[outer](),
            counting=counting,
            staleness=Staleness(stale, policy),
            downlink=downlink,
        ),
        seed=seed,
    )


def load_model(source: str) -> list[tuple[str, Tensor]]:
    """Loads a model's named parameters from a checkpoint or a function.

    Args:
        source: a file that `torch.save` wrote, of `{name: parameter}` in the model's order; or
            "package.module:function", which is called and returns a module or such pairs.

    Raises:
        ConfigError: the source does not provide a model.
    """
    from thinwire.local_steps.worker.parameters import named_parameters

    if Path(source).is_file():
        return _of_checkpoint(Path(source))
    module, colon, function = source.partition(":")
    if not colon:
        raise ConfigError(
            f"{source} is no file; give a checkpoint, or package.module:function, where the "
            "function returns the model"
        )
    sys.path.insert(0, "")
    try:
        made: Any = getattr(importlib.import_module(module), function)()
        return list(named_parameters(made))
    except ConfigError:
        raise
    except Exception as error:
        at = traceback.extract_tb(error.__traceback__)[-1]
        raise ConfigError(
            f"{source} gives no model: {type(error).__name__}: {error} ({at.filename}:{at.lineno})"
        ) from error
    finally:
        sys.path.remove("")


def _of_checkpoint(file: Path) -> list[tuple[str, Tensor]]:
    import torch
    from torch import Tensor, nn

    from thinwire.local_steps.worker.parameters import named_parameters

    try:
        saved = torch.load(file, map_location="cpu", weights_only=True)
    except Exception as error:
        raise ConfigError(f"{file} is not a checkpoint of tensors: {error}") from error
    how = "write one with torch.save(dict(model.named_parameters()), file)"
    if not isinstance(saved, dict) or not saved:
        raise ConfigError(f"{file} does not hold a dict of {{name: tensor}}; {how}")
    seen: dict[int, str] = {}
    for name, t in saved.items():
        if not isinstance(name, str) or not isinstance(t, Tensor):
            raise ConfigError(
                f"{file} holds something other than {{name: tensor}} under {name!r}; {how}"
            )
        if not t.is_floating_point() or t.layout != torch.strided:
            raise ConfigError(
                f"{name!r} in {file} is {t.dtype}, {t.layout}, which is not a parameter; {how}"
            )
        twin = seen.setdefault(t.data_ptr(), name) if t.numel() else name
        if twin != name:
            raise ConfigError(f"{twin!r} and {name!r} in {file} are the same parameter; {how}")
    return list(named_parameters((n, nn.Parameter(t)) for n, t in saved.items()))


def hub_status(
    address: Annotated[str, typer.Argument(metavar="HOST:PORT", help="Address of the hub.")],
    once: Annotated[bool, typer.Option("--once", help="Print the table once and exit.")] = False,
    every: Annotated[
        float, typer.Option(min=0.1, help="Seconds between two updates of the table.")
    ] = 1.0,
    json: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Write the numbers to this file as JSON, and exit."),
    ] = None,
    token_file: Annotated[Path | None, typer.Option(help="File with the hub's token.")] = None,
    ca: Annotated[
        Path | None,
        typer.Option(help="Authority (PEM) that signed the hub's certificate; turns TLS on."),
    ] = None,
    cert: Annotated[
        Path | None, typer.Option(help="Your own certificate (PEM), if the hub asks for one.")
    ] = None,
    key: Annotated[Path | None, typer.Option(help="Key of your certificate (PEM).")] = None,
) -> None:
    """Show a hub's workers: how fast each is, how stale its updates, how many bytes it sends."""
    check_writable(json)
    from rich.console import Console
    from rich.live import Live

    from thinwire.hub import needs_grpc

    with needs_grpc():
        from thinwire.hub.access import read_token
        from thinwire.hub.endpoint import Connection, HubEndpoint, HubRefused

    token = read_token(token_file)
    line = Connection(HubEndpoint.with_files(address, token, ca, cert, key, patience=5.0))
    status = line.status()
    if json is not None:
        write_json(json, document("hub-status", None, [status]))
    console = Console()
    if once or json is not None or not console.is_terminal:
        console.print(table(status))
        return
    from rich.console import Group
    from rich.text import Text

    shown = table(status)
    with Live(shown, console=console, auto_refresh=False) as live:
        while True:
            time.sleep(every)
            try:
                shown = table(line.status())
                live.update(shown, refresh=True)
            except HubRefused:
                raise
            except TransportError as error:  # The hub may restart, so keep watching.
                live.update(Group(shown, Text(f"\n{error}")), refresh=True)


def table(status: dict[str, Any]) -> Group:
    """Renders a hub's status as a summary, a table of workers and a staleness histogram."""
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    workers = Table("worker", box=None, header_style="bold", pad_edge=False)
    for name in ("updates", "applied", "a second", "silent", "stale", "up", "down"):
        workers.add_column(name, justify="right")
    for w in sorted(status["workers"], key=lambda w: (not w["live"], w["number"])):
        workers.add_row(
            Text(w["name"]),  # Not parsed as markup, since workers choose their names.
            str(w["sequence"]),
            str(w["applied"]),
            f"{w['rate']:.1f}",
            "-" if w["silent"] is None else f"{w['silent']:.1f} s",
            str(w["staleness"]),
            format_size(w["bytes_up"]),
            format_size(w["bytes_down"]),
            style=None if w["live"] else "dim",
        )
    live = status.get("live_workers", sum(w["live"] for w in status["workers"]))
    known = status.get("known_workers", len(status["workers"]))
    head = (
        f"run {status['run']}, {status['d']:,} parameters, running for {status['seconds']:.0f} "
        f"s{', draining' if status['closing'] else ''}\n{live} of {known} workers connected; "
        f"{status['applied']:,} updates applied, {status['refused_as_stale']} refused as stale; "
        f"model version {status['version']:,}\nsince the hub started: "
        f"{format_size(status['bytes_up'])} received, {format_size(status['bytes_down'])} sent\n"
    )
    return Group(Text(head), workers, Text(f"\nstaleness: {histogram(status)}"))


def histogram(status: dict[str, Any]) -> str:
    """Returns the staleness counts in words.

    Example:
        >>> histogram({"staleness_histogram": [5, 2, 0, 1]})
        '0: 5, 1: 2, 4-7: 1'
    """
    shown = []
    for bucket, count in enumerate(status["staleness_histogram"]):
        low, high = (0, 0) if bucket == 0 else (1 << (bucket - 1), (1 << bucket) - 1)
        if count:
            shown.append(f"{low if low == high else f'{low}-{high}'}: {count}")
    return ", ".join(shown) or "no update yet"
