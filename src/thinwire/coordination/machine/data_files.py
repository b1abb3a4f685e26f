"""Checksums of the files that a script has read before its first step, for a run with `--hosts`.

program.py covers the small text files, on all machines. Other files may differ for good reasons
between machines that the user has set up, but a host must have the inputs of the user's machine.
"""

from __future__ import annotations

import os
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from isal.isal_zlib import crc32

MAX_FILES = 200
BLOCK_BYTES = 1 << 17
MAX_BLOCKS = 256
"""Of a larger file, this many evenly spaced blocks are read."""


def checksums_of(files: Mapping[str, Path]) -> dict[str, str]:
    """Returns the checksum of each file among some paths, by the same names."""
    checksums: dict[str, str] = {}
    for name, file in files.items():
        with suppress(OSError, zipfile.BadZipFile):
            if len(checksums) < MAX_FILES and file.is_file():
                checksum = 0
                for piece in _pieces(file):
                    checksum = crc32(piece, checksum)
                checksums[name] = f"{checksum:08x}"
    return checksums


def _pieces(file: Path) -> Iterator[bytes]:
    if zipfile.is_zipfile(file):
        # torch and NumPy store arrays in archives, whose times and IDs differ between two saves.
        with zipfile.ZipFile(file) as archive:
            members = (m for m in archive.infolist() if not m.filename.endswith("serialization_id"))
            yield from (member.CRC.to_bytes(4, "little") for member in members)
        return
    size = os.path.getsize(file)
    yield size.to_bytes(8, "little")
    with file.open("rb") as stream:
        for start in range(0, size, max(BLOCK_BYTES, size // MAX_BLOCKS)):
            stream.seek(start)
            yield stream.read(BLOCK_BYTES)
