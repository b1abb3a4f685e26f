"""Compares the data of a machine of `--hosts` with that of the user's own machine.

A host's copy of the working folder is kept up to date. But a host may also read its own files, such
as a dataset at an absolute path, and those may be stale.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from thinwire.base.text import one_line
from thinwire.coordination.machine.data_files import checksums_of
from thinwire.coordination.machine.inputs import is_cache, is_in_host_copy, needed_files
from thinwire.coordination.machine.program import MAX_NAME, input_files
from thinwire.script.join_mode.watch.content import Probe, differing_samples

UNKNOWN_CAUSE = (
    "Send the data with --send, pass on the variables that it depends on with --env, and seed any "
    "generator that prepares it"
)


class HostInputs(NamedTuple):
    """A script's inputs up to its first step. Only `needed` is known after a resume.

    Args:
        checksums: the checksum of each input file, by a name that all machines share.
        batch: a summary of the first batch; empty if that batch was split.
        needed: the files that the other machines must have; see `needed_files`.
    """

    checksums: Mapping[str, str] = {}
    batch: Probe = []  # noqa: RUF012
    needed: Sequence[str] = ()

    @staticmethod
    def of(batch: Probe) -> HostInputs:
        """Returns the inputs of this process."""
        return HostInputs(checksums_of(input_files()), batch, needed_files())

    def refusal(self, other: HostInputs, probe: Probe, other_probe: Probe) -> str:
        """Returns how this host's inputs differ from another machine's, and the fix; or "".

        The probes describe a few samples of each machine's dataset.
        """
        if not (self.batch or self.checksums):
            return ""
        files = input_files()
        # What each machine's script has derived for itself may differ in its paths or its rounding.
        for name in self._other_files(other):
            if not (is_in_host_copy(files[name]) or is_cache(files[name])):
                return f"{one_line(name, MAX_NAME)} has other content. {self.advice(other)}"
        if differing_samples(probe, other_probe)[0]:
            return f"some samples of the training data have other content. {self.advice(other)}"
        # Augmentations without a seed give each machine other batches, and harm nothing.
        is_repeatable = bool(probe) and None not in probe
        if is_repeatable and differing_samples(self.batch, other.batch)[0]:
            return f"its first batch has other content. {self.advice(other)}"
        return ""

    def advice(self, other: HostInputs) -> str:
        """Returns how to give this host the other machine's inputs."""
        for name in self._other_files(other):
            file = input_files()[name]
            if is_in_host_copy(file):
                path = one_line(os.path.relpath(file))
                return f"Its script has made its own {path}. Add --send {path}"
            return f"Update {one_line(str(file))} on that host, or send yours with --send"
        return UNKNOWN_CAUSE

    def _other_files(self, other: HostInputs) -> list[str]:
        own = self.checksums
        return [name for name in own if own[name] != other.checksums.get(name, own[name])]
