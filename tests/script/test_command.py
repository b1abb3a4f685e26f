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
import thinwire.cli
from tests.script.ddp_runs import THINWIRE_RUN, command
from thinwire.base.command import VARIABLE, key_of_run
from thinwire.base.encryption import make_key_file
from thinwire.local_steps.resolve import PLAIN_SETTINGS, resolve, resolve_ranks
from thinwire.script import prefix


def check_method(method: dict, command: dict | None = None) -> None:
    chosen = resolve({}, "plug-in", command)
    assert {name: chosen[name] for name in PLAIN_SETTINGS} == {**PLAIN_SETTINGS, **method}


@pytest.fixture
def typed(monkeypatch):
    """Gives this process the environment that `thinwire run` would give its command."""

    def started(program, arguments, environment):
        monkeypatch.setenv(VARIABLE, environment[VARIABLE])
        sys.exit(0)

    def run(words: str) -> None:
        with pytest.raises(SystemExit, match="0"):
            thinwire.cli.main(["run", *words.split()])

    monkeypatch.setattr("os.execvpe", started)
    monkeypatch.setattr("thinwire.cli.modes.ddp.signals_named", lambda *_: ())
    return run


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


def test_a_script_may_import_a_private_module_before_torch() -> None:
    done = python(
        "import thinwire.transport.peers.dialer, thinwire.local_steps.optimizer, sys\n"
        "print('thinwire.script.libraries.torch' in sys.modules)"
    )
    assert (done.stdout.strip(), done.returncode) == ("True", 0), done.stderr


def test_torch_is_patched_after_a_private_module_has_failed(tmp_path: Path) -> None:
    (tmp_path / "broken.py").write_text("import torch\nraise ImportError('broken')\n")
    done = python(
        "import sys, thinwire.base\n"
        f"thinwire.base.__path__.append({str(tmp_path)!r})\n"
        "try: import thinwire.base.broken\n"
        "except ImportError as error: print(error)\n"
        "print('thinwire.script.libraries.torch' in sys.modules)"
    )
    assert (done.stdout.split(), done.returncode) == (["broken", "True"], 0), done.stderr


def test_a_scripts_own_logging_hides_no_line() -> None:
    code = "import logging; logging.basicConfig(); from thinwire.base import log; log.show_log()"
    assert python(f"{code}; log.LOG.info('saved')").stderr == "INFO:thinwire:saved\n"


def test_options_pass_a_launcher_that_hands_on_pythonpath_alone() -> None:
    H = tuple((first, 8, 0, 0) for first in range(40))  # Longer than the name of a file may be.
    code = f"import os; print(os.environ[{VARIABLE!r}])"
    done = command(*THINWIRE_RUN, "--H", H, "env", "-u", VARIABLE, sys.executable, "-c", code)
    check_method(tw.isoloco(H), json.loads(done.stdout))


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
        "print('numba' in sys.modules, 'thinwire.local_steps.optimizer' in sys.modules)"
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
        ("--max-bandwidth 1MB/h true", "give at least 100 kbit/s"),
        ("--max-bandwidth 20 true", "write 20mbit"),
        ("--min-bits 2 true", "--min-bits is for join mode"),
        ("--min-bits 5 --listen 7077 true", "give one of 16, 8, 4, 3, 2, 1, 0.5, 0.25"),
        ("--min-bits 2 --H 8 --listen 7077 true", "--min-bits is for synchronous steps"),
        ("--H fast true", "a whole number of at least 1, auto"),
        ("--H ((1,8,0,0),) true", "from round 0 upwards"),
        ("--H auto --set late=2 true", "chooses the overlap, too"),
        ("--H 4 --set H=8 true", "given twice, as 8 and as 4"),
        ("--set lr=2 true", "--preset isoloco has it"),
        ("--preset topk_sgd --set k=3 --set density=0.1 true", "k=3 and --set density=0.1"),
        ("--log missing/run.jsonl true", "there is no folder missing"),
        (f"--log {__file__} true", "is not a thinwire log, and would be overwritten"),
        ("--key missing.key true", "missing.key"),
        ("missing.py", "write `python missing.py`"),
        ("", "COMMAND"),
    ],
)
def test_a_wrong_option_is_refused_in_one_line(words: str, told: str, capsys, monkeypatch) -> None:
    def missing(*_):
        raise FileNotFoundError(2, "No such file or directory")

    monkeypatch.setattr("os.execvpe", missing)
    monkeypatch.setattr("thinwire.cli.modes.ddp.signals_named", lambda *_: ())
    with pytest.raises(SystemExit) as ended:
        thinwire.cli.main(["run", *words.split()])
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
        ("--preset streaming_diloco --set late=3", tw.streaming_diloco(late=3)),
        ("--preset qsparse_local_sgd", tw.qsparse_local_sgd()),
        ("--preset qsparse_local_sgd --H auto", tw.qsparse_local_sgd("auto")),
    ],
)
def test_the_default_fits_what_the_command_has_chosen(words, method, typed, capsys) -> None:
    typed(f"{words} x")
    check_method(method)
    assert ("selects the preset qsparse" in capsys.readouterr().err) == ("density" in words)


def test_options_reach_the_wrapper(tmp_path: Path, typed) -> None:
    make_key_file(key := tmp_path / "run.key")
    typed(f"--preset isoloco --H 4 --set lr=2 --set late=1 --ranks-per-worker 2 --key {key} x")
    assert (key_of_run(), resolve_ranks(None)) == (str(key), 2)
    check_method({**tw.isoloco(H=4, lr=2), "late": 1})


@pytest.mark.parametrize(
    ("words", "way_out"),
    [
        ("/usr/bin/mpirun -n 2 python train.py", "-x PYTHONPATH"),
        ("mpirun -x PYTHONPATH python train.py", ""),
        ("mpirun -x PYTHONPATH=/mine python train.py", "-x PYTHONPATH"),
        ("ray job submit -- python train.py", "from thinwire import"),
        ("docker run image torchrun train.py", "inside it"),
        ("srun --export=NONE python train.py", "--export=ALL"),
        ("srun --export=ALL,A=1 python train.py", ""),
        ("torchrun ray", ""),
    ],
)
def test_a_launcher_that_may_drop_the_environment_is_named(words, way_out, typed, capsys) -> None:
    typed(words)
    lines = capsys.readouterr().err.splitlines()
    assert [way_out in line and "plain DDP" in line for line in lines] == [True] * bool(way_out)


@pytest.mark.parametrize("rank", ["pass", "takeover.cancel_warnings()", "exit(1)"])
def test_a_launcher_says_at_its_end_that_no_rank_has_trained(rank: str, tmp_path: Path) -> None:
    start = (
        "import sys, subprocess\nfrom thinwire.script.ddp_mode import takeover; takeover.watch()\n"
    )
    code = f"{start}subprocess.run([sys.executable, '-c', {start + rank!r}], check=True)"
    done = command(sys.executable, "-c", code, TMPDIR=str(tmp_path))
    assert done.returncode == (rank == "exit(1)")
    assert done.stderr.count("none of its processes on this machine") == (rank == "pass")
    assert list(tmp_path.iterdir()) == []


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
