import pytest


@pytest.fixture
def evened_net(monkeypatch):
    """Has the default even out the first matrix of `ways.net()`, which is else too narrow."""
    monkeypatch.setattr("thinwire.algorithm.default_method.matrices.MIN_SIDE", 16)
