"""100,000 altered or random messages against a live hub: each refused, nothing changed, no growth.

The messages and the checks are those of `tests/hub/test_service_fuzz.py`, whose quick slice runs
with every test run.

    python -m bench.hub_fuzz
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from bench import stored
from bench.stored_tables import record
from tests.hub.test_service_fuzz import check_fuzz
from thinwire.kernels import cpu


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--messages", type=int, default=100_000)
    chosen = parser.parse_args()
    cpu.warm()  # As a hub does before it listens: compiling takes memory for good.
    stored.origin()
    with tempfile.TemporaryDirectory(prefix="thinwire-fuzz-") as folder:
        codes, grown = check_fuzz(Path(folder), chosen.messages)
    head = ["messages", "refused", "growth of memory"]
    row = [f"{chosen.messages:,}", f"{codes.total():,}", f"{grown / 1e6:.1f} MB"]
    command = f"python -m bench.hub_fuzz --messages {chosen.messages}"
    record("faults", "fuzz", command, stored.table(head, [row]).splitlines())


if __name__ == "__main__":
    main()
