"""One machine's part in a run: checks the place, listens if asked to, and runs the command."""

from __future__ import annotations

import math
import os
import shlex
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from thinwire.base.log import LOG, show_log
from thinwire.base.store import EncryptedStore
from thinwire.port import loading_grpc, open_place
from thinwire.port.address import Address
from thinwire_cli.join import slurm
from thinwire_cli.join.child import run_child
from thinwire_cli.join.options import ANY_HOST, Joining
from thinwire_cli.join.roster import Roster
from thinwire_cli.signals import Interrupted

GONE = 60.0
"""Seconds without a heartbeat after which a listener stops serving a machine. They are enough for
that one to notice a dead connection, and to open another."""
AFTER_A_SIGNAL = 20.0
"""Seconds for which a listener that was told to stop serves on: if all machines were told, the
others need it for their last round."""


def run_machine(
    joining: Joining,
    command: list[str],
    key: Path | None,
    shared: list[str],
    variables: Callable[[dict[str, Any]], dict[str, str]],
) -> int:
    """Runs the command as one machine of a run, and returns its exit code.

    Args:
        joining: the run, and this machine's number.
        command: as it works on this machine alone.
        key: the run's key file.
        shared: the typed options that the other machines need, too.
        variables: returns the environment variables that carry the option "join" to the command.

    Raises:
        ConfigError: this machine cannot take part; the others notice nothing.
    """
    show_log()
    # srun needs its job's variables, and sets those of its tasks itself.
    environment = dict(os.environ) if Path(command[0]).name == "srun" else slurm.alone(os.environ)
    store, where, listen = open_place(joining.where, key=key), joining.where, joining.listen
    roster, machine, N = Roster(store, joining), joining.machine, joining.machines
    with ExitStack() as serving:
        if listen is not None:
            with loading_grpc():
                from thinwire.port.listener import Listener
        # Before the port opens, so that no other machine creates the run with a wrong N.
        seed = roster.open()
        if listen is not None:
            assert isinstance(store, EncryptedStore)
            serving.callback(Listener(Path(where), listen, store.key).close)
            where = str(replace(listen, host=ANY_HOST.get(listen.host, listen.host)))
        with roster.entered():
            LOG.info("this is machine %d of %d, and the run is kept in %s", machine, N, store)
            if listen is not None and N > 1:
                _invite(joining, listen, [*shared, *command])
            given = {"where": where, "machine": machine, "machines": N, "seed": seed}
            environment |= variables({**given, "own_data": joining.own_data})
            environment |= {"THINWIRE_MACHINE": str(machine), "THINWIRE_MACHINES": str(N)}
            # Else each machine would order a set of strings, such as its classes, in its own way.
            environment.setdefault("PYTHONHASHSEED", str(seed))
            code, signalled = run_child(command, environment)
            if code == 0 and not signalled:
                roster.mark_ended()
        if listen is not None:
            with suppress(Interrupted):
                _serve_on(roster, AFTER_A_SIGNAL if signalled else math.inf)
    return code


def _invite(joining: Joining, listen: Address, words: list[str]) -> None:
    host = socket.gethostname() if listen.host in ANY_HOST else listen.host
    other = f"{int(joining.machine == 0)}/{joining.machines}"
    own = [
        "--join",
        f"{host}:{listen.port}",
        "--machine",
        other,
        *["--own-data"] * joining.own_data,
    ]
    LOG.info(
        "listening on %s. Copy the key file to each other machine, and run this there, with its "
        "own number and the address at which it reaches this port:\n  thinwire run %s",
        listen.target, shlex.join([*own, *words]),
    )  # fmt: skip


def _serve_on(roster: Roster, longest: float) -> None:
    """Returns when no other machine is alive, or after so many seconds."""
    if others := roster.others():
        LOG.info(
            "the command has ended, and the port stays open for machines %s%s. Ctrl-C closes it; "
            "they then wait until you run this command again",
            others, f", for up to {longest:g} s" * math.isfinite(longest),
        )  # fmt: skip
    end = time.monotonic() + longest
    while roster.others_alive(min(GONE, end - time.monotonic())):
        pass
