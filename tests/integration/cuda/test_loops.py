"""Scripts with a loop of their own. Each run skips a step, evaluates on one rank, and saves."""

from __future__ import annotations

import pytest

from tests.integration.cuda.host import Host
from tests.integration.cuda.runs import LIBRARIES, ON_TIME_AND_LATE, Run

SHARDED = [
    pytest.param([way, *more], id=" ".join([way, *more]))
    for way in ("fsdp2", "zero1", "zero2", "zero3")
    for more in ([], ["--offload"])
]


def imports_of(way: list[str]) -> tuple[str, ...]:
    return LIBRARIES if way[0].startswith("zero") else ()


@pytest.mark.in_ci("two ranks")
@pytest.mark.parametrize("sizes", [(2,), (2, 2)], ids=["two ranks", "two machines of two"])
def test_the_prefix_resumes_bit_identically_after_a_kill(
    host: Host, sizes: tuple[int, ...]
) -> None:
    run = Run(host, "prefix", sizes, ["loop.py", "ddp", "--overflow-on", 1])
    host.finish(*run.start_all())
    whole = run.check()
    for machine, command in enumerate(run.start_all("--pause-at", 18)):
        run.kill_when_paused(machine, command)
    host.finish(*run.start_all("--resume"))
    assert run.check() == whole


@pytest.mark.in_ci("fsdp2 --offload")
@pytest.mark.parametrize("way", [pytest.param(["ddp"], id="ddp"), *SHARDED])
def test_joined_machines_end_with_one_model_after_a_kill(host: Host, way: list[str]) -> None:
    run = Run(host, "join", (2, 2), ["loop.py", *way], imports=imports_of(way))
    run.kill_and_resume("--overflow-on", 1)
    # These two offload the weights themselves, so no state is placed on a card.
    run.check(places=[] if way in (["fsdp2", "--offload"], ["zero3", "--offload"]) else ["GPU"])


@pytest.mark.in_ci("two ranks each")
@pytest.mark.parametrize("sizes", [(2, 2), (1, 1)], ids=["two ranks each", "one rank each"])
def test_machines_take_synchronous_steps_through_an_overflow(host: Host, sizes) -> None:
    # A machine of one rank sends the buckets of a wide model during its backward pass.
    wide = ["--width", 1300, "--lr", 0.001] if sizes == (1, 1) else []
    run = Run(host, "listen", sizes, ["loop.py", "ddp", *wide], options=("--sync", "gradients"))
    host.finish(first := run.start(0), run.start(1, "--overflow-on", 0))
    assert "finished 32 synchronous steps" in first.output
    run.check(places=[], expected=["slow-rounds", "the arguments differ"])


@pytest.mark.in_ci("1")
@pytest.mark.parametrize("ranks", [1, 2])
def test_synchronous_steps_keep_their_buffers_off_a_full_card(host: Host, ranks: int) -> None:
    script = ["loop.py", "ddp", "--width", 1300, "--lr", 0.001]
    run = Run(host, "listen", (ranks, ranks), script, options=("--sync", "gradients"))
    host.finish(first := run.start(0, "--card-mib", 70), second := run.start(1))
    assert ["buffers stay in host memory" in each.output for each in (first, second)] == [
        True,
        False,
    ]
    run.check(places=[], expected=["slow-rounds", "the arguments differ"])


@pytest.mark.exhaustive
@pytest.mark.parametrize("way", ["ddp", "fsdp2"])
def test_a_machine_of_two_ranks_receives_the_tensors_that_differ(host: Host, way: str) -> None:
    """Its model is wide enough for a probe of its link, and H is "auto"."""
    run = Run(host, "join", (2, 2), ["loop.py", way, "--freeze", "--width", 1300], options=())
    host.finish(run.start(0), other := run.start(1, "--other-weights"))
    assert "1 frozen tensors differ from the run's" in other.output
    assert (host.folder / "run/links/stages").exists()
    run.check(expected=["different-weights"])


@pytest.mark.parametrize("way", ["prefix", "join"])
@pytest.mark.exhaustive
def test_machines_of_one_card_train_without_any_option(host: Host, way: str) -> None:
    run = Run(host, way, (1, 1), ["loop.py", "ddp", "--steps", 96], options=())
    host.finish(*run.start_all())
    run.check()


@pytest.mark.parametrize("way", ["prefix", "join"])
@pytest.mark.exhaustive
def test_rounds_run_with_their_state_offloaded(host: Host, way: str) -> None:
    options = [*ON_TIME_AND_LATE, "--set", "outer_on=cpu"]
    run = Run(host, way, (2, 2), ["loop.py", "ddp", "--device-id"], options)
    host.finish(*run.start_all())
    run.check(places=["host"])


@pytest.mark.parametrize("way", SHARDED)
@pytest.mark.exhaustive
def test_the_prefix_says_that_sharding_needs_join(host: Host, way: list[str]) -> None:
    run = Run(host, "prefix", (2,), ["loop.py", *way, "--steps", 4], imports=imports_of(way))
    host.finish(command := run.start(0))
    assert "has found nothing to take over" in command.output
    assert len({end["model"] for end in run.ends()}) == 1


@pytest.mark.parametrize(("way", "inside"), [("prefix", "ddp"), ("join", "ddp"), ("join", "fsdp2")])
@pytest.mark.exhaustive
def test_a_nearly_full_card_trains_beside_one_with_room(host: Host, way: str, inside: str) -> None:
    host.cards(2, 2)  # Machines that shared real cards would fill each other's.
    run = Run(host, way, (2, 2), ["loop.py", inside, "--width", 1024, "--device-id"])
    host.finish(run.start(0, "--free-mib", 4), run.start(1))
    run.check(places=["GPU", "host"])


@pytest.mark.exhaustive
def test_a_machine_of_eight_ranks_trains_with_one_of_one(host: Host) -> None:
    run = Run(host, "join", (8, 1), ["loop.py", "fsdp2", "--device-id"])
    host.finish(run.start(0, "--overflow-on", 7), run.start(1))
    run.check()
