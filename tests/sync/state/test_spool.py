"""A spool gives back the entries that it was given, without holding them in memory."""

import errno
import io
import sys
import tempfile
from pathlib import Path

import pytest
import torch

from thinwire.base import tensor_file
from thinwire.sync.state import spool
from thinwire.sync.state.spool import Spool, copy_out, record_of


def entries() -> dict:
    draw = torch.Generator().manual_seed(0)
    weight = torch.randn(64, 32, 3, 3, generator=draw).contiguous(memory_format=torch.channels_last)
    moments = {"step": torch.tensor(3.0), "exp_avg": torch.randn(40_001, generator=draw).bfloat16()}
    others = [torch.tensor([True, False, True]), torch.empty(0, 3), "text", None]
    return {"weight": weight, "others": others, "state": moments, "tied": weight}


def as_bytes(value: object) -> bytes:
    tensor_file.save(value, file := io.BytesIO())
    return file.getvalue()


def through_a_spool(*records: dict) -> dict:
    held = Spool()
    for record in records:
        for data in record_of(record):
            held.write(data)
    return held.entries()


@pytest.mark.parametrize("limit", [1000, 1 << 24], ids=["file", "memory"])
def test_entries_keep_their_values_strides_and_ties(monkeypatch, limit: int) -> None:
    monkeypatch.setattr(spool, "MAX_IN_MEMORY", limit)
    found = through_a_spool(entries(), {"later": torch.ones(3)})
    assert as_bytes(found) == as_bytes(entries() | {"later": torch.ones(3)})


@pytest.mark.parametrize("room", [0, 50_000])
def test_a_full_temporary_folder_leaves_the_entries_in_memory(monkeypatch, room: int) -> None:
    class SmallDisk(io.BytesIO):
        def write(self, data):
            if self.tell() >= room:
                raise OSError(errno.ENOSPC, "No space left on device")
            return super().write(bytes(data)[: room - self.tell()])

    monkeypatch.setattr(spool, "MAX_IN_MEMORY", 1000)
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda buffering: SmallDisk())
    assert as_bytes(through_a_spool(entries())) == as_bytes(entries())


def test_a_copy_can_be_changed_without_changing_the_spool(monkeypatch) -> None:
    monkeypatch.setattr(spool, "MAX_IN_MEMORY", 1000)
    found = through_a_spool(entries())
    copy_out(found["state"])["exp_avg"].zero_()
    assert as_bytes(found) == as_bytes(entries())


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_large_state_takes_no_memory_of_the_process() -> None:
    def resident() -> int:
        return 4096 * int(Path("/proc/self/statm").read_text().split()[1])

    ones = torch.ones(1 << 20)
    before = resident()
    found = through_a_spool(*({str(number): [ones, ones[:1]]} for number in range(50)))
    assert resident() - before < 0.4 * 50 * ones.nbytes
    for name in found:
        assert copy_out(found[name])[0].equal(ones)
    assert resident() - before < 0.4 * 50 * ones.nbytes
