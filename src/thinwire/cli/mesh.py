"""Finds a job's device mesh, and tests its ranks' connectivity and the links between machines.

A *site* is a set of ranks that hold one replica of the model together.
"""

from __future__ import annotations

import json
import os
import platform
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from thinwire.base.network import address_towards
from thinwire.base.platforms import native
from thinwire.cli.line import examined_lines
from thinwire.errors import ConfigError, TransportError

if TYPE_CHECKING:
    from torch.distributed.distributed_c10d import Store

SITES, GPUS = "sites", "gpus"
PATIENCE = timedelta(seconds=30)
"""The timeout for the test all-reduce."""
COMING = 60.0
"""Seconds for all ranks to start: torch may take long to load."""
TESTING = 120.0
"""Seconds to wait for another rank to finish its tests. Every test also has a timeout."""
GLANCE = 0.02
"""Seconds between polls of the store for other ranks' values."""
PART = 256
"""Characters per write to the store, which must work on a link that drops full-sized packets."""
TURNS = 5
"""The number of timed one-element all-reduces, after an untimed one that connects the ranks."""


def mesh_code(sites: int, gpus: int, device: str = "cuda") -> list[str]:
    r"""Returns the lines of code that create a mesh and shard a model within each site.

    Args:
        sites: the number of sites.
        gpus: the number of ranks per site.
        device: the model's device type.

    Example:
        >>> print(*mesh_code(16, 8), sep="\n")
        mesh = init_device_mesh("cuda", (16, 8), mesh_dim_names=("sites", "gpus"))
        fully_shard(model, mesh=mesh["gpus"])
    """
    return [
        f'mesh = init_device_mesh("{device}", ({sites}, {gpus}), '
        f'mesh_dim_names=("{SITES}", "{GPUS}"))',
        f'fully_shard(model, mesh=mesh["{GPUS}"])',
    ]


def group_code(shards: int) -> str:
    """Returns the `group=` argument that runs `LocalSGD` across sites; "" for one-rank sites."""
    return "" if shards == 1 else f'group=mesh["{SITES}"], '


def of_ranks(shards: int) -> str:
    """Returns the suffix " of N ranks" for the word "workers"; "" if a worker is a single rank.

    Example:
        >>> of_ranks(8), of_ranks(1)
        (' of 8 ranks', '')
    """
    return "" if shards == 1 else f" of {shards} ranks"


@dataclass(frozen=True)
class Mesh:
    """The proposed layout of a job's ranks.

    Args:
        machines: the number of ranks on each machine, ordered by the machines' first ranks.
        sites: the number of sites in the mesh.
        gpus: the number of ranks per site.
        device: the model's device type.
    """

    machines: tuple[int, ...]
    sites: int
    gpus: int
    device: str

    def describe(self) -> str:
        """Describes in one sentence how the ranks would be grouped into sites.

        Example:
            >>> Mesh((8, 8), 2, 8, "cuda").describe()
            '16 ranks on 2 machines; each machine is a site of 8 ranks'
            >>> Mesh((4,), 2, 2, "cpu").describe()
            '4 ranks on 1 machine, which is one site; to try two here: 2 ranks each'
        """
        ranks, n = sum(self.machines), len(self.machines)
        text = f"{ranks} ranks on {n} machine{'s' if n > 1 else ''}"
        if self.gpus == 1:
            return f"{text}; each rank is a site"
        if n == 1:
            return f"{text}, which is one site; to try two here: {self.gpus} ranks each"
        return f"{text}; each machine is a site of {self.gpus} ranks"

    def code(self) -> list[str]:
        """Returns the lines of code that set up this mesh and its optimizer."""
        mesh = [] if self.gpus == 1 else mesh_code(self.sites, self.gpus, self.device)
        method = f'{group_code(self.gpus)}**tw.isoloco(H="auto")'
        return [*mesh, f"optimizer = tw.LocalSGD(model, optimizer, {method})"]


def mesh_of(places: Sequence[tuple[str, int]]) -> Mesh:
    """Returns a mesh with one site per machine. A single machine is split into several sites.

    A single machine gets two sites if it has an even number of ranks, and else one site per rank.

    Args:
        places: the machine name and the number of visible devices of each rank, in rank order.

    Raises:
        ConfigError: machines have different numbers of ranks, or their ranks are not consecutive.

    Example:
        >>> mesh_of([("a", 0), ("a", 0), ("b", 0), ("b", 0)])
        Mesh(machines=(2, 2), sites=2, gpus=2, device='cpu')
    """
    names = [name for name, _ in places]
    machines = tuple(map(names.count, dict.fromkeys(names)))
    size = machines[0]
    if names != [name for name in dict.fromkeys(names) for _ in range(size)]:
        raise ConfigError(
            f"machines have {', '.join(map(str, machines))} of the {len(names)} ranks, and a mesh "
            "needs as many on each, one after another: start all with one --nproc-per-node"
        )
    device = "cuda" if all(devices >= size for _, devices in places) else "cpu"
    if len(machines) == 1:
        size = size // 2 if size > 2 and size % 2 == 0 else 1
    return Mesh(machines, len(names) // size, size, device)


def launched() -> bool:
    """Returns whether a launcher such as torchrun says that this is one of several ranks."""
    names = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
    return all(os.environ.get(name) for name in names) and os.environ["WORLD_SIZE"] != "1"


def examined_mesh() -> tuple[dict[str, Any] | None, dict[str, Any] | None]:
    """Tests this job's mesh and the links between its machines. All ranks must call it.

    The ranks find each other through the launcher's store.

    Returns:
        Two reports. The first describes the mesh and its connectivity, and is None except on rank
        0. The second is the result of `examined_lines`, and is None except on the first rank of
        each machine of a multi-machine job.

    Raises:
        ConfigError: the name of the first machine does not resolve, or no route leads there.
        TransportError: a rank did not connect, or has exited.
    """
    native.require_posix("`thinwire doctor` under torchrun", "run it without torchrun")
    from torch.distributed.distributed_c10d import PrefixStore
    from torch.distributed.rendezvous import rendezvous

    address, port = os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"]
    try:
        address_towards(address)
    except ConfigError as error:
        raise ConfigError(
            f"{error}. That is MASTER_ADDR: torchrun takes it from --master-addr, or with "
            "--rdzv-backend c10d from --local-addr, whose default is the hostname"
        ) from error
    try:
        store, rank, N = next(rendezvous("env://", timeout=timedelta(seconds=COMING)))
        return _examined(PrefixStore("thinwire/doctor", store), rank, N)
    except RuntimeError as error:
        why = (str(error).splitlines() or ["no reason given"])[0]
        raise TransportError(
            f"rank {os.environ['RANK']} cannot reach the other ranks at {address}, port {port}: "
            f"{why}. `thinwire doctor --node-rank 0 --master-addr {address}` on the first machine, "
            "and the same with --node-rank 1 on the other, finds out why"
        ) from error


def _examined(
    store: Store, rank: int, N: int
) -> tuple[dict[str, Any] | None, dict[str, Any] | None]:
    import torch

    machine = os.environ.get("GROUP_RANK", platform.node())
    own = [machine, torch.cuda.device_count()]
    places = _gathered(store, "place", rank, range(N), own, COMING)
    names = [name for name, _ in places]
    lines = _lines(store, rank, names)
    shown = lines if names.index(machine) == rank else None
    if lines is not None and not lines["ok"]:
        problem = {"ok": False, "ranks": N, "problem": lines["problem"], "lines": lines}
        return (None if rank else problem), shown
    try:
        mesh = mesh_of([(name, devices) for name, devices in places])
    except ConfigError as error:
        return (None if rank else {"ok": False, "ranks": N, "problem": str(error)}), shown
    site, place = divmod(rank, mesh.gpus)
    # With several machines each is a site, and Gloo uses the address that was tested.
    address = None if lines is None else lines["machines"][site]["address"]
    inside = _reach(store, f"site {site}", place, mesh.gpus, address)
    between = _reach(store, f"part {place}", site, mesh.sites, address)
    reached = _gathered(store, "reach", rank, range(N), [inside, between])
    if rank:
        return None, shown
    within, across = ([each[which] for each in reached] for which in (0, 1))
    found = {
        "ok": not any("problem" in each for each in (*within, *across)),
        "ranks": N,
        "machines": list(mesh.machines),
        "sites": mesh.sites,
        "shards": mesh.gpus,
        "summary": mesh.describe(),
        "in_a_site": _worst(within) if mesh.gpus > 1 else None,
        "between_sites": _worst(across),
        "code": mesh.code(),
        "lines": lines,
    }
    return found, shown


def _lines(store: Store, rank: int, names: Sequence[str]) -> dict[str, Any] | None:
    """Tests the links between machines from each machine's first rank; None for one machine."""
    firsts = [names.index(name) for name in dict.fromkeys(names)]
    if len(firsts) == 1:
        return None
    found = None
    if rank in firsts:

        def gather(name: str, own: Any) -> list[Any]:
            return _gathered(store, f"line {name}", rank, firsts, own)

        found = examined_lines(gather, firsts.index(rank), os.environ["MASTER_ADDR"])
    own = None if rank else found
    lines: dict[str, Any] = _gathered(store, "lines", rank, range(len(names)), own)[0]
    return lines


def _gathered(
    store: Store, name: str, rank: int, ranks: Sequence[int], own: Any, patience: float = TESTING
) -> list[Any]:
    """All-gathers one JSON value per rank through the store, in the order of `ranks`.

    Raises:
        TransportError: a rank does not send its value in time. The message names the rank.
    """
    text = json.dumps(own)
    parts = [text[at : at + PART] for at in range(0, len(text), PART)]
    for n, part in enumerate(parts):
        store.set(f"{name}/{rank}/{n}", part)
        store.check([f"{name}/{rank}/{n}"])  # Blocks, so that TCP cannot merge two parts.
    store.set(f"{name}/{rank}", str(len(parts)))
    until = time.monotonic() + patience
    for each in ranks:
        # Poll, since torch's timeout error for a blocking wait names a key but not the rank.
        while not store.check([f"{name}/{each}"]):
            if time.monotonic() > until:
                raise TransportError(
                    f"rank {rank} has waited {patience:.0f} s for rank {each}, which did not send "
                    f"its {name!r}: look at the last lines of rank {each}'s log. It has ended, or "
                    "has another version of thinwire"
                )
            time.sleep(GLANCE)

    def read(key: str) -> Any:
        return json.loads(b"".join(store.get(f"{key}/{n}") for n in range(int(store.get(key)))))

    return [read(f"{name}/{each}") for each in ranks]


def _reach(
    store: Store, name: str, rank: int, size: int, address: str | None = None
) -> dict[str, Any]:
    """Times a one-element all-reduce in a fully connected group, or reports why it failed."""
    import torch
    from torch.distributed.distributed_c10d import PrefixStore, ProcessGroupGloo

    from thinwire.base.private_apis.torch import new_gloo_options

    try:
        options: Any = new_gloo_options(PATIENCE, hostname=address) if address else PATIENCE
        group: Any = ProcessGroupGloo(PrefixStore(name, store), rank, size, options)
        took = []
        for _ in range(TURNS + 1):
            began = time.perf_counter()
            group.allreduce([torch.ones(1)]).wait()
            took.append(time.perf_counter() - began)
    except RuntimeError as error:
        return {"problem": f"{name}, rank {rank}: {str(error).splitlines()[0]}"}
    return {"milliseconds": 1000 * statistics.median(took[1:])}


def _worst(reports: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Returns the first problem, or else the longest time."""
    problem = next((each for each in reports if "problem" in each), None)
    return problem or max(reports, key=lambda each: float(each["milliseconds"]))
