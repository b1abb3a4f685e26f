"""A script that fast-forwards through the run's steps leaves no false history."""

import os
import shutil
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from thinwire.cli.join.fast_forward import clean_up_files
from thinwire.coordination.machine.channel import FolderChannel
from thinwire.sync.common.catch_up import CatchUpWatch


@pytest.fixture
def watch(tmp_path, monkeypatch):
    for name in ("script", "channel"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "script")
    watch = CatchUpWatch(FolderChannel(tmp_path / "channel"), machine=1)
    yield watch
    watch.end(0)


def files_left() -> list[str]:
    clean_up_files(FolderChannel(Path("../channel")))
    paths = (path for path in Path().rglob("*") if path.parts[0] != "thinwire-kept")
    return sorted(path.as_posix() for path in paths)


@pytest.mark.parametrize("has_caught_up", [True, False])
def test_a_true_checkpoint_stays_as_it_is(watch, has_caught_up) -> None:
    os.mkdir("epoch-0")
    for name in ("best.pt", "last.pt", "old.pt", "epoch-0/model.pt"):
        torch.save("true", name)
    Path("score.json").write_text("true")
    np.savez("arrays.npz", true=1)
    before = files_left()
    watch.hold_output()
    torch.save("false", "best.pt")
    torch.save("false", "last.tmp")
    os.replace("last.tmp", "last.pt")
    Path("score.json").write_text("false")
    os.remove("old.pt")
    shutil.rmtree("epoch-0")
    os.mkdir("epoch-0")
    np.savez("arrays.npz", false=0)
    handle, name = tempfile.mkstemp(dir=".")
    os.close(handle)
    os.chmod(shutil.move(name, "new.pt"), 0o644)
    os.mkdir("part")
    torch.save("false", "part/model.pt")
    os.rename("part", "epoch-1")
    for _ in range(9):  # The script keeps only its newest files.
        for path in sorted(Path().glob("[bo]*.pt"))[:-1]:
            path.unlink()
    assert not Path("best.pt").exists()
    if has_caught_up:
        watch.end(3)
    else:
        watch._output.close()
    assert list(np.load("arrays.npz")) == ["true"]
    assert files_left() == before
    assert {torch.load(path) for path in Path().rglob("*.pt")} == {"true"}
    assert Path("score.json").read_text() == "true"


def test_a_false_checkpoint_can_be_loaded_and_is_removed_unless_written_again(watch) -> None:
    watch.hold_output()
    os.makedirs("epoch-0/more")
    for name in ("epoch-0/more/model.pt", "epoch-0.pt", "last.pt"):
        torch.save("false", name)
    watch.end(3)
    assert torch.load("epoch-0.pt") == "false"
    torch.save("true, and longer" * 99, "last.pt")
    assert files_left() == ["last.pt"]


class Hdf5File:
    """Writes without `open`, as h5py does."""

    def __init__(self, name, mode="r") -> None:
        descriptor = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        os.write(descriptor, b"false")
        os.close(descriptor)


def save_in_thread(name: str) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(torch.save, "false", "part.tmp")
        pool.submit(os.replace, "part.tmp", name).result()


def save_parquet(name: str) -> None:
    sys.modules["pyarrow.parquet"].write_table(sys.modules["pyarrow"].table({"loss": [1]}), name)


@pytest.mark.filterwarnings("ignore:.*torch.jit:DeprecationWarning")
@pytest.mark.parametrize("writer", ["jit", "trace", "export", "parquet", "hdf5", "thread"])
def test_compiled_writers_and_new_threads_are_held_back(watch, writer, monkeypatch) -> None:
    if writer in ("jit", "trace") and not hasattr(torch.jit, "script"):
        pytest.skip("this torch has no TorchScript")
    if writer == "parquet":
        pytest.importorskip("pyarrow.parquet")
    monkeypatch.setitem(sys.modules, "h5py", SimpleNamespace(File=Hdf5File))
    model = torch.nn.Linear(2, 2)
    inputs = (torch.ones(2),)
    save = {
        "jit": lambda name: torch.jit.save(torch.jit.script(model), name),
        "trace": lambda name: torch.jit.trace(model, inputs).save(name),
        "export": lambda name: torch.export.save(torch.export.export(model, inputs), name),
        "parquet": save_parquet,
        "hdf5": lambda name: Hdf5File(name, "w"),
        "thread": save_in_thread,
    }[writer]
    Path("old.pt2").write_text("true")
    watch.hold_output()
    save("old.pt2")
    save("new.pt2")
    watch.end(3)
    assert Path("new.pt2").exists()
    assert files_left() == ["old.pt2"]
    assert Path("old.pt2").read_text() == "true"


def test_an_earlier_thread_and_a_kept_function_write_true_files(watch) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(torch.save, "old", "last.pt").result()
        watch.hold_output()
        pool.submit(torch.save, "true", "last.pt").result()
    assert torch.load("last.pt") == "true"
    save = torch.save
    watch.end(3)
    save("newer", "last.pt")
    assert files_left() == ["last.pt"]
    assert torch.load("last.pt") == "newer"


def test_the_lines_of_logs_go_to_other_files(watch) -> None:
    with open("open.csv", "w") as log:
        log.write("head\n")
        watch.hold_output()
        for line in ("false\n", "true\n"):
            log.write(line)
            with open("appended.csv", "a") as other:
                other.write(line)
            watch.end(3)
    assert {name: Path(name).read_text() for name in files_left()} == {
        "appended.csv": "true\n",
        "appended.csv.catch-up": "false\n",
        "open.csv": "head\ntrue\n",
        "open.csv.catch-up": "false\n",
    }


def test_printed_lines_are_marked_and_the_steps_are_logged(watch, capsys, caplog) -> None:
    caplog.set_level("INFO", "thinwire")
    watch.hold_output()
    watch.step_is_fast_forwarded(2)
    print("loss", 1, "\nloss", 2)
    watch.end(1200)
    print("loss", 3)
    assert capsys.readouterr().out == "[catching up] loss 1 \n[catching up] loss 2\nloss 3\n"
    assert "only passed through steps 2 to 1,200" in caplog.text
