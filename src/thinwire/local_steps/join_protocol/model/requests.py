"""A machine's requests for the model, which the machines that have it read in each round.

    wants/2.120.9f1c04aa      machine 2 needs a checkpoint of round 120 or later; the object has the
                              checksums of the chunks that it holds already
    wants/2.frozen.9f1c04aa   it needs the frozen tensors that the object names, or else all
    wants/2.frozen.9f1c04aa.no   why the machine whose turn it was cannot store them

The machine removes its request when it is satisfied. `thinwire export` asks under the number that
follows the last machine's.
"""

from __future__ import annotations

import json
import re
from collections.abc import Container, Sequence
from contextlib import suppress
from typing import NamedTuple

from thinwire.base.text import one_line
from thinwire.coordination.store.calls import Create, Names, Remove, StoreCoroutine, get

FOLDER = "wants"
_NAME = re.compile(r"(\d{1,5})\.(\d{1,12}|frozen)\.[0-9a-f]+")


class Request(NamedTuple):
    """One request.

    Args:
        name: the name of the request's object.
        machine: the number of the requesting machine.
        round: the round of the earliest acceptable checkpoint; None for frozen tensors.
        items: the checksums of the machine's chunks, or the names of those tensors.
    """

    name: str
    machine: int
    round: int | None
    items: Sequence[str]


def ask(machine: int, round: int | None, items: Sequence[str], token: str) -> StoreCoroutine[str]:
    """Stores a request, and returns its name."""
    name = f"{machine}.{'frozen' if round is None else round}.{token}"
    yield Create(f"{FOLDER}/{name}", json.dumps(items).encode())
    return name


def refuse(request: Request, reason: str) -> Create:
    """Returns the call that tells a machine why it will not get what it has asked for."""
    return Create(f"{FOLDER}/{request.name}.no", reason.encode())


def read_refusal(name: str) -> StoreCoroutine[str]:
    """Returns why the request of this name was refused; "" if it was not."""
    reason = yield from get(f"{FOLDER}/{name}.no")
    return one_line((reason or b"").decode(errors="replace"), 200)


def withdraw(machine: int) -> StoreCoroutine[None]:
    """Removes all requests of a machine, including requests from its earlier incarnations."""
    names = [name for name in (yield Names(FOLDER)) if name.startswith(f"{machine}.")]
    if names:
        yield Remove(tuple(f"{FOLDER}/{name}" for name in names))


def read_requests(known_names: Container[str]) -> StoreCoroutine[list[Request]]:
    """Returns the requests whose names are not in `known_names`."""
    requests = []
    for name in sorted((yield Names(FOLDER))):
        found = _NAME.fullmatch(name)
        if found is None or name in known_names:
            continue
        text = yield from get(f"{FOLDER}/{name}")
        if text is None:
            continue
        items: list[str] = []
        with suppress(ValueError, TypeError):
            items = [str(item) for item in json.loads(text)]
        round = None if found[2] == "frozen" else int(found[2])
        requests.append(Request(name, int(found[1]), round, items))
    return requests
