"""Reads a machine's number from Slurm, and hides the job's other machines from its command."""

from __future__ import annotations

from collections.abc import Mapping

from thinwire.errors import ConfigError

SRUN_HINT = "write `srun --ntasks-per-node 1 thinwire run ...` before the command of one machine"
NODE_COUNT_VARIABLES = ("SLURM_STEP_NUM_NODES", "SLURM_NNODES", "SLURM_JOB_NUM_NODES")
TASK_COUNT_VARIABLES = ("SLURM_STEP_NUM_TASKS", "SLURM_NTASKS", "SLURM_NPROCS")
NODE_LIST_VARIABLES = ("SLURM_STEP_NODELIST", "SLURM_NODELIST", "SLURM_JOB_NODELIST")
RANK_VARIABLES = (
    *TASK_COUNT_VARIABLES, "SLURM_PROCID", "SLURM_LOCALID", "SLURM_GTIDS", "SLURM_NTASKS_PER_NODE",
    "SLURM_TASKS_PER_NODE", "SLURM_STEP_TASKS_PER_NODE", "RANK", "WORLD_SIZE", "NODE_RANK",
)  # fmt: skip
"""If these are set, Lightning and many scripts treat Slurm's tasks as ranks, and launch none."""
MPI_PREFIXES = ("PMI_", "PMIX_")
"""Accelerate and mpi4py would find the other tasks through variables with these prefixes."""


def machine_of(environment: Mapping[str, str]) -> str | None:
    """Returns this machine as "I/N", the form that `--machine` takes; None outside of Slurm.

    Raises:
        ConfigError: Slurm has started several tasks on one machine.
    """
    nodes = _first_value(environment, NODE_COUNT_VARIABLES)
    tasks = _first_value(environment, TASK_COUNT_VARIABLES)
    if nodes is None or "SLURM_NODEID" not in environment:
        return None
    if tasks not in (None, nodes):
        raise ConfigError(
            f"Slurm has {tasks} tasks for {nodes} machines: {SRUN_HINT}, or give --machine"
        )
    return f"{environment['SLURM_NODEID']}/{nodes}"


def _first_value(environment: Mapping[str, str], names: tuple[str, ...]) -> str | None:
    """Returns the value of the first of these variables that is set and not empty."""
    for name in names:
        if value := environment.get(name):
            return value
    return None


def single_node_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment of a single-node job on this machine that has launched no ranks."""
    if "SLURM_NODEID" not in environment:
        return dict(environment)
    overrides = {
        **dict.fromkeys(NODE_COUNT_VARIABLES, "1"),
        **dict.fromkeys(NODE_LIST_VARIABLES, environment.get("SLURMD_NODENAME", "localhost")),
        "SLURM_NODEID": "0",
        "MASTER_ADDR": "127.0.0.1",
    }
    return {
        name: overrides.get(name, value)
        for name, value in environment.items()
        if name not in RANK_VARIABLES and not name.startswith(MPI_PREFIXES)
    }
