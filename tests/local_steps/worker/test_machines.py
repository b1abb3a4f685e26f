"""Which ranks share a machine: by what each launcher sets, and else by the host."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from thinwire.local_steps.worker import machines

LAUNCHERS: dict[str, Callable[[int, int], dict[str, int]]] = {
    "torchrun": lambda node, local: {"GROUP_RANK": node, "LOCAL_RANK": local},
    "torchrun in one slurm step": lambda node, _: {"GROUP_RANK": node, "SLURM_NODEID": 0},
    "only local ranks": lambda _, local: {"LOCAL_RANK": local, "LOCAL_WORLD_SIZE": 2},
    "lightning": lambda node, _: {"NODE_RANK": node},
    "slurm": lambda node, local: {"SLURM_NODEID": node, "SLURM_LOCALID": local},
    "open mpi": lambda _, n: {"OMPI_COMM_WORLD_LOCAL_RANK": n, "OMPI_COMM_WORLD_LOCAL_SIZE": 2},
    "mpich": lambda _, local: {"MPI_LOCALRANKID": local, "MPI_LOCALNRANKS": 2},
}


def here(**environment: int) -> list[str]:
    return machines.here({name: str(value) for name, value in environment.items()})


@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize("nodes", [(0, 0, 1, 1), (0, 1, 0, 1)], ids=["in blocks", "in turns"])
def test_a_launcher_tells_machines_apart_on_one_host(launcher: str, nodes: tuple[int, ...]) -> None:
    places = [(node, nodes[:rank].count(node)) for rank, node in enumerate(nodes)]
    assert machines.numbered([here(**LAUNCHERS[launcher](*at)) for at in places]) == nodes


@pytest.mark.parametrize("given", [{}, {"SLURM_NODEID": 0}, {"LOCAL_RANK": 0}], ids=str)
def test_hosts_count_where_all_ranks_have_the_same_variables(
    given: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    described = []
    for host in ("a", "a", "b"):
        monkeypatch.setattr("socket.gethostname", lambda host=host: host)
        described.append(here(**given))
    assert machines.numbered(described) == (0, 0, 1)
