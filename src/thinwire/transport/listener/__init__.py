"""The listener, which serves a folder over gRPC on one port, as the store of the other machines.

messages.py defines the messages, and access.py decides who may connect. listener.py is the server.
store.py is the client, which uses connection.py, and answers most calls from the names in view.py.

switchboard.py shares that port with the connections between training processes, whose encryption
is in stream.py. Both kinds of connection begin with the TLS login of login.py.

A *session* is one client's authenticated stream of messages, which uses one or more TCP connections
(*lanes*). A client *follows* a folder by subscribing to its changes, and keeps the folder's names
in a local *view*. A *deputy* is another machine's port that stands in for the listener.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from thinwire.base.encryption import read_key_file
from thinwire.base.location import locate
from thinwire.base.store import EncryptedStore, Store, open_backend, open_store
from thinwire.base.traffic import CountedStore, Traffic
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import SCHEME, Address, Deputy
from thinwire.transport.listener.messages import Follow


@contextmanager
def loading_grpc() -> Iterator[None]:
    """Prepares the import of gRPC in a `with` block; raises a ConfigError if it is missing."""
    # gRPC reads these variables once. base/forks.py handles forks, and thinwire reports failures.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    # gRPC's own resolver, c-ares, ignores nsswitch.conf, so it misses names such as `pc.local`.
    os.environ.setdefault("GRPC_DNS_RESOLVER", "native")
    try:
        yield
    except ImportError as error:
        raise ConfigError(
            f'a listener and its clients need gRPC ({error}): pip install "grpcio>=1.86.1"'
        ) from error


def open_place(
    where: str | Path,
    options: Mapping[str, Any] | None = None,
    key: str | Path | None = None,
    follow: Follow | None = None,
    traffic: Traffic | None = None,
    is_own: bool = False,
    deputy: Callable[[], Deputy | None] | None = None,
) -> Store:
    """Opens a listener's store for "thinwire://host:port", and otherwise acts like `open_store`.

    Args:
        where: a folder or a URL.
        options: the storage options for fsspec.
        key: the path of a key file, which is required for a listener's store.
        follow: the changes and objects that a listener pushes without being asked.
        traffic: counts the bytes of all calls.
        is_own: whether the listener runs on this machine, so that no byte crosses a link.
        deputy: returns the port that serves the run instead of the listener's, if any.

    Raises:
        ConfigError: the store cannot be opened, or the key is missing.
    """
    place = locate(where)
    if not (isinstance(place, str) and place.startswith(SCHEME)):
        if traffic is None:
            return open_store(where, options, key)
        counted_store = CountedStore(open_backend(where, options), traffic, isinstance(place, Path))
        return counted_store if key is None else EncryptedStore(counted_store, read_key_file(key))
    address = Address.of(place)
    if options:
        raise ConfigError(f"{address} is a listener, and takes no options; leave them out")
    if key is None:
        raise ConfigError(f"{address} needs the listener's key file: give key=, or --key")
    with loading_grpc():
        from thinwire.transport.listener.store import PortStore
    shared_key = read_key_file(key)
    return EncryptedStore(
        PortStore(address, shared_key, follow, traffic, is_own, deputy), shared_key
    )
