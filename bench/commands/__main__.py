"""`python -m bench.commands`: registers the commands for developers, and runs one."""

from __future__ import annotations

from collections.abc import Sequence

import typer

from bench.commands.chaos import chaos
from bench.commands.demo_hub import demo_hub
from bench.commands.kernels import bench_kernels
from thinwire.cli import run_app


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs a command and exits, with the exit codes and error lines of `thinwire`."""
    app = typer.Typer(
        help="Commands for developers of thinwire.",
        add_completion=False,
        pretty_exceptions_enable=False,
    )
    app.command()(chaos)
    app.command("demo-hub")(demo_hub)
    app.command("kernels")(bench_kernels)
    run_app(app, "python -m bench.commands", arguments)


if __name__ == "__main__":
    main()
