"""The CIFAR-10 recipe on a few made-up images."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch

from tests.repository.recipes import RECIPES
from tests.script.ddp_runs import THINWIRE_RUN, TORCHRUN, command

Image = pytest.importorskip("PIL.Image")
cifar_data, cifar_model = (pytest.importorskip(name) for name in ("cifar_data", "cifar_model"))


def write_images(folder: Path, count: int) -> None:
    """Dark and bright noise, in several sizes, modes and kinds of file."""
    draws = torch.Generator().manual_seed(count)
    for low, name in ((0, "dark"), (100, "bright")):
        (folder / name).mkdir(parents=True)
        (folder / name / "notes.txt").write_text("no image")
        for n in range(count):
            pixels = torch.randint(low, low + 150, (32 + n % 2, 32, 3), generator=draws)
            image = Image.fromarray(pixels.byte().numpy()).convert("L" if n % 3 else "RGB")
            image.save(folder / name / f"{n}.{('png', 'JPG')[n % 2]}")


def test_a_folder_of_mixed_files_is_read(tmp_path) -> None:
    write_images(tmp_path, 6)
    images = cifar_data.load(tmp_path)
    assert (images.classes, images.labels.tolist()) == (("bright", "dark"), [0] * 6 + [1] * 6)
    x, _ = images.batch(torch.arange(12), torch.Generator().manual_seed(0))
    assert x.shape == (12, 3, 32, 32)
    assert x[:6].mean() > 0 > x[6:].mean()


def test_a_missing_folder_and_a_broken_file_are_named(tmp_path) -> None:
    with pytest.raises(SystemExit, match="holds no images: expected DIR/train/CLASS"):
        cifar_data.load(tmp_path / "missing")
    (tmp_path / "cat").mkdir()
    (tmp_path / "cat" / "1.png").write_bytes(b"text")
    with pytest.raises(SystemExit, match=r"1\.png is no image"):
        cifar_data.load(tmp_path)


def test_the_model_has_the_size_that_the_pages_name() -> None:
    assert sum(p.numel() for p in cifar_model.ResNet().parameters()) == 70_378


@pytest.mark.exhaustive
@pytest.mark.network
def test_under_thinwire_run_it_learns_and_saves_what_it_scored(tmp_path) -> None:
    write_images(tmp_path / "train", 80)
    write_images(tmp_path / "test", 20)
    script = RECIPES / "cifar10" / "train.py", "--data", tmp_path, "--out", tmp_path / "model.pt"
    done = command(*THINWIRE_RUN, *TORCHRUN, *script, "--batch", 16, "--epochs", 10, "--lr", 0.02)
    assert done.returncode == 0, done.stderr[-4000:]
    right, loss = map(float, re.findall(r"epoch 10: (\S+) % right, loss (\S+),", done.stdout)[0])
    model = cifar_model.ResNet(classes=2)
    model.load_state_dict(torch.load(tmp_path / "model.pt"))
    found = cifar_model.score(model, cifar_data.load(tmp_path / "test"))
    assert found == pytest.approx((loss, right), abs=1e-3)
    assert right > 90
    assert "Method: isoloco" in done.stderr
