"""Words the options of a new run so that this run's machines accept them."""

from __future__ import annotations

from thinwire.base.command import command_options

SEED_HINT = (
    "If the script makes, splits or shuffles its data at random, a seed may be missing, as in "
    "np.random.default_rng()"
)


def as_option(option: str) -> str:
    """Returns how to give an option that decides how the machines divide their data."""
    options = command_options().get("join", {})
    if options.get("elastic"):
        return f"--machines 2 {option} on the first machine"
    if options.get("awaits_all"):
        return f"{option} on the first machine"
    if option == "--own-data" and options.get("batch") == "split":
        return f"{option} in place of --batch split"
    return option


def option_for_shards() -> str:
    """Returns what a new run needs, to give each machine whole batches of its own."""
    return as_option("--batch keep")


def own_data_hint() -> str:
    """Returns the way out of any trouble with sharded data, as this run's commands allow it."""
    return (
        f"With {as_option('--own-data')} nothing is sharded: each machine reads all data, in an "
        "order of its own"
    )
