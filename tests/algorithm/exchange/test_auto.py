"""Without `exchange=` a program gets `Auto`, and errors advise nothing worse."""

from __future__ import annotations

import ast
import copy

import pytest

import thinwire as tw
from tests.local_steps.runtime.runtime_cases import Run, backward, net, same_bits, sgd
from tests.repository.house.house_source import files, module_of, nodes_of, tree_of

UNBIASED = tw.QSGD(bits=8, scale="none")


def rounds_bytes(run: Run) -> list[int]:
    """Returns the bytes that each worker has sent in its rounds."""
    kinds = ("UPDATE", "MEAN", "REPLY")
    return [sum(each.stats.sent.get(kind, 0) for kind in kinds) for each in run.shells]


@pytest.mark.in_ci("2")
@pytest.mark.parametrize("N", [2, 5])
def test_a_biased_compressor_alone_trains_as_the_default_preset(N: int) -> None:
    preset = tw.qsparse_local_sgd(H=2)
    alone = Run(N, H=2, compressor=preset["compressor"]).steps(6).shells[0]
    assert alone.exchange == tw.Auto()
    same_bits(alone.anchor, Run(N, **preset).steps(6).shells[0].anchor)


@pytest.mark.parametrize("compressor", [None, UNBIASED, {"*bias": tw.Identity(), "*": UNBIASED}])
def test_an_unbiased_compressor_gets_no_residual(compressor) -> None:
    (optimizer,) = Run(1, compressor=compressor).steps(1).shells
    assert isinstance(optimizer.exchange, tw.Auto)
    assert optimizer.residual is None


@pytest.mark.slow
@pytest.mark.parametrize("N", [1, 2, 3, 4, 5, 8])
def test_uncompressed_rounds_have_a_masters_bits_and_no_more_bytes(N: int) -> None:
    run, master = (
        Run(N, H=2, compressor=None, exchange=exchange).steps(6)
        for exchange in (None, tw.Server(tw.NoFeedback()))
    )
    for own, theirs in zip(run.shells, master.shells, strict=True):
        same_bits(own.anchor, theirs.anchor)
    headers = 3 * 2 * N * (N - 1) * 26
    assert sum(rounds_bytes(run)) <= sum(rounds_bytes(master)) + headers
    assert max(rounds_bytes(run)) <= max(rounds_bytes(master))


@pytest.mark.parametrize("compressor", [None, UNBIASED])
def test_a_state_that_was_saved_with_a_master_resumes(compressor) -> None:
    old = Run(3, H=2, compressor=compressor, exchange=tw.Server(tw.NoFeedback())).steps(4)
    new = Run(3, H=2, compressor=compressor)
    for own, theirs in zip(new.shells, old.shells, strict=True):
        own.load_state_dict(copy.deepcopy(theirs.state_dict()))
    new.done = old.done
    same_bits(new.steps(4).shells[0].anchor, old.steps(4).shells[0].anchor)


def test_a_snapshot_that_was_written_with_a_master_resumes(tmp_path) -> None:
    for exchange, first in ((tw.Server(tw.NoFeedback()), 0), (None, 4)):
        optimizer = tw.LocalSGD(model := net(), sgd(model.parameters()), H=2, exchange=exchange)
        with tw.Snapshots(tmp_path, every=1) as snapshots:
            snapshots.resume(model, optimizer)
            assert snapshots.step == first
            for step in range(first, first + 4):
                backward(model, 0, step)
                optimizer.step()
                snapshots.after_step()
    same_bits(optimizer.anchor, Run(1, H=2).steps(8).shells[0].anchor)


def test_a_state_with_a_residual_does_not_resume_without_one() -> None:
    (old,) = Run(1, exchange=tw.Server()).steps(1).shells
    with pytest.raises(tw.ConfigError, match="saved with exchange Server"):
        Run(1).shells[0].load_state_dict(old.state_dict())


def test_auto_needs_a_number_of_workers() -> None:
    with pytest.raises(tw.ConfigError, match="gather_up_to"):
        tw.Auto(gather_up_to=0)


@pytest.mark.exhaustive
def test_no_error_of_the_library_advises_a_master() -> None:
    def advises(path) -> bool:
        errors = [n for n in nodes_of(tree_of(path)) if isinstance(n, ast.Raise)]
        texts = [n.value for e in errors for n in ast.walk(e) if isinstance(n, ast.Constant)]
        return any("Server(" in str(text) for text in texts)

    # The master's own errors name it.
    assert [module_of(path) for path in files() if advises(path)] == ["algorithm.exchange.server"]
