"""The `thinwire` command. This file registers all subcommands; no algorithm lives here.

The product's commands are in this folder. The others are in `demos/` and `research/`.
A command is a function in a file of its name, or in the `__init__.py` of such a folder. It imports
torch only when it is called, so that `--help` answers at once. To add one, write the file and
register it below. Commands and their options are public; the Python names are private.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

import typer

from thinwire.base.text import one_line
from thinwire.cli import doctor, plan, report
from thinwire.cli.bucket import bucket_status
from thinwire.cli.demos import demo
from thinwire.cli.export import export
from thinwire.cli.hosts.ssh import AGENT, HOST_RANKS, HOST_TRIAL
from thinwire.cli.invite import invite
from thinwire.cli.key import key
from thinwire.cli.research import simulate, topology, train
from thinwire.cli.run import PARSING, run
from thinwire.cli.signals import Interrupted, interruptible
from thinwire.cli.status import status, stop
from thinwire.errors import ThinwireError
from thinwire.version import __version__

FAILED = 2
HUB = "For a hub (stable and frozen) or a bucket of the Python API"
RESEARCH = "For research: compare methods"


def options(
    context: typer.Context,
    version: Annotated[bool, typer.Option("--version", help="Print the version.")] = False,
) -> None:
    """Handles the options that come before a subcommand."""
    if version:
        typer.echo(f"thinwire {__version__}")
        raise typer.Exit
    if context.invoked_subcommand is None:
        typer.echo(context.get_help())
        raise typer.Exit


def _app_with_run() -> typer.Typer:
    """Returns the command line with `run` as its only subcommand."""
    app = typer.Typer(
        help="Train one PyTorch model on machines that have only Ethernet or the internet between "
        "them. thinwire splits each step of your unchanged script across the machines, and "
        "compresses the gradients that they exchange.",
        invoke_without_command=True,
        add_completion=False,
        pretty_exceptions_enable=False,
    )
    app.callback()(options)
    app.command(context_settings=PARSING)(run)
    return app


@functools.cache
def _whole_app() -> typer.Typer:
    """Returns the command line with all subcommands."""
    # Imported here, so that the launcher of `thinwire run` loads nothing of the hub.
    from thinwire.cli import hub
    from thinwire.cli.demos.demo.script import demo_lan
    from thinwire.cli.hosts.agent import host_agent
    from thinwire.cli.job.ranks import host_ranks
    from thinwire.cli.plan.trial import host_trial

    app = _app_with_run()
    # The help keeps this order: what starts a run, what follows it, and what ends it.
    app.command("demo-lan")(demo_lan)
    app.command()(invite)
    app.command()(key)
    app.command()(doctor.doctor)
    app.command(context_settings=PARSING)(plan.plan)
    app.command()(status)
    app.command()(report.report)
    app.command()(stop)
    app.command()(export)
    app.command(AGENT, hidden=True)(host_agent)
    app.command(HOST_RANKS, hidden=True)(host_ranks)
    app.command(HOST_TRIAL, hidden=True)(host_trial)

    app.command(rich_help_panel=HUB)(hub.hub)
    app.command("hub-status", rich_help_panel=HUB)(hub.hub_status)
    app.command("bucket-status", rich_help_panel=HUB)(bucket_status)

    app.command(rich_help_panel=RESEARCH)(demo.demo)
    app.command(rich_help_panel=RESEARCH)(simulate.simulate)
    app.command(rich_help_panel=RESEARCH)(topology.topology)
    app.add_typer(train.app, name="train", rich_help_panel=RESEARCH)
    return app


if TYPE_CHECKING:
    app: typer.Typer
else:  # With this function, type checkers would accept any name.

    def __getattr__(name: str) -> Any:
        if name != "app":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return _whole_app()


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command line and exits: 0; 2 and one line after an error; 130 after Ctrl-C."""
    words = sys.argv[1:] if arguments is None else list(arguments)
    run_app(_app_with_run() if words[:1] == ["run"] else _whole_app(), "thinwire", arguments)


def run_app(app: typer.Typer, name: str, arguments: Sequence[str] | None) -> None:
    """Runs a subcommand of `app`, and exits as `main` does.

    Args:
        app: the commands.
        name: the program's name in help texts and error messages.
        arguments: the command line after that name; None for that of this process.
    """
    args = None if arguments is None else list(arguments)
    command = typer.main.get_command(app)
    _hide_types_of_flags(command)
    try:
        with interruptible():
            sys.exit(command.main(args, prog_name=name, standalone_mode=False))
    except Interrupted as signalled:
        _print_error("; ".join(signalled.notes))
        sys.exit(signalled.code)
    except ThinwireError as error:
        _print_error(str(error))
    except Exception as error:
        # A wrong argument: the class is click's own, or typer's copy of it, by typer's version.
        if not hasattr(error, "format_message"):
            raise
        _print_error(_usage_error(error, error.format_message()))
    sys.exit(FAILED)


def _hide_types_of_flags(command: Any) -> None:
    """Keeps typer from showing `<bool>` behind options that take no value."""
    for option in command.get_params(typer.Context(command)):
        if getattr(option, "is_flag", False):
            option.metavar = ""
    for inside in getattr(command, "commands", {}).values():
        _hide_types_of_flags(inside)


def _usage_error(error: Exception, message: str) -> str:
    context = getattr(error, "ctx", None)
    path = "thinwire" if context is None else context.command_path
    errors = getattr(error.__cause__, "errors", None)  # A number out of range, as typer reports it.
    if errors is not None:
        message = f"{message.rstrip('.')}, not {errors()[0]['input']!r}"
    if message.startswith("No such command"):
        group = context.command if context is not None else typer.main.get_command(_whole_app())
        names = sorted(getattr(group, "commands", {}).keys() - {AGENT, HOST_RANKS, HOST_TRIAL})
        message = f"{message.partition('.')[0]}; choose from {', '.join(names)}"
    return f"{message.rstrip('.')}; see `{path} --help`"


def _print_error(text: str) -> None:
    print("thinwire:", one_line(" ".join(text.split())), file=sys.stderr)
