"""`run.batches` cuts a batch along its samples, or names the fix."""

from collections import namedtuple

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

import thinwire as tw
from thinwire.base.warning import warn_once
from thinwire.sync.common.batches import checksum_of_data
from thinwire.sync.connect.axes import BatchLayout, check_dim, select


def cut(loader, dim=None, rows=(0,)):
    batch = next(iter(loader))
    return select(batch, BatchLayout(loader, dim, is_strict=True).find_fields(batch), rows)


def time_first(samples):
    return [pad_sequence(column) for column in zip(*samples, strict=True)]


def test_a_batch_is_cut_in_any_structure() -> None:
    pair = namedtuple("Pair", "x names")
    batch = {"pair": pair(torch.arange(4), list("abcd")), "task": "sum", "n": np.arange(4)}
    part = cut([batch], rows=[1, 3])
    assert (part["pair"].x.tolist(), part["pair"].names) == ([1, 3], ["b", "d"])
    assert (part["task"], part["n"].tolist()) == ("sum", [1, 3])
    assert checksum_of_data(part) != checksum_of_data(cut([batch], rows=[1, 2]))
    with pytest.raises(tw.ConfigError, match=r"lengths \[2, 4\].*dim=1"):
        cut([[torch.zeros(4), torch.zeros(2, 4)]])


def test_the_user_names_the_axis_of_all_fields_or_of_each() -> None:
    x, labels, weights = torch.zeros(12, 4, 3), torch.arange(4), torch.ones(9)
    assert [each.shape for each in cut([(x, labels)], 1)] == [(12, 1, 3), (1,)]
    part = cut([{"x": x, "labels": labels, "w": weights}], {"x": 1, "labels": 0, "w": None}, [2])
    assert (part["x"].shape, part["labels"].item(), len(part["w"])) == ((12, 1, 3), 2, 9)
    with pytest.raises(tw.ConfigError, match=r"the batch has the fields \[0, 1\]"):
        cut([(x, labels)], (1,))
    with pytest.raises(tw.ConfigError, match="dim='time'"):
        check_dim((0, "time"))


@pytest.mark.parametrize("size", [2, 8])
@pytest.mark.parametrize("shape", [(12,), (12, 1)])
def test_a_time_first_batch_is_refused_by_the_loaders_batch_size(size, shape) -> None:
    loader = DataLoader([(torch.zeros(shape), torch.ones(shape))] * 16, size, collate_fn=time_first)
    with pytest.raises(tw.ConfigError, match=f"batch size is {size}, .* dim=1"):
        cut(loader)
    assert cut(loader, 1)[0].shape[:2] == (12, 1)


def test_a_time_first_batch_is_refused_by_the_models_layer() -> None:
    batch = torch.zeros(12, 8, 1)
    layout = BatchLayout([batch], None, is_strict=True)
    fields = layout.find_fields(batch)
    layer = nn.GRU(1, 2)
    with layout.checking([layer], fields, 6):
        layer(batch[:6].transpose(0, 1))
        with pytest.raises(tw.ConfigError, match=r"GRU takes the first dimension .* for time"):
            layer(batch[:6])


@pytest.mark.parametrize("size", [2, 8])
def test_a_list_of_images_is_cut_between_its_images(size) -> None:
    images = [torch.zeros(3, 8, 6 + n % 5) for n in range(16)]
    assert [each.shape for each in cut(DataLoader(images, size, collate_fn=list))] == [(3, 8, 6)]
    pairs = [(image, {"boxes": torch.zeros(n, 4)}) for n, image in enumerate(images)]
    loader = DataLoader(pairs, size, collate_fn=lambda batch: tuple(zip(*batch, strict=True)))
    (image,), (target,) = cut(loader, rows=[1])
    assert (image.shape, target["boxes"].shape) == ((3, 8, 7), (1, 4))


def test_a_list_of_images_without_a_loader_must_be_named() -> None:
    batches = [[torch.zeros(3, 8, 8)] * 8]
    with pytest.raises(tw.ConfigError, match='dim="list"'):
        cut(batches)
    assert [each.shape for each in cut(batches, "list")] == [(3, 8, 8)]


def test_more_rows_than_samples_get_a_warning_unless_the_axis_is_named(caplog) -> None:
    warn_once.cache_clear()
    loader = DataLoader(torch.zeros(16, 2, 5), 4, collate_fn=torch.cat)
    cut(loader, 0)
    assert not caplog.text
    cut(loader)
    assert "[sample-axis]" in caplog.text
