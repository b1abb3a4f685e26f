"""`--hosts` with a real sshd. One terminal starts, follows and stops all machines."""

import json
import os
import re
import signal
import sys

import pytest
import torch

from bench.netlab.ssh_lan import HOSTS, SSHD, Lan, ended
from tests.cli.test_run_join import line_with
from tests.helpers import forked
from tests.helpers.waiting import until
from tests.integration.netlab.netlab_hosts import CAN_MAKE_NAMESPACES

pytestmark = [
    pytest.mark.network,
    pytest.mark.skipif(not (SSHD and CAN_MAKE_NAMESPACES), reason="needs root, ip netns and sshd"),
]
TRAIN = """
import json, os, sys, time
from pathlib import Path
import torch
from settings import RATE, STEPS

Path("seen.json").write_text(json.dumps([sys.argv[1:], os.environ.get("WIDTH")]))
torch.manual_seed(0)
x = torch.randn(24 * STEPS, 8)
model = torch.nn.Linear(8, 1)
forward = model.forward
model.forward = lambda x: globals().update(computed=len(x)) or forward(x)
optimizer = torch.optim.SGD(model.parameters(), RATE, momentum=0.5)
for step, batch in enumerate(torch.utils.data.DataLoader(x, 24), 1):
    optimizer.zero_grad()
    (model(batch) - batch.sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()
    print(f"step {step} with {computed}", flush=True)
    time.sleep(0.01 * computed * Path(HELD).exists())
torch.save(model.weight.detach(), "model.pt")
"""
PREPARE = """
import pathlib, sys
cache = pathlib.Path("data/deep/labels")
if not cache.exists():
    cache.parent.mkdir(parents=True, exist_ok=True)
    cache.write_text(sys.argv[2])
for name in (sys.argv[1], FIXED):
    with open(name, "a") as file:
        print(cache.read_text(), file=file)
"""
RUN = ("thinwire", "run", "--sync", "gradients", "--hosts")
ODD_WORDS = ["two words", "it's", '"quoted"', "$HOME", "`id`", "a\nb", "", "--listen", "ü*"]


@pytest.fixture
def lan(tmp_path):
    with Lan(tmp_path) as lan:
        lan.set_up()
        lan.install("forked-python", forked.python())
        (lan.project / "train.py").write_text(TRAIN.replace("HELD", repr(str(tmp_path / "held"))))
        (lan.project / "settings.py").write_text("RATE = 0.01\nSTEPS = 200\n")
        yield lan


def assert_model_of_one_machine(lan, hosts=HOSTS) -> None:
    folders = [lan.project, *map(lan.copy_on, hosts)]
    first, *others = (torch.load(folder / "model.pt") for folder in folders)
    assert all(first.equal(other) for other in others)
    ended(lan.start("forked-python", "train.py"))
    torch.testing.assert_close(first, torch.load(lan.project / "model.pt"), rtol=0, atol=1e-3)


def test_one_terminal_starts_interrupts_and_restarts_an_edited_job(lan) -> None:
    command = (*RUN, "pc2,root@behind", sys.executable, "train.py", *ODD_WORDS)
    (lan.folder / "held").touch()
    started = lan.start(*command, WIDTH="$3")
    assert "sending 2 files" in line_with("sending", started.stdout)
    line_with("step 6 with 8", started.stdout)
    assert re.search(
        r"(?s)training, at step.*\npc2 +training", ended(lan.start("thinwire", "status"))
    )
    assert "another command with --hosts" in ended(lan.start(*command), 2)
    assert not any("tw1-" in line for line in lan.commands())
    os.killpg(started.pid, signal.SIGINT)
    output = ended(started, -signal.SIGINT)
    assert "storing the run's state" in output
    assert "[pc2]" not in output
    assert lan.commands() == []
    for name in HOSTS:
        assert json.loads((lan.copy_on(name) / "seen.json").read_text()) == [ODD_WORDS, "$3"]
    (lan.folder / "held").unlink()
    (lan.project / "settings.py").write_text("RATE = 0.02\nSTEPS = 20\n")
    output = ended(lan.start(*command, WIDTH="$3"))
    assert "a new experiment starts" in output.partition("step 1 with")[0]
    assert "train.py" not in output.partition("\n")[0]
    assert "all 3 machines have saved the same model, from step 20 of 20" in output
    assert lan.commands() == []
    logs = [file.read_text() for file in (lan.project / "thinwire-logs").glob("*.log")]
    assert [("step 20 with 8" in log, "tw1-" in log) for log in logs] == [(True, False)] * 2
    assert_model_of_one_machine(lan)


def test_a_host_behind_a_tunnel_comes_back_after_a_reboot(lan) -> None:
    (lan.folder / "held").touch()
    options = ("pc2", "--restart", "--listen", "127.0.0.1:7077")
    started = lan.start(*RUN, *options, "forked-python", "train.py")
    line_with("with 12", started.stdout)
    lan.switch_off("pc2")
    line_with("[pc2] the connection is lost", started.stdout)
    line_with("with 24", started.stdout)
    lan.switch_on("pc2")
    line_with("[pc2] connected again", started.stdout)
    line_with("with 12", started.stdout)
    (lan.folder / "held").unlink()
    ended(started)
    assert_model_of_one_machine(lan, ["pc2"])


@pytest.mark.exhaustive
@pytest.mark.parametrize("hosts", ["pc2,pc3", "pc2"])
def test_an_interrupted_run_continues_with_other_hosts(lan, hosts) -> None:
    (lan.folder / "held").touch()
    started = lan.start(*RUN, hosts, "python", "train.py")
    line_with("step 6 with", started.stdout)
    os.killpg(started.pid, signal.SIGINT)
    ended(started, -signal.SIGINT)
    (lan.folder / "held").unlink()
    output = ended(lan.start(*RUN, "pc3", "--continue", "python", "train.py"))
    assert "the run's stored state is at step" in output
    assert "with 12" in output
    assert_model_of_one_machine(lan, ["pc3"])


def test_the_command_stops_if_no_host_takes_a_step_and_says_little_once_they_do(lan) -> None:
    (lan.project / ".gitignore").write_text("*.csv\n")
    (lan.project / "labels.csv").touch()
    (lan.folder / "pc2" / ".bashrc").write_text("exec sh\n")
    settings = (
        "import os\nassert os.path.exists('labels.csv'), 'no labels'\nRATE = 0.01\nSTEPS = 20\n"
    )
    (lan.project / "settings.py").write_text(settings)
    command = (*RUN, "pc2,pc3", "forked-python", "train.py")
    output = ended(lan.start(*command), 2)
    assert "step 1" not in output
    assert output.endswith("pc2: AssertionError: no labels. The hosts may need --send labels.csv\n")
    output = ended(lan.start(*command[:-2], "--send", "labels.csv", *command[-2:]))
    said = [line for line in output.splitlines() if "thinwire: " in line or "[pc" in line]
    assert len(said) <= 5, output
    assert not re.search(r"fail|machine \d", output), output
    assert_model_of_one_machine(lan)


def test_a_host_runs_the_desks_package_on_its_inputs_and_writes_no_shared_file(lan) -> None:
    disk = lan.folder / "disk"
    for folder in (disk / "fixed", lan.project / "src", lan.project / "data"):
        folder.mkdir(parents=True)
    (lan.project / ".gitignore").write_text("data/\n")
    (lan.project / "src" / "lab.py").write_text(PREPARE.replace("FIXED", repr(f"{disk}/fixed/a")))
    (lan.project / "go.sh").write_text('python -c "import lab" "$1" "$LABEL"\n')
    command = (*RUN, "pc2", "sh", "go.sh", f"{disk}/named")
    ended(lan.start(*command, PYTHONPATH="src", LABEL="old"))
    assert (disk / "named").read_text() == (disk / "fixed" / "a").read_text() == "old\n"
    # The user deletes the cache, and a run alone makes it again.
    (lan.project / "data" / "deep" / "labels").unlink()
    ended(lan.start("sh", "go.sh", "alone", PYTHONPATH="src", LABEL="new"))
    ended(lan.start(*RUN[:2], "--fresh", *command[2:], PYTHONPATH="src", LABEL="new"))
    assert (lan.copy_on("pc2") / "data" / "deep" / "labels").read_text() == "new"


def test_a_host_with_other_data_is_refused_by_the_files_name(lan) -> None:
    for name, value in (("desk", 0), ("pc2", 1)):
        torch.save(torch.full((4,), value), lan.folder / name / "labels.pt")
    with (lan.project / "settings.py").open("a") as file:
        file.write("import pathlib, torch\ntorch.load(pathlib.Path.home() / 'labels.pt')\n")
    (lan.folder / "held").touch()
    output = ended(lan.start(*RUN, "pc2", "forked-python", "train.py"), 2)
    assert f"labels.pt has other content. Update {lan.folder}/pc2/labels.pt on that host" in output


def test_hosts_end_when_the_desk_is_killed(lan) -> None:
    started = lan.start(*RUN, "pc2", "python", "-c", "import time; print('up'); time.sleep(600)")
    log = lan.project / "thinwire-logs" / "pc2.log"
    until(lambda: log.exists() and "up" in log.read_text())
    started.kill()
    until(lambda: lan.commands() == [])
    started.communicate()


def test_a_host_that_cannot_run_the_command_gets_one_line(lan) -> None:
    old = lan.folder / "pc3" / "old" / "bin" / "thinwire"
    old.parent.mkdir(parents=True)
    old.write_text('#!/bin/sh\n[ "$1" = --version ] && echo thinwire 0.1.0 || exit 2\n')
    old.chmod(0o755)
    hosts = "stranger,unknown,off,pc2:~/none,pc3:~/old"
    lines = ended(lan.start(*RUN, hosts, "python", "train.py"), 2).splitlines()
    expected = [
        "stranger: the login is refused. Run `ssh-copy-id stranger`",
        "unknown: its host key is unknown or new",
        "off: connect to host 10.77.0.1 port 22: Connection refused",
        "pc2: thinwire was not found in ~/none",
        "pc3: it has thinwire 0.1.0",
    ]
    assert len(lines) == len(expected), lines
    assert all(line.startswith(f"thinwire: {e}") for line, e in zip(lines, expected, strict=True))
    (lan.project / ".gitignore").write_text("data/\n")
    (lan.project / "data").mkdir()
    (lan.project / "data" / "train.csv").write_text("1,2\n")
    output = ended(lan.start(*RUN, "pc2", "python", "train.py", "--data=data"), 2)
    assert output.startswith("thinwire: pc2: 'data' does not exist there")
    assert output.endswith("add --send data\n")
    assert "pc2: 'uw' is neither in" in ended(lan.start(*RUN, "pc2", "uw", "train.py"), 2)
    assert not list(lan.project.glob("thinwire-*"))


@pytest.mark.exhaustive
def test_a_plan_measures_each_host_and_its_link(lan) -> None:
    output = ended(lan.start("thinwire", "plan", "--hosts", "pc2,pc3", "python", "train.py"))
    assert output.count("bit/s and") == 2, output
    assert "3, adding pc3" in output
    assert not any((folder / "model.pt").exists() for folder in (lan.project, lan.copy_on("pc2")))
