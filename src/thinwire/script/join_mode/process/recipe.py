"""Refuses a machine that would train something different from the other machines.

    machines/recipes/0/2    the `TrainingRecipe` of machine 2 for the script's optimizer 0

The check happens before the other machines learn of the new one, so their training is not
disturbed. training_check.py builds the recipe, and calls `check_recipe`. The generators here yield
store requests, which a `Driver` runs. A *sweep* is one iteration over a loader.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from itertools import product
from typing import NamedTuple

from torch.optim import Optimizer

from thinwire.base.command import command_options, started_machines
from thinwire.base.log import LOG
from thinwire.base.platforms import native
from thinwire.base.text import one_line
from thinwire.base.warning import warn_once
from thinwire.coordination.machine.channel import RUNNING, Channel
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.machine.inputs import why_lacking
from thinwire.coordination.machine.program import Program, in_words, own_program
from thinwire.coordination.membership.peers import Peers
from thinwire.coordination.membership.rendezvous import START_TIMEOUT
from thinwire.coordination.store.calls import (
    Names,
    StoreCoroutine,
    get,
    next_poll,
    now,
    replace_object,
)
from thinwire.coordination.store.layout import numbers
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.held import params_of
from thinwire.script.checks.bases import differing, has_other_checkpoint
from thinwire.script.checks.settings import MAX_VALUE, settings_of
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.process.first_result import FirstResult, are_equal
from thinwire.script.join_mode.process.host_inputs import HostInputs
from thinwire.script.join_mode.watch.advice import SEED_HINT
from thinwire.script.join_mode.watch.content import Probe, differing_samples

RECIPES = "machines/recipes"
SHAPE = "ranks x batch size x accumulation"
SIZE = "the size of the training data"
SYSTEM = "the operating system"
FILES = "the checksums of the data's files"
"""A mismatch in `SYSTEM` or `FILES` alone is no reason to refuse a machine."""
CUT = "what is split"
OPTION = "--batch split"
"""Machines that train together must agree on `CUT` and `OPTION`, but a run may change them."""
OF_DATA = ("training data", "of the data", "number of parameters", "last step")
"""Phrases that mark the differences which two operating systems can cause with the same files."""
BETWEEN_SYSTEMS = (
    "This machine runs {own}, and that one {other}. So check the line endings of the data's files, "
    "which git may have changed to CRLF; their order, which needs sorted(paths, "
    "key=Path.as_posix); and their encoding, which needs encoding='utf-8'"
)
OTHER_BEHAVIOR = (
    "No file explains that, so look at environment variables and installed packages. If the script "
    "draws from a generator that has no seed, seed it"
)
OTHER_BASE = (
    "the frozen weights outside the trained model differ from machine {}'s, first {}. Load the "
    "same teacher, encoder or base model on all machines, or seed it if it is random"
)


class TrainingRecipe(NamedTuple):
    """A summary of a script's code, data and optimizer, which must be equal on all machines.

    Args:
        facts: the values to compare, keyed by their names in error messages. A value that the
            machine does not know is left out.
        probe: a summary of a few samples of the dataset; see `probe_dataset`.
        program: the script's arguments, modules and text files.
        first_results: the result of this process's first step, if that was this optimizer's. After
            a resume it is followed by the result of step 0, which a newcomer will compute.
        incarnation: identifies the start of the machine's command.
        inputs: the further facts that a machine of `--hosts` must share.
    """

    facts: dict[str, str]
    probe: Probe
    program: Program = Program()
    first_results: tuple[FirstResult, ...] = ()
    incarnation: int = 0
    inputs: HostInputs = HostInputs()

    @staticmethod
    def of(data: MachineData, optimizer: Optimizer, resumes: bool) -> TrainingRecipe:
        """Returns the recipe of this process at an optimizer's first step."""
        options = command_options()
        shape = data.division.shapes()[data.machine]
        facts = {
            SHAPE: " x ".join(map(str, (shape.ranks, shape.batch, shape.accumulates))),
            CUT: data.step_sampler.cut.in_words,
            SYSTEM: native.NAME,
        }
        if data.policy.can_split_at_model:  # The ways weight a machine's part in other units.
            facts[OPTION] = "given" if data.policy.accepts_parts else "not given"
        if data.is_elastic:
            method = [options.get(name) for name in ("preset", "arguments", "settings")]
            facts["the method of `thinwire run`"] = json.dumps(method, sort_keys=True)
        probe: Probe = []
        for open_sweep in [p for p in data.sweeps.open_sweeps() if p.is_training_sweep()][:1]:
            batch, probe = open_sweep.first_samples()
            facts[SIZE] = str(open_sweep.role.size)
            facts[FILES] = " ".join(map(str, open_sweep.order_of_files()))
            if batch:
                index, checksum = batch
                facts[f"the checksum of batch {index} of the data"] = f"{checksum:x}"
        if data.activity.fit is not None:
            facts["the trainer's last step"] = str(data.activity.fit.last_step)
        if not resumes:  # On a resume, a schedule may have changed these values.
            facts["the number of parameters"] = f"{sum(p.numel() for p in params_of(optimizer)):,}"
            facts |= {f"{n} of the optimizer": v for n, v in settings_of(optimizer).items()}
        known_facts = {name: value for name, value in facts.items() if value}
        recipe = TrainingRecipe(
            known_facts, probe, own_program(), incarnation=options["join"]["life"]
        )
        # Unless steps are split, each machine may read a different part of the data.
        return recipe if data.division.splits_steps else recipe.with_files({})

    def with_files(self, files: Mapping[str, str]) -> TrainingRecipe:
        """Returns this recipe with other `Program.files`."""
        return self._replace(program=self.program._replace(files=files))

    def without_split(self) -> TrainingRecipe:
        """Returns the recipe that a later start of the run must have, too."""
        facts = {name: value for name, value in self.facts.items() if name not in (CUT, OPTION)}
        return self._replace(facts=facts)

    def resuming(self, earlier: TrainingRecipe | None) -> TrainingRecipe:
        """Returns the recipe of a process that has resumed, given the machine's previous one."""
        earlier = earlier or TrainingRecipe({}, [])
        # Any other file may belong to this machine's checkpoint.
        files = {n: value for n, value in self.program.files.items() if n in earlier.program.files}
        recipe = self.with_files(files)
        if self.difference(earlier) or self.program.other_arguments(earlier.program):
            return recipe
        at_start = (result for result in earlier.first_results if not result.step)
        return recipe._replace(first_results=(*self.first_results, *at_start))

    def difference(self, other: TrainingRecipe) -> str:
        """Describes how another recipe differs, except in its arguments; "" if it does not."""
        if files := self.program.other_files(other.program):
            return in_words(files)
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
        unequal, compared = differing_samples(self.probe, other.probe)
        half_differ = compared > 0 and 2 * unequal >= compared
        # Line ends and encodings may change only some samples.
        if half_differ or (unequal and has_other_system):
            return (
                f"{unequal} of {compared} samples of the training data have different content, "
                "as when a list of files is not sorted"
            )
        for own, result in product(self.first_results, other.first_results):
            if not own.why_incomparable(result):
                return own.difference(result)
        return ""

    def has_loaded_weights(self, earlier: TrainingRecipe) -> bool:
        """Returns whether this process begins at step 0 with other weights than an earlier one."""
        return any(
            (own.step, own.seed) == (result.step, result.seed)
            and not (own.step or are_equal(own.weights, result.weights))
            for own, result in product(self.first_results, earlier.first_results)
        )

    def advice(self, other: TrainingRecipe, difference: str) -> str:
        """Returns advice on how to fix a `difference`, which it recognizes by its wording."""
        advice = "Give it the same files, arguments and data"
        if started_machines() is not None:
            advice = self.inputs.advice(other.inputs)
        if difference.startswith("with the same weights"):
            return OTHER_BEHAVIOR
        if difference.startswith(SHAPE):
            return f"{advice}. Machines that must differ in this need --machines N --batch keep"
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
        # Of the two checksums of the file names, the first ignores their order.
        own_checksums = self.facts.get(FILES, "").split()
        other_checksums = other.facts.get(FILES, "").split()
        return own_checksums[:1] == other_checksums[:1] and own_checksums != other_checksums


def read_recipe(optimizer: int, machine: int) -> StoreCoroutine[TrainingRecipe | None]:
    """Returns a machine's stored recipe; None if it is missing or damaged."""
    data = yield from get(f"{RECIPES}/{optimizer}/{machine}")
    with suppress(ValueError, TypeError):
        recipe = TrainingRecipe(*json.loads(data or b""))
        return recipe._replace(
            facts=dict(recipe.facts),
            program=Program(*map(dict, recipe.program)),
            inputs=HostInputs(*recipe.inputs),
            first_results=tuple(FirstResult(*result) for result in recipe.first_results),
        )
    return None


def check_recipe(
    recipe: TrainingRecipe, identity: MachineId, optimizer: int, peers: Peers
) -> StoreCoroutine[None]:
    """Stores this machine's recipe; raises a ConfigError if the run's recipe differs."""
    if (reference := (yield from _find_reference(identity, optimizer, peers))) is not None:
        _compare(recipe, identity, *reference)
    yield from replace_object(
        f"{RECIPES}/{optimizer}/{identity.machine}", json.dumps(recipe).encode()
    )


def await_first_recipe(machine: int, optimizer: int, channel: Channel) -> StoreCoroutine[None]:
    """Waits for the recipe of the lowest of the machines that start together."""
    start_time = time = yield from now()
    while time - start_time < START_TIMEOUT:
        running = {m: peer for m, peer in channel.view().peers.items() if peer.state in RUNNING}
        first = min([machine, *running])
        if first == machine or any(peer.state == "training" for peer in running.values()):
            return
        recipe = yield from read_recipe(optimizer, first)
        if recipe is not None and recipe.incarnation == running[first].incarnation:
            return
        time = yield next_poll(time - start_time)


def _find_reference(
    identity: MachineId, optimizer: int, peers: Peers
) -> StoreCoroutine[tuple[int, TrainingRecipe] | None]:
    """Returns the machine whose recipe is the run's, and that recipe; None if there is none."""
    stored = numbers((yield Names(f"{RECIPES}/{optimizer}")))
    running = [m for m in stored if m in peers and peers[m].state in RUNNING]
    for machine in running:
        recipe = yield from read_recipe(optimizer, machine)
        # The user may have changed all machines' scripts since an earlier start.
        if recipe is not None and recipe.incarnation == peers[machine].incarnation:
            return machine, recipe
    # While no machine trains, the user may correct the script on a machine that was in the run.
    if identity.is_elastic and stored and not running and identity.machine not in stored:
        recipe = yield from read_recipe(optimizer, stored[0])
        return recipe and (stored[0], recipe)
    return None


def _compare(
    recipe: TrainingRecipe, identity: MachineId, machine: int, other: TrainingRecipe
) -> None:
    """Raises a ConfigError if another machine's recipe differs; ignores a damaged one."""
    # A host that returns may have removed an old checkpoint, as the first machine has.
    if machine == 0 and identity.follows and (reason := why_lacking(other.inputs.needed)):
        raise ConfigError(f"this machine is refused, since {reason}")
    arguments = ""
    difference = ""
    with suppress(ValueError, TypeError, AttributeError):
        difference = recipe.difference(other)
        if other.incarnation:  # An earlier release has stored no arguments.
            arguments = in_words(recipe.program.other_arguments(other.program))
    # Machines that the user has numbered have different commands, which may hold those numbers.
    if arguments and not identity.is_numbered:
        difference = f"{arguments}; {difference}" if difference else arguments
    if difference:
        raise ConfigError(
            f"this machine is refused, since it differs from machine {machine}: {difference}. "
            f"{recipe.advice(other, difference)}"
        )
    if machine == 0 and (refusal := recipe.inputs.refusal(other.inputs, recipe.probe, other.probe)):
        raise ConfigError(f"this machine is refused, since it differs from machine 0: {refusal}")
    for own, result in product(recipe.first_results, other.first_results):
        if labels := differing(own.bases, result.bases):
            text = OTHER_BASE.format(machine, labels[0])
            # With other seeds, a harmless module differs, too, such as a copy of the new model.
            is_seeded_alike = own.seed == result.seed and are_equal(own.weights, result.weights)
            if is_seeded_alike and has_other_checkpoint(own.bases, result.bases):
                raise ConfigError(f"this machine is refused, since {text}")
            warn_once("different-weights", text)
    if arguments:
        warn_once("machines-differ", f"the arguments differ from machine {machine}'s: {arguments}")
    for own in recipe.first_results[:1]:
        reasons = [own.why_incomparable(result) for result in other.first_results]
        if reasons and all(reasons):
            LOG.info(
                "this machine has the same files and arguments as machine %d, but cannot compare "
                "its loss, since %s", machine, reasons[-1],
            )  # fmt: skip
