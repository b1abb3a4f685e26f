"""Refuses a machine that would train something different from the other machines.

    machines/recipes/0/2    the `TrainingRecipe` of machine 2 for the script's optimizer 0
    machines/data/0/2.917   the same for one incarnation, if the number of machines is fixed

In an elastic run the check happens before the other machines learn of the new one, so their
training is not disturbed.
"""

from __future__ import annotations

import json
import sys
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from torch.optim import Optimizer

from thinwire.base.command import command_options
from thinwire.base.files import encoding_of
from thinwire.base.platforms import native
from thinwire.base.text import one_line
from thinwire.coordination.machine.channel import RUNNING
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.membership.peers import Peers
from thinwire.coordination.store.calls import Names, StoreCoroutine, get, replace_object
from thinwire.coordination.store.layout import numbers
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.held import params_of
from thinwire.script.checks.settings import MAX_VALUE, settings_of
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.watch.advice import SEED_HINT
from thinwire.script.join_mode.watch.content import Probe, differing_samples

RECIPES = "machines/recipes"
SHAPE = "ranks x batch size x accumulation"
SIZE = "the size of the training data"
SYSTEM = "the operating system"
FILES = "the checksums of the data's files"
"""A mismatch in `SYSTEM` or `FILES` alone is no reason to refuse a machine."""
OF_DATA = ("training data", "of the data", "number of parameters", "last step")
"""Phrases that mark the differences which two operating systems can cause with the same files."""
BETWEEN_SYSTEMS = (
    "This machine runs {own}, and that one {other}. So check the line endings of the data's files, "
    "which git may have changed to CRLF; their order, which needs sorted(paths, "
    "key=Path.as_posix); and their encoding, which needs encoding='utf-8'"
)


class TrainingRecipe(NamedTuple):
    """A summary of a script's code, data and optimizer, which must be equal on all machines.

    Args:
        facts: the values to compare, keyed by their names in error messages. A value that the
            machine does not know is left out.
        probe: a summary of a few samples of the dataset; see `probe_dataset`.
    """

    facts: dict[str, str]
    probe: Probe

    @staticmethod
    def of(data: MachineData, optimizer: Optimizer, resumes: bool) -> TrainingRecipe:
        """Returns the recipe of this process at an optimizer's first step."""
        options = command_options()
        facts = {
            "the checksum of the script's file": _checksum_of_script(),
            "the method of `thinwire run`": json.dumps(
                [options.get(name) for name in ("preset", "arguments", "settings")], sort_keys=True
            ),
            SHAPE: " x ".join(map(str, data.shapes()[data.machine][:3])),
            "what is split": data.step_sampler.cut.in_words,
            SYSTEM: native.NAME,
        }
        probe: Probe = []
        for open_pass in [p for p in data.open_passes() if p.is_training_pass()][:1]:
            batch, probe = open_pass.first_samples()
            facts[SIZE] = str(open_pass.role.size)
            facts[FILES] = " ".join(map(str, open_pass.order_of_files()))
            if batch:
                facts[f"the checksum of batch {batch[0]} of the data"] = f"{batch[1]:x}"
        if data.has_trainer:
            facts["the trainer's last step"] = str(data.last_step)
        if not resumes:  # On a resume, a schedule may have changed these values.
            facts["the number of parameters"] = f"{sum(p.numel() for p in params_of(optimizer)):,}"
            facts |= {f"{n} of the optimizer": v for n, v in settings_of(optimizer).items()}
        return TrainingRecipe({name: value for name, value in facts.items() if value}, probe)

    def difference(self, other: TrainingRecipe) -> str:
        """Describes the first difference from another machine's recipe; "" if there is none."""
        for name, value in self.facts.items():
            other_value = other.facts.get(name, value)
            if name not in (SYSTEM, FILES) and other_value != value:
                return (
                    f"{name} is {one_line(value, MAX_VALUE)} here, and "
                    f"{one_line(other_value, MAX_VALUE)} there"
                )
        has_other_system = self._other_system(other) is not None
        if has_other_system and self._has_other_order(other):
            return "the training data lists the same files in another order"
        differing, compared = differing_samples(self.probe, other.probe)
        # Line ends and encodings may change only some samples.
        if 2 * differing >= compared > 0 or (differing and has_other_system):
            return (
                f"{differing} of {compared} samples of the training data have different content, "
                "as when a list of files is not sorted"
            )
        return ""

    def difference_between_systems(self, other: TrainingRecipe) -> str:
        """Describes how the data differs on another operating system, ignoring all other facts."""
        if self._other_system(other) is None:
            return ""
        facts = {n: value for n, value in self.facts.items() if n in (SYSTEM, FILES, SIZE)}
        return self._replace(facts=facts).difference(other)

    def advice(self, other: TrainingRecipe, difference: str) -> str:
        """Returns advice on how to fix a `difference`."""
        advice = "Give it the same script, arguments and data"
        if difference.startswith(SHAPE):
            return f"{advice}. Machines that must differ in this need --machines N on the first"
        if "training data" in difference or "of the data" in difference:
            advice = f"{advice}. {SEED_HINT}"
        system = self._other_system(other)
        if system is not None and any(words in difference for words in OF_DATA):
            return f"{advice}. {BETWEEN_SYSTEMS.format(own=self.facts[SYSTEM], other=system)}"
        return advice

    def _other_system(self, other: TrainingRecipe) -> str | None:
        """Returns the other machine's operating system if it is known and differs; else None."""
        system = other.facts.get(SYSTEM)
        return None if system == self.facts.get(SYSTEM, system) else system

    def _has_other_order(self, other: TrainingRecipe) -> bool:
        own_checksums = self.facts.get(FILES, "").split()
        other_checksums = other.facts.get(FILES, "").split()
        return own_checksums[:1] == other_checksums[:1] and own_checksums != other_checksums


def _checksum_of_script() -> str:
    """Checksums the script, ignoring comment lines and line ends; "" for an installed program."""
    file = Path(getattr(sys.modules["__main__"], "__file__", None) or "")
    if file.suffix == ".py" and not {"site-packages", "dist-packages"} & {*file.parts}:
        with suppress(OSError):
            source = file.read_bytes()
            lines = source.decode(encoding_of(source), "replace").splitlines()
            code = [line.rstrip() for line in lines if line.strip()[:1] not in ("", "#")]
            return f"{zlib.crc32(repr(code).encode()):08x}"
    return ""


def check_recipe(
    recipe: TrainingRecipe, machine: int, optimizer: int, peers: Peers
) -> StoreCoroutine[None]:
    """Stores this machine's recipe; raises a ConfigError if the run's recipe differs."""
    folder = f"{RECIPES}/{optimizer}"
    stored = numbers((yield Names(folder)))
    references = [m for m in stored if m in peers and peers[m].state == "training"]
    # While no machine trains, the user may correct the script on a machine that was in the run.
    if not references and machine not in stored:
        references = stored
    for reference in references[:1]:
        yield from _compare(recipe, reference, f"{folder}/{reference}", recipe.difference)
    yield from replace_object(f"{folder}/{machine}", json.dumps(recipe).encode())


def check_data_between_systems(
    recipe: TrainingRecipe, identity: MachineId, optimizer: int, peers: Callable[[], Peers]
) -> StoreCoroutine[None]:
    """Raises a ConfigError if a running machine with another operating system has different data.

    This check is for runs with a fixed number of machines, which start at the same time. Each
    machine stores its recipe before it reads the others, so in any pair at least one machine finds
    the other's recipe.
    """
    folder = f"machines/data/{optimizer}"
    name = f"{folder}/{identity.machine}.{identity.incarnation}"
    yield from replace_object(name, json.dumps(recipe).encode())
    for machine, peer in peers().items():
        if peer.state in RUNNING:
            other_name = f"{folder}/{machine}.{peer.incarnation}"
            yield from _compare(recipe, machine, other_name, recipe.difference_between_systems)


def _read_recipe(name: str) -> StoreCoroutine[TrainingRecipe | None]:
    """Returns a stored recipe; None if it is missing or damaged."""
    data = yield from get(name)
    with suppress(ValueError, TypeError):
        facts, probe = json.loads(data or b"")
        return TrainingRecipe(dict(facts), probe)
    return None


def _compare(
    recipe: TrainingRecipe, machine: int, name: str, describe: Callable[[TrainingRecipe], str]
) -> StoreCoroutine[None]:
    """Raises a ConfigError if another machine's stored recipe differs; ignores a damaged one."""
    other_recipe = yield from _read_recipe(name)
    if other_recipe is None:
        return
    difference = ""
    with suppress(ValueError, TypeError, AttributeError):
        difference = describe(other_recipe)
    if difference:
        raise ConfigError(
            f"this machine is refused, since it differs from machine {machine}: {difference}. "
            f"{recipe.advice(other_recipe, difference)}"
        )
