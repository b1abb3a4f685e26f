"""A filesystem of fsspec that behaves as s3fs does, in this process, and can fail on purpose.

It remembers listings unless told otherwise, lists nothing for a folder that is empty, has no
folders but names with a slash, answers a refused creation with an OSError, and counts requests as
S3 bills them. Its `rm` reads a path as a pattern.
"""

from __future__ import annotations

import errno
import threading
import time
from collections import Counter
from collections.abc import Callable
from fnmatch import fnmatchcase
from typing import Any, ClassVar

from fsspec.spec import AbstractFileSystem


class LikeS3(AbstractFileSystem):
    """Objects by key; `trouble` is called before each request, and may raise or take a while."""

    protocol = "likes3"
    cachable = False
    objects: ClassVar[dict[str, bytes]] = {}
    requests: ClassVar[Counter[str]] = Counter()
    trouble: ClassVar[Callable[[str, str], None]] = staticmethod(lambda kind, key: None)
    latency: ClassVar[float] = 0.0
    honours_create: ClassVar[bool] = True
    _lock: ClassVar[Any] = threading.Lock()

    @classmethod
    def start(cls, latency: float = 0.0) -> None:
        """Begins with an empty store."""
        cls.objects.clear()
        cls.requests.clear()
        cls.trouble = staticmethod(lambda kind, key: None)
        cls.latency, cls.honours_create = latency, True

    def _ask(self, kind: str, path: str) -> str:
        key = self._strip_protocol(path)
        with self._lock:
            self.requests[kind] += 1
        time.sleep(self.latency)
        type(self).trouble(kind, key)
        return key

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **_: Any) -> None:
        key = self._ask("PUT", path)
        with self._lock:
            if mode == "create" and key in self.objects and self.honours_create:
                raise OSError(errno.EINVAL, "At least one of the pre-conditions did not hold")
            self.objects[key] = bytes(value)

    def cat_file(self, path: str, start: Any = None, end: Any = None, **_: Any) -> bytes:
        if start is None and end is None:
            self._ask("HEAD", path)
        key = self._ask("GET", path)
        if key not in self.objects:
            raise FileNotFoundError(path)
        return self.objects[key][start:end]

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        key = self._strip_protocol(path).rstrip("/")
        found: list[str] | None = self.dircache.get(key, None)
        if found is None:
            self._ask("LIST", path)
            inside = [k[len(key) + 1 :] for k in list(self.objects) if k.startswith(f"{key}/")]
            found = self.dircache[key] = sorted({f"{key}/{name.split('/')[0]}" for name in inside})
        if not found:
            raise FileNotFoundError(path)
        kinds = ("file" if name in self.objects else "directory" for name in found)
        infos = [{"name": name, "type": kind} for name, kind in zip(found, kinds, strict=True)]
        return infos if detail else list(found)

    def invalidate_cache(self, path: str | None = None) -> None:
        self.dircache.clear()

    def rm_file(self, path: str) -> None:
        self.objects.pop(self._ask("DELETE", path), None)

    def rm(self, path: str, recursive: bool = False, maxdepth: Any = None) -> None:
        key = self._ask("DELETE", path)
        gone = [k for k in list(self.objects) if fnmatchcase(f"{k}/", f"{key}/*")]
        if not gone:
            raise FileNotFoundError(path)
        for k in gone:
            del self.objects[k]
