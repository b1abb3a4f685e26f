"""Complex weights resume from snapshots, and are exported from them and from a bucket."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw
import thinwire.cli


def trained(folder, steps, group=None):
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 2, dtype=torch.complex64)
    optimizer = tw.LocalSGD(model, torch.optim.Adam(model.parameters(), 0.1), H=2, group=group)
    with tw.Snapshots(folder, every=1) as snapshots:
        snapshots.resume(model, optimizer)
        while snapshots.step < steps:
            optimizer.zero_grad()
            model(torch.full((3,), 1 + 2j)).abs().sum().backward()
            optimizer.step()
            snapshots.after_step()
    optimizer.leave()
    return model.weight.detach()


def test_they_resume(tmp_path) -> None:
    trained(tmp_path / "a", 4)
    assert torch.equal(trained(tmp_path / "a", 8), trained(tmp_path / "b", 8))


@pytest.mark.parametrize("source", ["snapshots", "bucket"])
def test_they_are_exported(source, tmp_path) -> None:
    load = pytest.importorskip("safetensors.torch").load_file
    group = tw.Bucket(tmp_path / "bucket", 0, 1) if source == "bucket" else None
    weight = trained(tmp_path / "snapshots", 4, group)
    with pytest.raises(SystemExit) as ended:
        thinwire.cli.main(["export", str(tmp_path / source), str(tmp_path / "out")])
    assert not ended.value.code
    assert torch.equal(load(tmp_path / "out" / "model.safetensors")["weight"], weight)
