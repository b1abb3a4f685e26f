"""Lets CI skip the tests on the mock while nothing has changed that they depend on.

    python tests/integration/cuda/passed.py          exits with 0 if the present files have passed
    python tests/integration/cuda/passed.py store    records that they have

Those files are this folder, the pinned libraries, and each module that handles devices. The tests
on a CPU cover all other modules. This program needs only the standard library.
"""

import hashlib
import re
import sys
from pathlib import Path

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
RECORD = HERE / "passed.sha256"
OF_DEVICES = re.compile(rb"cuda|device|gpu|nccl|triton", re.IGNORECASE)


def fingerprint() -> str:
    modules = (ROOT / "src").rglob("*.py")
    files = [path for path in modules if OF_DEVICES.search(path.read_bytes())]
    files += [path for path in HERE.rglob("*") if path.suffix in (".py", ".c", ".h", ".txt")]
    files += [ROOT / "constraints.txt", ROOT / ".python-version"]
    digest = hashlib.sha256()
    for path in sorted(files):
        digest.update(path.relative_to(ROOT).as_posix().encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()


if __name__ == "__main__":
    if sys.argv[1:] == ["store"]:
        RECORD.write_text(f"{fingerprint()}\n")
    sys.exit(not RECORD.exists() or RECORD.read_text().strip() != fingerprint())
