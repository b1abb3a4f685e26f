"""The model of a snapshot, as others read it: what all workers agree on, whole, by plain names."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.cli import main
from thinwire.snapshots.export import export

load_file = pytest.importorskip("safetensors.torch").load_file


class Tied(nn.Module):
    """A model whose last layer is its first, with a buffer and a frozen tensor."""

    def __init__(self) -> None:
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self.embed = nn.Embedding(7, 5)
            self.norm = nn.BatchNorm1d(5)
            self.head = nn.Linear(5, 7, bias=False)
            self.still = nn.Linear(5, 5).requires_grad_(False)
        self.head.weight = self.embed.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.still(self.norm(self.embed(x))))


class Kept:
    """Workers in one process that write snapshots after each round."""

    def __init__(self, folder: Path, N: int = 2, S: int = 1, **settings) -> None:
        self.models = [Tied() for _ in range(N * S)]
        self.workers = [
            tw.LocalSGD(
                m, torch.optim.SGD([p for p in m.parameters() if p.requires_grad], lr=0.1),
                group=tw.Seat(who // S, N, who % S, S), **{"H": 2, **settings},
            )
            for who, m in enumerate(self.models)
        ]  # fmt: skip
        self.cluster, self.S = tw.LockStep(self.workers), S
        self.keepers = [tw.Snapshots(folder, every=1, signals=()) for _ in self.models]
        each = zip(self.keepers, self.models, self.workers, strict=True)
        self.cluster.run([k.resume_talk(m, w) for k, m, w in each])

    def train(self, steps: int) -> Kept:
        for step in range(steps):
            for who, model in enumerate(self.models):
                x = torch.randint(
                    7, (8,), generator=torch.Generator().manual_seed(step + who // self.S)
                )
                self.workers[who].zero_grad()
                nn.functional.cross_entropy(model(x), (x + 1) % 7).backward()
            self.cluster.step()
            self.cluster.run([k.after_step_talk() for k in self.keepers])
        for keeper in self.keepers:
            keeper.close()
        return self


def loaded(file: Path) -> Tied:
    model = Tied()
    model.load_state_dict(load_file(file))
    return model


@pytest.mark.parametrize("S", [1, 2])
def test_what_is_exported_is_the_model_of_the_last_round_whole(tmp_path: Path, S: int) -> None:
    run = Kept(tmp_path / "runs", S=S, compressor=tw.TopK(density=0.3), exchange=tw.Gather())
    run.train(4)
    first = export(tmp_path / "runs", tmp_path / "out")
    assert (first.step, first.N, first.shards) == (4, 2, S)
    model = loaded(tmp_path / "out" / "model.safetensors")
    for name, value in run.models[0].state_dict().items():
        assert torch.equal(model.state_dict()[name], value), name


def test_amid_a_run_of_late_rounds_it_is_what_all_ranks_share(tmp_path: Path) -> None:
    run = Kept(tmp_path / "runs", exchange=tw.Gather(), late=1, fragments=2).train(5)
    export(tmp_path / "runs", tmp_path / "out")
    state = load_file(tmp_path / "out" / "model.safetensors")
    assert torch.equal(state["head.weight"], state["embed.weight"])
    assert not torch.equal(state["head.weight"], run.models[0].head.weight)


@pytest.mark.exhaustive
@pytest.mark.parametrize("S", [1, 2])
@pytest.mark.parametrize(
    "method",
    [{"exchange": tw.Gather()}, tw.d_psgd(), tw.qsparse_async()],
    ids=["all", "own", "times"],
)
def test_a_file_written_amid_a_run_is_that_of_a_snapshot(tmp_path: Path, S: int, method) -> None:
    run = Kept(tmp_path / "runs", 3, S, **{**method, "H": 3}).train(4)
    kept = [tw.Snapshots(tmp_path / "later", signals=()) for _ in run.models]
    each = list(zip(kept, run.models, run.workers, strict=True))
    run.cluster.run([k.resume_talk(m, w) for k, m, w in each])
    run.cluster.run([k.take_talk() for k in kept])
    before = [w.worker.unsent.exported for w in run.workers]
    run.cluster.run([k.export_talk(tmp_path / "now") for k in kept])
    assert before == [w.worker.unsent.exported for w in run.workers]
    for k in kept:
        k.close()
    export(tmp_path / "later", tmp_path / "out")
    now, out = (load_file(tmp_path / name / "model.safetensors") for name in ("now", "out"))
    assert now.keys() == out.keys() == run.models[0].state_dict().keys()
    for name, value in out.items():
        torch.testing.assert_close(now[name], value)


def test_a_folder_that_cannot_be_written_is_an_error_on_all_ranks(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    run = Kept(tmp_path / "runs", exchange=tw.Gather()).train(2)
    kept = tw.Snapshots(tmp_path / "a", signals=()), tw.Snapshots(tmp_path / "a", signals=())
    each = list(zip(kept, run.models, run.workers, strict=True))
    run.cluster.run([k.resume_talk(m, w) for k, m, w in each])
    with pytest.raises(tw.SnapshotError, match="file"):
        run.cluster.run([k.export_talk(tmp_path / "file") for k in kept])


def test_the_files_of_the_first_machine_do_where_all_workers_agree(tmp_path: Path) -> None:
    run = Kept(tmp_path / "runs", exchange=tw.Gather()).train(4)
    for file in (tmp_path / "runs").glob("*-rank-1*"):
        file.unlink()
    assert export(tmp_path / "runs", tmp_path / "out").step == 4
    assert torch.equal(loaded(tmp_path / "out" / "model.safetensors").embed.weight,
                       run.models[0].embed.weight)  # fmt: skip
    Kept(tmp_path / "own", **{**tw.d_psgd(), "H": 2}).train(4)
    for file in (tmp_path / "own").glob("*-rank-1*"):
        file.unlink()
    with pytest.raises(tw.ConfigError, match="Bring the files of all ranks together"):
        export(tmp_path / "own", tmp_path / "out")


def test_where_workers_have_models_of_their_own_it_is_their_mean(tmp_path: Path) -> None:
    run = Kept(tmp_path / "runs", 3, **{**tw.d_psgd(), "H": 2}).train(4)
    export(tmp_path / "runs", tmp_path / "out")
    state = load_file(tmp_path / "out" / "model.safetensors")
    mean = sum(model.embed.weight.detach() for model in run.models) / 3
    torch.testing.assert_close(state["embed.weight"], mean)


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_torch_distributed_checkpoint_reads_it_too(tmp_path: Path) -> None:
    from torch.distributed import checkpoint

    run = Kept(tmp_path / "runs", exchange=tw.Gather()).train(4)
    export(tmp_path / "runs", tmp_path / "out", kind="dcp")
    state = {"model": Tied().state_dict()}
    checkpoint.load(state, checkpoint_id=tmp_path / "out")
    assert torch.equal(state["model"]["embed.weight"], run.models[0].embed.weight)


def test_the_command_takes_an_older_step_and_says_what_there_is(tmp_path: Path, capsys) -> None:
    Kept(tmp_path / "runs", exchange=tw.Gather()).train(6)

    def code(*arguments: str) -> int:
        with pytest.raises(SystemExit) as stop:
            main(["export", *arguments])
        return int(stop.value.code or 0)

    runs, out = str(tmp_path / "runs"), str(tmp_path / "out")
    assert code(runs, out, "--step", "4") == 0
    assert "the model of 2 workers after step 4" in capsys.readouterr().out
    assert code(runs, out, "--step", "3") == 2
    told = capsys.readouterr().err
    assert "no complete snapshot of step 3; there are files of steps [" in told
    assert "4, 6]" in told
    next((tmp_path / "runs").glob("*6-rank-1*")).unlink()
    assert code(runs, out) == 0
    assert "after step 4" in capsys.readouterr().out
    assert code(str(tmp_path / "none"), out) == 2
    assert "is not a folder" in capsys.readouterr().err
    assert code(runs, out, "--as", "gguf") == 2
