"""Stored values come back whole, from either format, and no file can run code."""

from __future__ import annotations

import io
import os
import random
import re
from collections import Counter, defaultdict
from pathlib import Path
from zipfile import ZipFile

import numpy as np
import pytest
import torch
from torch import nn

from tests.repository.house.house_source import SRC
from thinwire.base import tensor_file, torch_archive

both_formats = pytest.mark.parametrize("save", [tensor_file.save, torch.save], ids=["raw", "torch"])
PLAIN = {
    3: (0.1, float("inf"), None, True, 1 << 70, 1j, b"\xff", b"", "\u00fc"),
    (1, "a"): [{2}, Counter({5: 1}), torch.Size([2]), torch.bfloat16, torch.device("cpu")],
    "tensor": ["tensor", 0],
}


def written(save, value) -> io.BytesIO:
    save(value, file := io.BytesIO())
    return file


@both_formats
def test_plain_data_and_tensors_come_back_as_they_were(save) -> None:
    x = torch.arange(24.0).view(1, 2, 3, 4)
    dtypes = (torch.bfloat16, torch.bool, torch.int64, torch.complex64, torch.float8_e4m3fn)
    tensors = [x.to(memory_format=torch.channels_last), x, x, x[0, 1, ::2], x[:, 0, 0, 1], x[:0]]
    tensors += [
        x.sum(),
        x.expand(2, -1, -1, -1),
        nn.Parameter(x),
        x.to_sparse(),
        *map(x.to, dtypes),
    ]
    state = nn.BatchNorm1d(2).state_dict()
    plain, found, of_module = tensor_file.load(written(save, (PLAIN, tensors, state)))
    assert repr(plain) == repr(PLAIN)
    torch.testing.assert_close(found, tensors, rtol=0, atol=0)
    assert found[0].is_contiguous(memory_format=torch.channels_last)
    assert found[1] is found[2]
    assert of_module._metadata == state._metadata


@both_formats
def test_an_outline_is_read_without_the_values(save) -> None:
    found = tensor_file.load(written(save, [7, torch.ones(3)]), with_values=False)
    assert (found[0], found[1].shape, found[1].is_meta) == (7, (3,), True)


@both_formats
def test_a_damaged_file_is_refused_or_reads_the_same(save) -> None:
    value = {"a": torch.arange(50.0), "b": [1, "c"]}
    whole = written(save, value).getvalue()
    rng = random.Random(0)
    for _ in range(400):
        data = bytearray(whole)
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        try:
            found = tensor_file.load(
                io.BytesIO(data[: rng.choice([None, rng.randrange(len(data))])])
            )
        except ValueError:
            continue
        assert save is torch.save  # An archive has padding.
        assert repr(found) == repr(value)


class Reduces:
    def __init__(self, *reduced):
        self.reduced = reduced

    def __reduce__(self):
        return self.reduced


@pytest.mark.parametrize("with_classes", [False, True])
def test_a_pickle_calls_nothing(tmp_path, with_classes) -> None:
    file = written(torch.save, Reduces(os.mkdir, (str(tmp_path / "made"),)))
    with pytest.raises(ValueError, match="mkdir"):
        tensor_file.load(file, with_classes=with_classes)
    assert not (tmp_path / "made").exists()


def with_a_short_storage() -> io.BytesIO:
    file = io.BytesIO()
    with ZipFile(written(torch.save, torch.ones(4))) as source, ZipFile(file, "w") as target:
        for name in source.namelist():
            target.writestr(name, source.read(name)[: 4 if name.endswith("data/0") else None])
    return file


def test_what_torchs_advisories_describe_never_reaches_torch(monkeypatch) -> None:
    rebuild, (storage, _, *rest) = torch.ones(4).__reduce_ex__(2)
    torch.save(1, legacy := io.BytesIO(), _use_new_zipfile_serialization=False)
    with_items = Reduces(rebuild, (storage, 0, *rest), None, None, iter([(0, 1)]))
    beyond = Reduces(rebuild, (storage, 1, *rest))
    monkeypatch.setattr(torch, "load", pytest.fail)
    for file, words in [
        (legacy, "not a zip file"),
        (written(torch.save, with_items), "item assignment"),
        (with_a_short_storage(), "another size"),
        (written(torch.save, beyond), "beyond its storage"),
    ]:
        with pytest.raises(ValueError, match=words):
            tensor_file.load(file, with_classes=True)


@pytest.mark.parametrize("first_safe", ["2.0", "99"])
def test_other_classes_are_read_only_on_request(monkeypatch, first_safe) -> None:
    monkeypatch.setattr(torch_archive, "FIRST_SAFE_TORCH", first_safe)
    file = written(tensor_file.save, [torch.empty(2, device="meta"), torch.ones(2)])
    with pytest.raises(tensor_file.UnknownClass):
        tensor_file.load(file)
    assert tensor_file.load(file, with_classes=True)[1].tolist() == [1, 1]


def test_no_other_module_lets_torch_unpickle() -> None:
    call = re.compile(r"torch\.load\(|dist\.\w+_object(_list)?\(")
    commands = SRC / "thinwire" / "cli"
    library = (p for p in (SRC / "thinwire").rglob("*.py") if commands not in p.parents)
    assert [p.name for p in library if call.search(p.read_text("utf-8"))] == ["torch_archive.py"]


def test_arrays_and_defaultdicts_come_back_as_they_were() -> None:
    arrays = [
        np.arange(6.0).reshape(2, 3).T,
        np.array(True),
        np.zeros((0, 2), "i2"),
        np.array(["a"]),
    ]
    value = [*arrays, defaultdict(list, a=[torch.ones(1)]), defaultdict(None, {1: 2})]
    found = tensor_file.load(written(tensor_file.save, value))
    assert repr(found) == repr(value)
    assert found[0].flags.writeable


@pytest.mark.parametrize("with_classes", [False, True])
@pytest.mark.parametrize("value", [np.array([None]), defaultdict(str, a="b"), Path("a")])
def test_a_class_that_cannot_be_read_is_named_and_is_no_damage(value, with_classes) -> None:
    with pytest.raises(tensor_file.UnknownClass, match=r"it names '(numpy|collections|pathlib)"):
        tensor_file.load(written(tensor_file.save, value), with_classes=with_classes)
