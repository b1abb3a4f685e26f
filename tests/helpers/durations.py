"""Prints the slowest tests of pytest's XML reports: `python -m tests.helpers.durations FILE...`."""

import sys
from xml.etree import ElementTree

MIN_SECONDS = 15

if __name__ == "__main__":
    cases = [case for file in sys.argv[1:] for case in ElementTree.parse(file).iter("testcase")]
    seconds = {f"{c.get('classname')}::{c.get('name')}": float(c.get("time")) for c in cases}
    print(f"{sum(seconds.values()):5.0f}  all {len(seconds):,} tests")
    for name in sorted(seconds, key=seconds.get, reverse=True):
        if seconds[name] >= MIN_SECONDS:
            print(f"{seconds[name]:5.0f}  {name.removeprefix('tests.')[:140]}")
