"""Refuses a machine of an elastic run that would train something else than the others.

    machines/recipes/0/2    the `TrainingRecipe` of machine 2 for the script's optimizer 0

This happens before the others learn of that machine, so their training is not disturbed.
"""

from __future__ import annotations

import json
import sys
import zlib
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from torch.optim import Optimizer

from thinwire.base.command import command_options
from thinwire.base.files import encoding_of
from thinwire.base.text import one_line
from thinwire.bucket.calls import Names, StoreCoroutine, get
from thinwire.bucket.layout import numbers
from thinwire.errors import ConfigError
from thinwire.join_mode.membership.peers import Peers
from thinwire.replica.held import params_of
from thinwire.script.checks.settings import MAX_VALUE, settings_of
from thinwire.script.joined.data.loaders import MachineData
from thinwire.script.joined.process.board import replace_object
from thinwire.script.joined.watch.content import Probe, differing_samples

SHAPE = "ranks x batch size x accumulation"


class TrainingRecipe(NamedTuple):
    """What a script trains.

    Args:
        facts: values by their names in an error. One that a machine does not know is left out.
        probe: of its dataset.
    """

    facts: dict[str, str]
    probe: Probe

    @staticmethod
    def of(data: MachineData, optimizer: Optimizer, resumes: bool) -> TrainingRecipe:
        """Returns that of this process, at an optimizer's first step."""
        options = command_options()
        facts = {
            "the checksum of the script's file": _checksum_of_script(),
            "the method of `thinwire run`": json.dumps(
                [options.get(name) for name in ("preset", "arguments", "settings")], sort_keys=True
            ),
            SHAPE: " x ".join(map(str, data.shapes()[data.machine][:3])),
            "what is split": data.dealer.cut.in_words,
        }
        probe: Probe = []
        for each in [each for each in data.open_passes() if each.is_training_pass()][:1]:
            batch, probe = each.first_samples()
            facts["the size of the training data"] = str(each.role.size)
            if batch:
                facts[f"the checksum of batch {batch[0]} of the data"] = f"{batch[1]:x}"
        if data.has_trainer:
            facts["the trainer's last step"] = str(data.last_step)
        if not resumes:  # A schedule may have changed these.
            facts["the number of parameters"] = f"{sum(p.numel() for p in params_of(optimizer)):,}"
            facts |= {f"{n} of the optimizer": v for n, v in settings_of(optimizer).items()}
        return TrainingRecipe({name: value for name, value in facts.items() if value}, probe)

    def difference(self, other: TrainingRecipe) -> str:
        """Returns the first way in which another machine's differs; "" for none."""
        for name, own in self.facts.items():
            if (theirs := other.facts.get(name, own)) != own:
                values = f"{one_line(own, MAX_VALUE)} here, and {one_line(theirs, MAX_VALUE)} there"
                return f"{name} is {values}"
        differing, compared = differing_samples(self.probe, other.probe)
        if 2 * differing >= compared > 0:
            return (
                f"{differing} of {compared} samples of the training data have other content, as "
                "when a list of files is not sorted"
            )
        return ""


def _checksum_of_script() -> str:
    """Returns one that ignores comment lines and line ends; "" for an installed program."""
    file = Path(getattr(sys.modules["__main__"], "__file__", None) or "")
    if file.suffix == ".py" and not {"site-packages", "dist-packages"} & {*file.parts}:
        with suppress(OSError):
            source = file.read_bytes()
            lines = source.decode(encoding_of(source), "replace").splitlines()
            code = [line.rstrip() for line in lines if line.strip()[:1] not in ("", "#")]
            return f"{zlib.crc32(repr(code).encode()):08x}"
    return ""


def check_recipe(
    own: TrainingRecipe, machine: int, optimizer: int, peers: Peers
) -> StoreCoroutine[None]:
    """Stores this machine's recipe; raises a ConfigError if the run has another one."""
    folder = f"machines/recipes/{optimizer}"
    stored = numbers((yield Names(folder)))
    others = [m for m in stored if m in peers and peers[m].state == "training"]
    # While no machine trains, the user may correct the script of one that has been in the run.
    if not others and machine not in stored:
        others = stored
    for other in others[:1]:
        difference = ""
        with suppress(ValueError, TypeError, AttributeError):
            data = yield from get(f"{folder}/{other}")
            difference = own.difference(TrainingRecipe(*json.loads(data or b"")))
        if difference:
            advice = "Give it the same script, arguments and data"
            if difference.startswith(SHAPE):
                advice += ". Machines that must differ in this need --machines N on the first"
            raise ConfigError(
                f"this machine is refused, since it differs from machine {other}: {difference}. "
                f"{advice}"
            )
    yield from replace_object(f"{folder}/{machine}", json.dumps(own).encode())
