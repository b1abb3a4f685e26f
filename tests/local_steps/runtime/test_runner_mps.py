"""A model on Apple's GPU gets no second thread, which could abort its process."""

from types import SimpleNamespace

import pytest
import torch

import thinwire as tw
from tests.algorithm.default_method.quadratics import Cluster
from thinwire.local_steps.worker.worker import Worker


@pytest.mark.parametrize("device", ["cpu", "cuda", "mps"])
def test_only_mps_rules_overlap_out(device) -> None:
    worker = SimpleNamespace(named=[("weight", SimpleNamespace(device=torch.device(device)))])
    assert Worker.may_overlap.fget(worker) == (device != "mps")


def test_there_overlapped_rounds_block(monkeypatch) -> None:
    def trained(late):
        return Cluster("adam", **tw.qsparse_local_sgd(4), late=late).train(12).held()

    blocking = trained(0)
    assert not torch.equal(trained(2), blocking)
    monkeypatch.setattr(Worker, "may_overlap", False)
    assert torch.equal(trained(2), blocking)
