"""Which checkpoints a run takes."""

import pytest

from thinwire.base.store import FolderStore
from thinwire.coordination.membership.origin import Origin, OriginCheck
from thinwire.coordination.store.driver import Driver
from thinwire.errors import ConfigError

NONE = Origin()
OWN = Origin("00000007")
OLD = Origin("old")
PLAIN = Origin(is_plain=True)


@pytest.mark.parametrize(
    ("starts", "in_rounds", "name"),
    [
        ([(0, NONE), (1, OWN)], None, OWN.name),
        ([(0, NONE), (1, OLD)], None, None),
        ([(0, NONE), (1, PLAIN)], None, None),
        ([(0, OLD), (1, NONE)], None, "old"),
        ([(0, OLD), (1, Origin("older"))], None, None),
        ([(0, PLAIN), (1, PLAIN)], None, OWN.name),
        ([(1, NONE), (0, OLD)], None, "old"),
        ([(0, NONE), (0, OLD)], None, "old"),
        ([(0, NONE), (1, NONE), (0, OLD)], None, None),
        ([(0, NONE), (1, NONE), (1, PLAIN)], None, OWN.name),
        # Earlier releases have stored these runs.
        ([(0, NONE), (1, OLD)], "old", "old"),
        ([(0, NONE), (1, OLD)], "", "old"),
        ([(0, OLD)], "other", None),
    ],
)
def test_the_last_start_gets_the_runs_name_or_is_refused(tmp_path, starts, in_rounds, name):
    drive = Driver(FolderStore(tmp_path), 0).drive
    *earlier, last = (OriginCheck(m, 0, 7, None, lambda: in_rounds).admit(o) for m, o in starts)
    for each in earlier:
        drive(each)
    if name is None:
        with pytest.raises(ConfigError, match="a checkpoint of another run"):
            drive(last)
    else:
        assert drive(last) == name
