"""One port: a listener serves a folder on gRPC, and other machines use it as their store.

messages.py defines what travels, and access.py who may connect. listener.py is one end. The other
is store.py, with its connection.py and the view.py from which it answers most calls.

switchboard.py shares that port with the connections between training processes, whose encryption
is in stream.py.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from thinwire.base.encryption import read_key_file
from thinwire.base.location import locate
from thinwire.base.store import EncryptedStore, Store, open_backend, open_store
from thinwire.base.traffic import CountedStore, Traffic
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import SCHEME, Address
from thinwire.transport.listener.messages import Follow


@contextmanager
def loading_grpc() -> Iterator[None]:
    """Prepares the import of gRPC in a `with` block; raises a ConfigError if it is missing."""
    # gRPC reads these once. base/forks.py does what a fork needs, and we report failures ourselves.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    # Its own resolver, c-ares, knows nothing of nsswitch.conf, and so of names such as `pc.local`.
    os.environ.setdefault("GRPC_DNS_RESOLVER", "native")
    try:
        yield
    except ImportError as error:
        raise ConfigError(f'a port needs gRPC ({error}): pip install "grpcio>=1.76"') from error


def open_place(
    where: str | Path,
    options: Mapping[str, Any] | None = None,
    key: str | Path | None = None,
    follow: Follow | None = None,
    traffic: Traffic | None = None,
    is_own: bool = False,
) -> Store:
    """Returns the store at "thinwire://host:port", or else what `open_store` returns.

    Args:
        where: a folder or a URL.
        options: for fsspec.
        key: a key file; a port needs one.
        follow: what a listener sends without being asked.
        traffic: counts the bytes of all calls.
        is_own: whether the listener runs on this machine, so that no byte crosses a link.

    Raises:
        ConfigError: it cannot be opened, or the key is missing.
    """
    place = locate(where)
    if not (isinstance(place, str) and place.startswith(SCHEME)):
        if traffic is None:
            return open_store(where, options, key)
        counted = CountedStore(open_backend(where, options), traffic, isinstance(place, Path))
        return counted if key is None else EncryptedStore(counted, read_key_file(key))
    address = Address.of(place)
    if options:
        raise ConfigError(f"{address} is a port, and takes no options; leave them out")
    if key is None:
        raise ConfigError(f"{address} needs the listener's key file: give key=, or --key")
    with loading_grpc():
        from thinwire.transport.listener.store import PortStore
    shared = read_key_file(key)
    return EncryptedStore(PortStore(address, shared, follow, traffic, is_own), shared)
