"""Runs the demo's script on one machine of `thinwire run`, behind the demo's link.

    thinwire run --max-bandwidth RATE python -m thinwire.cli.demos.demo.under_thinwire RATE SCRIPT

`--max-bandwidth` slows the traffic with the listener. It lets short bursts through, which would
favor a small gradient. So the gradients pass a `PacedLink` instead, as DDP's do.
"""

from __future__ import annotations

import runpy
import sys
import time
from functools import partial
from unittest.mock import patch

from thinwire.base.traffic import Traffic
from thinwire.cli.demos.demo.paced_link import PacedLink, sleep_until
from thinwire.transport.peers.dialer import Dialer
from thinwire.transport.peers.messages import Call, Connection, Message
from thinwire.transport.peers.tcp import TcpNetwork


class _Uncapped(Traffic):
    """Counts bytes in another `Traffic`, but ignores its bandwidth limit."""

    def __init__(self, counted: Traffic) -> None:
        super().__init__()
        self._counted = counted

    def add(self, sent: int = 0, received: int = 0) -> None:
        self._counted.add(sent, received)


class PacedNetwork(TcpNetwork):
    """Delivers the other machine's messages as late as the link would."""

    def __init__(self, link: PacedLink, dialer: Dialer, traffic: Traffic) -> None:
        super().__init__(dialer, _Uncapped(traffic))
        self._link = link

    def connect(self, call: Call) -> Connection:
        def deliver(message: Message) -> None:
            sleep_until(self._link.arrival(message.due, len(message.data)))
            call.on_message(message._replace(arrived=time.monotonic()))

        return super().connect(call._replace(on_message=deliver))


def main(bandwidth: str, file: str, *arguments: str) -> None:
    """Runs the unchanged script."""
    network = partial(PacedNetwork, PacedLink(float(bandwidth)))
    sys.argv = [file, *arguments]
    with patch("thinwire.sync.common.options.TcpNetwork", network):
        runpy.run_path(file, run_name="__main__")


if __name__ == "__main__":
    main(*sys.argv[1:])
