"""Takes a machine's number from Slurm, and hides the job's other machines from its command."""

from __future__ import annotations

from collections.abc import Mapping

from thinwire.errors import ConfigError

WAY = "write `srun --ntasks-per-node 1 thinwire run ...` before the command of one machine"
NODES = ("SLURM_STEP_NUM_NODES", "SLURM_NNODES", "SLURM_JOB_NUM_NODES")
TASKS = ("SLURM_STEP_NUM_TASKS", "SLURM_NTASKS", "SLURM_NPROCS")
HOSTS = ("SLURM_STEP_NODELIST", "SLURM_NODELIST", "SLURM_JOB_NODELIST")
RANKS = (
    *TASKS, "SLURM_PROCID", "SLURM_LOCALID", "SLURM_GTIDS", "SLURM_NTASKS_PER_NODE",
    "SLURM_TASKS_PER_NODE", "SLURM_STEP_TASKS_PER_NODE", "RANK", "WORLD_SIZE", "NODE_RANK",
)  # fmt: skip
"""With these, Lightning and many scripts take Slurm's tasks for their ranks, and start none."""
OF_MPI = ("PMI_", "PMIX_")
"""Accelerate and mpi4py would find the other tasks by variables that begin so."""


def machine_of(environment: Mapping[str, str]) -> str | None:
    """Returns I/N as `--machine` takes it; None outside of Slurm.

    Raises:
        ConfigError: Slurm has started several tasks on a machine.
    """
    nodes, tasks = (next(filter(None, map(environment.get, of)), None) for of in (NODES, TASKS))
    if nodes is None or "SLURM_NODEID" not in environment:
        return None
    if tasks not in (None, nodes):
        raise ConfigError(f"Slurm has {tasks} tasks for {nodes} machines: {WAY}, or give --machine")
    return f"{environment['SLURM_NODEID']}/{nodes}"


def alone(environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment of a job that has this machine only, and has started no ranks."""
    if "SLURM_NODEID" not in environment:
        return dict(environment)
    own = {
        **dict.fromkeys(NODES, "1"),
        **dict.fromkeys(HOSTS, environment.get("SLURMD_NODENAME", "localhost")),
        "SLURM_NODEID": "0",
        "MASTER_ADDR": "127.0.0.1",
    }
    kept = (name for name in environment if name not in RANKS and not name.startswith(OF_MPI))
    return {name: own.get(name, environment[name]) for name in kept}
