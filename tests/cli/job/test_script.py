"""A command with `--hosts` is a job if its method needs a process group."""

from pathlib import Path

import pytest

from thinwire.algorithm.exchange import Feedback, Gather
from thinwire.algorithm.exchange.partial_gather import over_a_bucket
from thinwire.cli import main
from thinwire.cli.job.connections import Network
from thinwire.cli.job.launcher import _ranks_per_machine
from thinwire.cli.job.script import JOIN_MODE_PRESETS, job_kind, rank_command
from thinwire.errors import ConfigError
from thinwire.local_steps.resolve import BY_NAME

PLAIN = "loss.backward()"
DDP = f"dist.init_process_group()\nDistributedDataParallel(model)\n{PLAIN}"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("source", "preset", "expected"),
    [
        (PLAIN, None, None),
        (PLAIN, "qsparse_local_sgd", None),
        (DDP, None, None),
        (DDP, "qsparse_local_sgd", "rounds"),
        ("Trainer().train()", "qprsgd_ring", "rounds"),
        (f"{DDP}\nddp.register_comm_hook(state, tw.gradient_hook)", None, "hook"),
        (f"dist.init_process_group()\ntw.LocalSGD(model)\n{PLAIN}", None, "rounds"),
    ],
)
def test_the_method_and_the_script_choose_the_mode(source, preset, expected) -> None:
    Path("a.py").write_text(source)
    assert job_kind(["python", "a.py"], preset, wants_join_mode=False) == expected


def test_join_mode_keeps_exactly_the_presets_that_it_can_run() -> None:
    def works(name: str) -> bool:
        exchange = over_a_bucket(BY_NAME[name]()["exchange"])
        return isinstance(exchange, Gather) and isinstance(exchange.feedback, Feedback)

    assert set(filter(works, BY_NAME)) == set(JOIN_MODE_PRESETS)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("python plain.py", "needs a DDP script. Add `torch.distributed.init_process_group()`"),
        ("--sync updates python ddp.py", "which has no --sync; leave it out"),
        ("torchrun --nnodes 3 ddp.py", "so leave out '--nnodes'"),
        ("sh go.sh", "go.sh calls torchrun"),
    ],
)
def test_what_cannot_be_a_job_gets_one_line_before_any_login(words, expected, capsys) -> None:
    for name, text in {"plain.py": PLAIN, "ddp.py": DDP, "go.sh": "torchrun ddp.py"}.items():
        Path(name).write_text(text)
    with pytest.raises(SystemExit, match="2"):
        main(["run", "--hosts", "nobody.invalid", "--preset", "qprsgd_ring", *words.split()])
    (line,) = capsys.readouterr().err.splitlines()
    assert expected in line


def test_a_launcher_gives_way_to_the_jobs_own() -> None:
    assert rank_command(["accelerate", "launch", "a.py", "-x"]) == (["python", "a.py", "-x"], 0)
    assert rank_command(["torchrun", "--nproc_per_node=3", "-m", "a"]) == (["python", "-m", "a"], 3)


def test_each_machine_gets_as_many_ranks_as_the_smallest_has_gpus() -> None:
    def ranks(*gpus: int) -> int:
        return _ranks_per_machine(Network("", [], gpus), ["desk", "pc2"])

    assert (ranks(0, 0), ranks(4, 4), ranks(4, 2)) == (1, 4, 2)
    with pytest.raises(ConfigError, match="no GPU on pc2"):
        ranks(1, 0)
