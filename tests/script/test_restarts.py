"""Starting a command again never damages a result."""

import re
import signal
from contextlib import ExitStack

import pytest
import torch

from tests.script.restarts import MOMENTS_PER_EPOCH, Pair, Story, play, send, stop_at

pytestmark = pytest.mark.network


def script_of(has_checkpoints: bool) -> str:
    """Returns a script that empties its log, and never stops early."""
    script = re.sub(r"if \w+(:\n +state = \{name)", rf"if {has_checkpoints}\1", Story.of(0).script)
    # A host must not reach the end in the moment before it is stopped, too.
    script = script.replace("moments += 1", "moments += 1; time.sleep(0.02)")
    return re.sub(r"bad > \d+", "False", script).replace('"a"', '"w"')


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def stopped(pair: Pair, epochs: float, number: int) -> None:
    moment = int(epochs * MOMENTS_PER_EPOCH)
    (pair.desk.home / f"stop-at-{moment}").touch()
    (desk,) = pair.start()
    stop_at(pair.desk, moment, desk)
    send(desk, number)
    desk.wait(100)


@pytest.mark.in_ci("11", "73")
@pytest.mark.parametrize("seed", range(100))
def test_a_stopped_script_ends_as_on_one_machine(seed, tmp_path) -> None:
    play(Story.of(seed), tmp_path)


def test_a_closed_terminal_stores_the_state_and_continuing_loses_no_file(tmp_path, stack) -> None:
    pair = Pair(tmp_path, script_of(has_checkpoints=False), has_host=True, stack=stack)
    stopped(pair, epochs=3.5, number=signal.SIGHUP)
    assert "With --continue, it goes on from step 35" in pair.desk.output
    project = pair.desk.project
    earlier = {name: (project / name).read_bytes() for name in ("scores.csv", "store/best")}
    (desk,) = pair.start("--continue")
    assert desk.wait(100) == 0, pair.desk.output
    last_line = pair.desk.output.splitlines()[-1]
    assert "steps between 1 and 35 without training, so its own scores and counters" in last_line
    (kept,) = project.glob("thinwire-kept/2*")
    assert kept.name in last_line
    for name, content in earlier.items():
        copy = kept / f"{name}.earlier"
        assert (copy if copy.exists() else project / name).read_bytes() == content
    assert not (kept / "train.py.earlier").exists()
    assert (project / "thinwire-logs" / "pc2.log.previous").exists()


def test_a_host_gets_the_desks_checkpoint_or_is_refused_with_its_name(tmp_path, stack) -> None:
    pair = Pair(tmp_path, script_of(has_checkpoints=True), has_host=True, stack=stack)
    stopped(pair, epochs=2.5, number=signal.SIGINT)
    assert not re.search(r'File ".*/thinwire/(script|sync)/', pair.desk.output)
    assert "stopped after 2" in pair.desk.output
    (checkpoint,) = pair.second.home.glob("thinwire-hosts/*/project/store/state")
    checkpoint.unlink()
    (desk,) = pair.start()
    desk.wait(100)
    assert "lacks store/state, which the script reads" in pair.desk.output
    checkpoint.write_text("the checkpoint of another step")
    (desk,) = pair.start()
    assert desk.wait(100) == 0, pair.desk.output
    saved = [
        torch.load(folder / "store/last") for folder in (pair.desk.project, checkpoint.parents[1])
    ]
    torch.testing.assert_close(*saved, rtol=0, atol=0)


def test_a_machine_with_a_later_checkpoint_follows_the_desk(tmp_path) -> None:
    script = script_of(has_checkpoints=True).replace("range(first, 6)", "range(first, 10)")
    story = Story(script, MOMENTS_PER_EPOCH + 5, signal.SIGKILL, "ahead", loses_files=False)
    assert play(story, tmp_path), "the machines have not trained together"
