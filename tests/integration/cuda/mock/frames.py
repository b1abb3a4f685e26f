"""Lets thinwire take the mock's calls for torch's, since on a real card they would be C++."""

from __future__ import annotations

from types import ModuleType


def install(module: ModuleType) -> None:
    module.LIBRARY_PACKAGES += (__name__.partition(".")[0],)
