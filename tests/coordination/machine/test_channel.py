"""A launcher reads the status that its script has written last."""

from contextlib import closing

from thinwire.coordination.machine.channel import STATUS_BYTES, FolderChannel, Status


def test_a_short_status_can_follow_a_long_one(tmp_path) -> None:
    with closing(FolderChannel(tmp_path)) as script:
        for text in ("x" * 2 * STATUS_BYTES, "x"):
            script.report(Status(warnings={"name": text}))
            assert FolderChannel(tmp_path).status().warnings == {"name": text}
