"""The mock refuses what a card would, and computes what a card would."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.cuda.host import CARDS, PATIENCE, Command, Host, python, torchrun

pytestmark = pytest.mark.skipif(CARDS == "real", reason="tests the mock")
PROGRAMS = Path(__file__).with_name("mock_programs.py")


def start(host: Host, program: str, ranks: int = 1, **variables: str) -> Command:
    launcher = torchrun(ranks) if ranks > 1 else [python()]
    return host.start([*launcher, PROGRAMS, program], *host.cards(ranks), **variables)


@pytest.mark.parametrize(
    ("program", "ranks", "reason"),
    [
        ("host_address_in_an_operation", 1, "add was given a host address"),
        ("host_address_in_a_fused_optimizer", 1, "_fused_sgd_ was given a host address"),
        ("host_address_in_a_triton_kernel", 1, "group_of was given a host address"),
        ("host_address_in_a_table", 1, "a table of parameters was given a host address"),
        ("host_address_in_a_collective", 2, "all-reduce was given an address that is not on"),
        ("kernel_that_is_not_computed", 1, "a kernel was launched that the mock does not compute"),
        ("thread_on_the_card_of_another_rank", 2, "a second context on cuda:0"),
        ("collectives_of_other_kinds", 2, "collectives do not match"),
        ("collectives_of_other_sizes", 2, "collectives do not match"),
        ("collectives_of_other_types", 2, "collectives do not match"),
    ],
)
def test_what_a_card_refuses_fails_a_test(host: Host, program: str, ranks: int, reason: str):
    with pytest.raises(AssertionError):
        host.finish(start(host, program, ranks))
    assert reason in host.refused()[0]


def test_without_exclusive_mode_a_card_takes_a_second_context(host: Host) -> None:
    host.finish(start(host, "thread_on_the_card_of_another_rank", 2, MOCK_CUDA_EXCLUSIVE="0"))
    assert host.refused() == []


def test_nccl_refuses_two_ranks_on_one_card_in_any_mode(host: Host) -> None:
    assert start(host, "ranks_on_one_card", 2, MOCK_CUDA_EXCLUSIVE="0").process.wait(PATIENCE)
    assert "are on the same card" in host.refused()[0]


def test_more_memory_than_the_card_has_is_refused(host: Host) -> None:
    host.finish(start(host, "more_than_the_card_has", MOCK_CUDA_MIB="80"))
    with pytest.raises(AssertionError, match=r"(?s)free MiB: 39.*CUDA out of memory"):
        host.finish(start(host, "more_than_the_card_has", MOCK_CUDA_MIB="79"))


def test_collectives_give_the_results_of_gloo(host: Host) -> None:
    host.finish(start(host, "collectives", 3))


def test_a_rank_continues_while_its_collective_waits(host: Host) -> None:
    host.finish(start(host, "collective_that_waits", 2))


def test_copies_are_counted_in_both_directions(host: Host) -> None:
    host.finish(start(host, "copies"))


@pytest.mark.exhaustive
def test_interpreted_kernels_pass_the_self_check_in_the_memory_of_a_card(host: Host) -> None:
    host.finish(start(host, "interpreted_kernels", MOCK_CUDA_INTERPRET="1"))
