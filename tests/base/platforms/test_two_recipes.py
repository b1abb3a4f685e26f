"""What machines of two systems compare of their data. The Wine tests have the real refusals."""

from __future__ import annotations

from pathlib import PurePosixPath, PureWindowsPath
from types import SimpleNamespace

import numpy as np
from torch.utils.data import Subset

from thinwire.script.join_mode.process.recipe import FILES, SYSTEM, TrainingRecipe
from thinwire.script.join_mode.watch.content import order_of_files, probe_dataset

NAMES = ["a.jpg", "B.jpg", "c.jpg"]


def recipe(system: str, samples: list, dataset: object = None) -> TrainingRecipe:
    facts = {SYSTEM: system, FILES: " ".join(map(str, order_of_files(dataset)))}
    return TrainingRecipe(facts, probe_dataset(samples, 0, None))


def test_separators_and_the_width_of_integers_are_no_difference() -> None:
    linux = [(f"/data/{name}", np.arange(n, dtype=np.int64)) for n, name in enumerate(NAMES)]
    windows = [(f"D:\\data\\{name}", np.arange(n, dtype=np.int32)) for n, name in enumerate(NAMES)]
    own = recipe("Windows", windows, SimpleNamespace(samples=windows))
    assert own.difference(recipe("Linux", linux, SimpleNamespace(samples=linux))) == ""
    assert "different content" in own.difference(recipe("Linux", linux[::-1]))


def test_one_sample_with_other_line_ends_is_refused_between_systems_with_that_cause() -> None:
    own = recipe("Windows", [*"abcdefg", "h\r\n"])
    other = recipe("Linux", [*"abcdefg", "h\n"])
    difference = own.difference(other)
    assert difference.startswith("1 of 8 samples")
    assert "runs Windows, and that one Linux" in own.advice(other, difference)
    assert "line endings" in own.advice(other, difference)
    assert "line endings" not in own.advice(other, "lr of the optimizer is 1 here, and 2 there")
    assert own.difference(other._replace(facts={})) == "", "that of an earlier release"


def test_files_that_are_sorted_without_regard_to_case_are_refused() -> None:
    windows = SimpleNamespace(root="x", files=sorted(map(PureWindowsPath, NAMES)))
    linux = SimpleNamespace(files=sorted(map(PurePosixPath, NAMES)))
    own = recipe("Windows", [0], Subset(windows, [0]))
    assert "same files in another order" in own.difference(recipe("Linux", [0], linux))
    assert own.difference(recipe("Linux", [0], SimpleNamespace(files=NAMES))) == ""
