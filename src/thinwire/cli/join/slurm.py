"""Reads a machine's number from Slurm, and hides a job's other machines from the command."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from thinwire.errors import ConfigError

SRUN_HINT = "write `srun --ntasks-per-node 1 thinwire run ...` before the command of one machine"
NODE_COUNT_VARIABLES = ("SLURM_STEP_NUM_NODES", "SLURM_NNODES", "SLURM_JOB_NUM_NODES")
TASK_COUNT_VARIABLES = ("SLURM_STEP_NUM_TASKS", "SLURM_NTASKS", "SLURM_NPROCS")
NODE_LIST_VARIABLES = ("SLURM_STEP_NODELIST", "SLURM_NODELIST", "SLURM_JOB_NODELIST")
ONE_TASK = {
    **dict.fromkeys(TASK_COUNT_VARIABLES, "1"),
    **dict.fromkeys(
        ("SLURM_NTASKS_PER_NODE", "SLURM_TASKS_PER_NODE", "SLURM_STEP_TASKS_PER_NODE"), "1"
    ),
    **dict.fromkeys(("SLURM_PROCID", "SLURM_LOCALID", "SLURM_GTIDS"), "0"),
}
"""If these are set, Lightning and many scripts treat Slurm's tasks as ranks, and launch none."""
ONE_NODE = {
    **dict.fromkeys(("RANK", "NODE_RANK", "PET_NODE_RANK"), "0"),
    **dict.fromkeys(("WORLD_SIZE", "PET_NNODES"), "1"),
    **dict.fromkeys(("MASTER_ADDR", "PET_MASTER_ADDR"), "127.0.0.1"),
}
"""Batch scripts and Kubernetes operators set these for a whole job; torchrun reads PET_*."""
LAUNCHERS = re.compile(r"\b(torchrun|torch\.distributed|accelerate|deepspeed|fabric|mpirun)\b")
MPI_PREFIXES = ("PMI_", "PMIX_")
"""Accelerate and mpi4py would find the other tasks through variables with these prefixes."""


def slurm_machine(environment: Mapping[str, str]) -> str | None:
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


def has_nodes(environment: Mapping[str, str]) -> bool:
    """Returns whether this process runs in a Slurm job with several nodes."""
    return _first_value(environment, NODE_COUNT_VARIABLES) not in (None, "1")


def _first_value(environment: Mapping[str, str], names: tuple[str, ...]) -> str | None:
    """Returns the value of the first of these variables that is set and not empty."""
    for name in names:
        if value := environment.get(name):
            return value
    return None


def single_node_environment(
    environment: Mapping[str, str], command: Sequence[str]
) -> dict[str, str]:
    """Returns the environment of a job that has only this machine.

    A command with one rank appears as the only task of a Slurm job, so Lightning still requeues it
    before the time limit. A command that may launch ranks appears to run outside of any job, since
    each of its ranks would otherwise take itself for task 0.
    """
    in_slurm = "SLURM_NODEID" in environment
    sizes = {environment.get(name, "1") for name in ("WORLD_SIZE", "PET_NNODES")}
    # With LOCAL_RANK, a launcher has started this process as one of its ranks.
    if not in_slurm and (sizes == {"1"} or "LOCAL_RANK" in environment):
        return dict(environment)
    overrides = {
        **ONE_TASK,
        **ONE_NODE,
        **dict.fromkeys(NODE_COUNT_VARIABLES, "1"),
        **dict.fromkeys(NODE_LIST_VARIABLES, environment.get("SLURMD_NODENAME", "localhost")),
        "SLURM_NODEID": "0",
    }
    hidden = ["PET_RDZV_ENDPOINT", "PET_RDZV_BACKEND"]
    if _may_launch_ranks(environment, command):
        hidden += [*ONE_TASK, "SLURM_JOB_ID"]
    if in_slurm:
        hidden += ["RANK", "WORLD_SIZE", "NODE_RANK"]
    return {
        name: overrides.get(name, value)
        for name, value in environment.items()
        if name not in hidden and not name.startswith(MPI_PREFIXES)
    }


def _may_launch_ranks(environment: Mapping[str, str], command: Sequence[str]) -> bool:
    has_several_gpus = environment.get("SLURM_GPUS_ON_NODE", "1") not in ("0", "1")
    has_several_gpus |= "," in environment.get("CUDA_VISIBLE_DEVICES", "")
    return has_several_gpus or LAUNCHERS.search(" ".join(command)) is not None
