"""Phrases advice about the options of a new run, so that it fits this run's command line."""

from __future__ import annotations

from thinwire.base.command import command_options

SEED_HINT = (
    "If the script makes, splits or shuffles its data at random, a seed may be missing, as in "
    "np.random.default_rng()"
)


def as_option(option: str) -> str:
    """Returns instructions for passing an option that controls how machines divide their data."""
    options = command_options().get("join", {})
    if options.get("elastic"):  # Machines may come and go, but such an option needs a fixed number.
        return f"--machines 2 {option} on the first machine"
    if options.get("awaits_all"):
        return f"{option} on the first machine"
    if option == "--own-data" and options.get("batch") == "split":
        return f"{option} in place of --batch split"
    return option


def option_for_shards() -> str:
    """Returns the options that give each machine its own whole batches in a new run."""
    return as_option("--batch keep")


def own_data_hint() -> str:
    """Returns a hint on turning off data sharding, phrased for this run's command line."""
    return (
        f"With {as_option('--own-data')} nothing is sharded: each machine reads all data, in an "
        "order of its own"
    )
