"""Compares a hub's workers to detect mismatched frozen weights and identical training data."""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import Any

from isal.isal_zlib import crc32

from thinwire.algorithm.serialization.frame import HEADER, address_of
from thinwire.base.files import write_atomically
from thinwire.base.host import Bytes
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.hub.protocol import RejectCode, Rejected
from thinwire.local_steps.runtime.group import warn_of_twins
from thinwire.local_steps.worker.model_files import KNOWN

LOG = logging.getLogger("thinwire.hub")
FILE = "frozen.json"
FILES = "files.json"
"""The file that stores the first worker's model or adapter config, for `thinwire export`."""
MOST = 1024
"""The maximum number of first updates, and of frozen-weight layouts, that a hub remembers."""


class Alike:
    """Compares each worker with the workers that joined before it.

    Args:
        folder: the hub's state folder, which keeps the hashes of frozen weights across restarts.
    """

    def __init__(self, folder: Path) -> None:
        self._file = folder / FILE
        self._firsts: dict[int, str] = {}
        self._frozen: dict[str, list[str]] = {}
        try:
            kept = json.loads(self._file.read_bytes())
            self._frozen = {layout: [values, worker] for layout, (values, worker) in kept.items()}
        except FileNotFoundError:
            pass
        except (OSError, ValueError, TypeError, AttributeError) as error:
            log_warning(
                "damaged-file",
                "%s cannot be read, and the next worker sets it: %s",
                self._file,
                error,
                log=LOG,
            )

    def check_frozen(self, worker: str, frozen: Any) -> None:
        """Rejects a worker whose frozen weights differ from the first worker's.

        Only weights of the same names, shapes and dtypes can be compared.

        Args:
            worker: the worker's name.
            frozen: the worker's hashes of the layout and the values of its frozen weights, or None.

        Raises:
            Rejected: the values of the frozen weights differ.
        """
        if not (isinstance(frozen, list) and len(frozen) == 2):
            return
        layout, values = (str(part)[:64] for part in frozen)
        if layout not in self._frozen and len(self._frozen) < MOST:
            self._frozen[layout] = [values, worker]
            try:
                write_atomically(self._file, json.dumps(self._frozen).encode())
            except (OSError, ConfigError) as error:
                log_warning("cannot-write", "%s cannot be written: %s", self._file, error, log=LOG)
        known, first = self._frozen.get(layout, (values, worker))
        if known != values:
            raise Rejected(
                RejectCode.MODEL,
                f"worker {worker!r} has other frozen weights than worker {first!r}, which joined "
                "first: load the same ones on all workers. If the first worker's were wrong, "
                f"remove {FILE} from the hub's state and start the hub again",
            )

    def keep_files(self, files: Any) -> None:
        """Saves a worker's config files for `thinwire export`, unless some are already saved."""
        file = self._file.with_name(FILES)
        if files and not file.exists():
            try:
                write_atomically(file, json.dumps(files).encode())
            except (OSError, ConfigError) as error:
                log_warning("cannot-write", "%s cannot be written: %s", file, error, log=LOG)

    def note_update(self, worker: str, frame: Bytes) -> None:
        """Warns if a worker's first update is identical to another worker's first update."""
        if address_of(frame).round:
            return
        checksum = crc32(memoryview(frame)[HEADER:])
        if len(self._firsts) < MOST:
            self._firsts.setdefault(checksum, worker)
        warn_of_twins({self._firsts.get(checksum, worker): checksum, worker: checksum}, LOG)


def files_in(folder: Path) -> dict[str, str]:
    """Returns the saved export files by name. Their content was chosen by a worker."""
    try:
        kept = json.loads((folder / FILES).read_bytes())
        return {name: kept[name] for name in KNOWN if isinstance(kept.get(name), str)}
    except (FileNotFoundError, ValueError, AttributeError):
        return {}
