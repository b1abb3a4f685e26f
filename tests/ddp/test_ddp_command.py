"""`thinwire run` passes on all that is the command's, and refuses wrong options at once."""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path

import pytest
import torch

import thinwire as tw
import thinwire_cli
from tests.ddp.ddp_runs import THINWIRE_RUN, command
from thinwire.base.command import VARIABLE, key_of_run
from thinwire.ddp import prefix


def python(code: str, *options: str, **environment: str):
    return command(*THINWIRE_RUN, *options, sys.executable, "-c", code, "--H", "x", **environment)


def test_arguments_output_and_exit_code_are_the_commands() -> None:
    done = python("import sys; print(sys.argv[1:]); sys.stderr.write('e'); sys.exit(7)", "--H", "4")
    assert (done.stdout, done.stderr, done.returncode) == ("['--H', 'x']\n", "e", 7)


@pytest.mark.parametrize("name", ["TERM", "PIPE"])
def test_a_signal_ends_the_command_as_it_would_alone(name: str) -> None:
    done = command(*THINWIRE_RUN, "sh", "-c", f"kill -{name} $$; echo survived")
    assert (done.returncode, done.stdout) == (-getattr(signal, f"SIG{name}"), "")


def test_a_process_that_does_not_train_imports_nothing(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("print('hidden, and still run')")
    code = "import sys; print(*sorted(sys.modules))"
    alone = command(sys.executable, "-c", code, PYTHONPATH=str(tmp_path)).stdout
    under = python(code, PYTHONPATH=str(tmp_path)).stdout
    assert under.startswith("hidden, and still run\n")
    assert {*under.split()} ^ {*alone.split()} == {"thinwire_startup"}


def test_a_scripts_own_logging_hides_no_line() -> None:
    code = "import logging; logging.basicConfig(); from thinwire.base import log; log.show_log()"
    assert python(f"{code}; log.LOG.info('saved')").stderr == "INFO:thinwire:saved\n"


def test_options_pass_a_launcher_that_hands_on_pythonpath_alone() -> None:
    H = tuple((first, 8, 0, 0) for first in range(40))  # Longer than the name of a file may be.
    code = f"import os; print(os.environ[{VARIABLE!r}])"
    done = command(*THINWIRE_RUN, "--H", H, "env", "-u", VARIABLE, sys.executable, "-c", code)
    assert prefix.options(json.loads(done.stdout)) == tw.isoloco(H)


def test_a_process_that_the_options_have_not_reached_stops(tmp_path: Path) -> None:
    (tmp_path / "torch.py").touch()
    path = f"{Path(prefix.__file__).with_name('startup')}{os.pathsep}{tmp_path}"
    done = command(sys.executable, "-c", "import torch; print('trains')", PYTHONPATH=path)
    assert (done.returncode, done.stdout) == (1, "")
    assert "such as --key, have not reached this process" in done.stderr


@pytest.mark.slow
def test_a_script_that_replaces_pythonpath_and_trains_alone_is_reached() -> None:
    code = (
        "import sys, torch; x = torch.ones(1, requires_grad=True)\n"
        "for _ in range(5): x.sum().backward()\n"
        "print('numba' in sys.modules, 'thinwire.optimizer' in sys.modules)"
    )
    done = command(*THINWIRE_RUN, "env", "PYTHONPATH=", sys.executable, "-c", code)
    assert done.stdout == "False False\n"
    assert done.stderr.count("trains without a process group") == 1


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ("--preset isolco true", "choose from qsparse_local_sgd"),
        (
            "--preset topk_sgd --H 4 true",
            "has no argument 'H'; --set takes density, k, late",
        ),
        ("--set late true", "write NAME=VALUE"),
        ("--set late=9 true", "late=9 with H=8"),
        ("--set density=much true", "density"),
        ("--H 0 true", "--H"),
        ("--H fast true", "a whole number of at least 1, auto"),
        ("--H ((1,8,0,0),) true", "from round 0 upwards"),
        ("--H auto --set late=2 true", "chooses the overlap, too"),
        ("--key missing.key true", "missing.key"),
        ("missing.py", "write `python missing.py`"),
        ("", "COMMAND"),
    ],
)
def test_a_wrong_option_is_refused_in_one_line(words: str, told: str, capsys, monkeypatch) -> None:
    def missing(*_):
        raise FileNotFoundError(2, "No such file or directory")

    monkeypatch.setattr("os.execvpe", missing)
    monkeypatch.setattr(sys.modules["thinwire_cli.run"], "signal", object())
    with pytest.raises(SystemExit) as ended:
        thinwire_cli.main(["run", *words.split()])
    (line,) = capsys.readouterr().err.splitlines()
    assert (ended.value.code, told in line) == (2, True), line


@pytest.mark.parametrize(
    ("words", "method"),
    [
        ("", tw.isoloco("auto")),
        ("--H 16", tw.isoloco(16)),
        ("--H ((0,8,0,0),(3,8,8,1))", tw.isoloco(((0, 8, 0, 0), (3, 8, 8, 1)))),
        ("--set late=2", {**tw.isoloco(8), "late": 2}),
        ("--set density=0.02", tw.qsparse_local_sgd(density=0.02)),
        ("--preset qsparse_local_sgd", tw.qsparse_local_sgd()),
        ("--preset qsparse_local_sgd --H auto", tw.qsparse_local_sgd("auto")),
    ],
)
def test_the_default_fits_what_the_command_has_chosen(words, method, monkeypatch) -> None:
    def started(program, arguments, environment):
        monkeypatch.setenv(VARIABLE, environment[VARIABLE])
        sys.exit(0)

    monkeypatch.setattr("os.execvpe", started)
    monkeypatch.setattr(sys.modules["thinwire_cli.run"], "signal", object())
    with pytest.raises(SystemExit):
        thinwire_cli.main(["run", *words.split(), "x"])
    assert prefix.options() == method


def test_options_reach_the_wrapper(tmp_path: Path, monkeypatch) -> None:
    def started(program, arguments, environment):
        monkeypatch.setenv(VARIABLE, environment[VARIABLE])
        sys.exit(0)

    monkeypatch.setattr("os.execvpe", started)
    monkeypatch.setattr(sys.modules["thinwire_cli.run"], "signal", object())
    key = tmp_path / "run.key"
    for words in (
        f"key {key}",
        f"run --preset isoloco --H 4 --set lr=2 --set late=1 --ranks-per-worker 2 --key {key} x",
    ):
        with pytest.raises(SystemExit):
            thinwire_cli.main(words.split())
    assert key_of_run() == str(key)
    assert prefix.options() == {**tw.isoloco(H=4, lr=2), "late": 1, "ranks_per_worker": 2}


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"lat": 2}, "no argument 'lat'; did you mean late?"),
        ({"site": "gpus"}, "takes no site="),
        ({"ranks_per_worker": 2, "group": tw.Bucket("memory://a", 0, 2)}, "needs a process group"),
        ({"mixed_precision": object()}, "use torch.autocast"),
        ({}, "needs a process group"),
    ],
)
def test_the_wrapper_refuses_at_its_own_line(given: dict, told: str) -> None:
    with pytest.raises(tw.ConfigError) as refused:
        tw.DistributedDataParallel(torch.nn.Linear(2, 1), **given)
    assert told in str(refused.value)
