"""Tells a command's trainings apart, as in `python pretrain.py && python finetune.py`.

A process that starts after another process has finished training is a new training, with its own
folder in the run, such as `training-1`. After a failure or a signal, it resumes the same training.

A machine that restarts may skip the trainings that it has finished. So the store keeps a checksum
of each training's arguments:

    machines/trainings/2/1.40961.600    training 1 of machine 2, its checksum, and the steps before

A `StoreCoroutine` yields requests such as `Names` and `Create`; a driver sends back the answers.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Sequence
from typing import NamedTuple

from thinwire.base.log import LOG
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.channel import BEGUN, TRAINED, Channel
from thinwire.coordination.store.calls import Create, Names, StoreCoroutine


class Training(NamedTuple):
    """One training of a command.

    Args:
        number: the training's number, counted from 0.
        arguments: a checksum of the process's arguments, too short to reveal a token.
        steps: the total steps of all earlier trainings, plus this training's steps once it has
            finished.
    """

    number: int = 0
    arguments: int = 0
    steps: int = 0

    def __str__(self) -> str:
        return ".".join(map(str, self))

    @staticmethod
    def read(text: str) -> Training | None:
        """Parses the result of `str(training)`; returns None for any other text."""
        is_valid = re.fullmatch(r"\d{1,9}\.\d{1,9}\.\d{1,18}", text)
        return Training(*map(int, text.split("."))) if is_valid else None


def last_finished(channel: Channel | None) -> Training | None:
    """Returns the last training that has finished since the launcher started the command."""
    return None if channel is None else Training.read(channel.text_of(TRAINED))


def begin_training(channel: Channel, training: Training, script_steps: int) -> None:
    """Records that a training begins, and logs whether it is new or continues an earlier training.

    `script_steps` is the step count of the script's checkpoint.
    """
    previous = Training.read(channel.text_of(BEGUN)) or training
    channel.mark(BEGUN, str(training))
    is_other_script = previous.arguments != training.arguments and not script_steps
    if previous.number == training.number and is_other_script:
        log_warning(
            "old-run",
            "the previous process had other arguments, but has not finished its training. So this "
            "process continues that training and its model. If it is another training, start "
            "it with a separate `thinwire run` and a new folder",
        )
    elif training.number:
        LOG.info("this process runs a new training, in the folder training-%d", training.number)


def checksum_of_arguments(arguments: Sequence[str]) -> int:
    """Returns a checksum of a process's arguments that is the same on all ranks of a machine."""
    shared = [argument for argument in arguments if not re.match(r"--local[-_]rank", argument)]
    return zlib.crc32(repr(shared).encode(errors="replace")) & 0xFFFFF


def find_training(machine: int, arguments: int, last: Training | None) -> StoreCoroutine[Training]:
    """Returns the training for a process with this `arguments` checksum that runs after `last`."""
    folder = f"machines/trainings/{machine}"
    next_training = Training(0, arguments)
    if last is not None:
        next_training = Training(last.number + 1, arguments, last.steps)
    for stored in sorted(filter(None, map(Training.read, (yield Names(folder))))):
        if stored.number >= next_training.number and stored.arguments == arguments:
            return stored
    if last is not None:
        if last.number == 0:  # Training 0 is stored only now: a single training stores nothing.
            yield Create(f"{folder}/{last._replace(steps=0)}", b"")
        yield Create(f"{folder}/{next_training}", b"")
    return next_training
