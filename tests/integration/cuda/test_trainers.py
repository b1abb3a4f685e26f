"""Scripts for Hugging Face's `Trainer` and for Lightning."""

from __future__ import annotations

import pytest

from tests.integration.cuda.host import Host
from tests.integration.cuda.runs import LIBRARIES, Run

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("script", ["with_trainer.py", "with_lightning.py"])
def test_under_the_prefix_a_trainer_resumes_after_a_kill(host: Host, script: str) -> None:
    run = Run(host, "prefix", (2,), [script, "ddp"], imports=LIBRARIES)
    run.kill_when_paused(0, run.start(0, "--pause-at", 18))
    host.finish(run.start(0, "--resume"))
    run.check()


@pytest.mark.parametrize(
    ("script", "way"),
    [
        *(("with_trainer.py", way) for way in ("ddp", "fsdp2", "zero3")),
        *(("with_lightning.py", way) for way in ("ddp", "fsdp2", "zero2")),
    ],
)
def test_joined_trainers_end_with_one_model_after_a_kill(host: Host, script: str, way: str) -> None:
    run = Run(host, "join", (2, 2), [script, way], imports=LIBRARIES)
    run.kill_and_resume()
    # Eight rounds are few, but a machine that has seen only the last ones must not judge that.
    run.check(expected=["too short for its compressor: after 8 rounds"])
