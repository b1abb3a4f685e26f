"""Warns if a checkpoint of local steps has counted in another unit than the present run does."""

from __future__ import annotations

from fractions import Fraction

from thinwire.base.warning import log_warning
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.watch.activity import SavedPosition


def check_speed(data: MachineData, saved: Fraction, speed: Fraction) -> None:
    """Warns if this machine has counted a checkpoint's steps at another speed."""
    if saved != speed and data.lengths.has_promised:
        log_warning(
            "slow-machine",
            "machine %d has loaded a checkpoint from a run in which its speed was %.3g, and here "
            "it is %.3g. So its epochs have another length, and its count of steps does not fit "
            "them. Start a new run with --speed %.3g on this machine",
            data.machine, saved, speed, saved,
        )  # fmt: skip


def check_machines(data: MachineData, saved: SavedPosition) -> None:
    """Warns if a checkpoint has counted its batches among another number of machines."""
    N = data.division.shards
    if saved.machines in (0, N):
        return
    batches = saved.fetches * abs(N - saved.machines)
    effect = ""
    if batches:
        verb = "are left out" if saved.machines < N else "train twice"
        effect = (
            f" If the script skips the {saved.fetches:,} batches that it has had in this "
            f"epoch, up to {batches:,} batches {verb}."
        )
    advice = ""
    if saved.machines == 1 or data.division.splits_steps:
        batch = "split" if saved.machines == 1 else "keep"
        advice = f". Split steps count as one machine's: start a new run with --batch {batch}"
    log_warning(
        "partial-resume",
        "machine %d has loaded a checkpoint from %d machines, and the run now has %d, so an epoch "
        "has %.2g times as many steps.%s A script that derives its epoch and its schedule from its "
        "step is off by that factor, too%s",
        data.machine, saved.machines, N, saved.machines / N, effect, advice,
    )  # fmt: skip
