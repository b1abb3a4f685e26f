"""The lists of cases choose what they name, and cannot go stale unnoticed."""

from __future__ import annotations

import pytest

from tests.helpers.listed_cases import listed

IDS = ["2-Sign()", "12-Sign()", "2-[a]"]


def test_a_pattern_matches_whole_ids_and_only_its_star_is_special() -> None:
    assert listed(["2-Sign()"], IDS, "test") == {"2-Sign()"}
    assert listed(["*-Sign()", "2-[a]"], IDS, "test") == set(IDS)


def test_a_listed_case_that_does_not_exist_fails() -> None:
    with pytest.raises(pytest.fail.Exception, match="test_x lists 'Sign', but its cases are"):
        listed(["2-*", "Sign"], IDS, "test_x")


@pytest.mark.quick("quick")
@pytest.mark.in_ci("slow")
@pytest.mark.parametrize("tier", ["quick", "slow", "exhaustive"])
def test_a_case_gets_the_marks_of_its_list(tier: str, request: pytest.FixtureRequest) -> None:
    marks = {mark.name for mark in request.node.iter_markers()}
    assert ("slow" in marks, "exhaustive" in marks) == (tier != "quick", tier == "exhaustive")
