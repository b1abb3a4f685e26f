"""The hub: asynchronous training over the internet; workers join and leave as they like.

The hub is stable and frozen: it keeps working, but gets no new features.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from thinwire.errors import ConfigError

# Set before gRPC is loaded, which reads it once: in Python its own fork handlers do nothing but
# print a line each time. `base/forks.py` does what a fork needs.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# Names resolve as in other programs, and not by gRPC's c-ares.
os.environ.setdefault("GRPC_DNS_RESOLVER", "native")


@contextmanager
def needs_grpc() -> Iterator[None]:
    """Turns an ImportError in a `with` block into an error that names what to install.

    Raises:
        ConfigError: gRPC or protobuf is not installed.
    """
    try:
        yield
    except ImportError as error:
        raise ConfigError(
            f"a hub needs gRPC and protobuf ({error}): "
            'pip install "grpcio>=1.86.1" "protobuf>=7.35.1" prometheus-client'
        ) from error


def is_hub_state(folder: Path) -> bool:
    """Returns whether a hub keeps its state in this folder; this needs no gRPC."""
    return any(folder.glob("journal-*.twj"))
