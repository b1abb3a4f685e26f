"""Private groups over Gloo: the same bits as without a key, and a rank without it is named."""

import pytest

from thinwire.base.encryption import make_key_file
from thinwire.cli.local_group import LocalGroup


@pytest.fixture
def messages():
    def run(N, job, **args):
        with LocalGroup(N, f"tests.transport.ranks.private_jobs:{job}", args) as ranks:
            return list(ranks.messages())

    return run


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.usefixtures("forked_ranks")
def test_rounds_over_gloo_have_the_same_bits_with_a_key(messages, tmp_path):
    make_key_file(tmp_path / "run.key")
    cases = [("qsparse_local_sgd", 40), ("qprsgd_ring", 300_000)]
    said = messages(3, "trains", cases=cases, key=str(tmp_path / "run.key"))
    for preset, d in cases:
        found = [(m["key"], m["digest"]) for m in said if (m["preset"], m["d"]) == (preset, d)]
        assert len(found) == 6
        assert len({digest for _, digest in found}) == 1


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.usefixtures("forked_ranks")
@pytest.mark.parametrize("without", [0, 1])
def test_a_rank_without_a_key_is_named_before_anybody_trains(messages, tmp_path, without):
    make_key_file(tmp_path / "run.key")
    keys = [str(tmp_path / "run.key")] * 2
    keys[without] = None
    said = messages(2, "with_keys", keys=keys)
    errors = {m["rank"]: m["error"] for m in said}
    # Rank 0 receives first; the other may find its connection closed.
    found = ("1: it is encrypted; give this worker", "1: it is not encrypted; give all")[without]
    assert f"from rank {found}" in errors[0]
    assert errors[1]
