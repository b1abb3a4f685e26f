"""Finds the address at which a listener answers, and says why none does."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from thinwire.base.warning import log_warning
from thinwire.cli.addresses import ip_of, is_neighbour
from thinwire.cli.interfaces import resolved_soon
from thinwire.errors import ConfigError
from thinwire.transport.listener import open_place
from thinwire.transport.listener.address import Address

EXPLAIN_AFTER = 6.0
"""Seconds without an answer after which the log says what was tried."""
HEAD_START = 0.5
"""Seconds for which an answer waits for one from an address that is named earlier."""
RETRY_INTERVAL = 0.5
POLL_INTERVAL = 0.02
NO_ANSWER = "no answer"


class _Caller:
    """Calls one address from a thread, until it answers or `done` is set.

    Attributes:
        has_answered: whether a listener with the key is there.
        failure: why the last call has failed; "" while the first is under way.
        refusal: the error if a listener is there that this machine cannot use.
    """

    def __init__(
        self, address: Address, key: Path, done: threading.Event, is_deputy: bool = False
    ) -> None:
        self._is_deputy = is_deputy
        self.address = address
        self.has_answered = False
        self.failure = ""
        self.refusal: ConfigError | None = None
        self._store = open_place(str(address), key=key)
        self._done = done
        threading.Thread(target=self._call, name="thinwire-reach", daemon=True).start()

    def _call(self) -> None:
        while not self._done.is_set():
            try:
                names = self._store.names("machines")
                if self._is_deputy and "deputy" not in names:
                    raise ConnectionError("it does not serve the run")
            except ConfigError as error:
                self.refusal = error
                self.failure = "another listener"
                return
            except OSError as error:
                self.failure = self._store.explain(error)
                self._done.wait(RETRY_INTERVAL)
            else:
                self.has_answered = True
                return


def find_listener(
    addresses: Sequence[Address], key: Path, timeout: float, deputies: Sequence[Address] = ()
) -> Address:
    """Calls all addresses at once, and returns one at which the listener answers.

    Args:
        addresses: the likeliest first.
        key: the listener's key file.
        timeout: the seconds for which it keeps trying; with 0 it gives up in place of a log line.
        deputies: peer ports that may serve the run instead. One that does so is returned, too.

    Raises:
        ConfigError: none answers in time, or the listener there has another key.
    """
    done = threading.Event()
    try:
        callers = [_Caller(each, key, done) for each in addresses]
        others = [_Caller(each, key, done, is_deputy=True) for each in deputies]
        return _await_answer(callers, others, timeout)
    finally:
        done.set()


def _await_answer(
    callers: Sequence[_Caller], deputies: Sequence[_Caller], timeout: float
) -> Address:
    began = time.monotonic()
    answered_at = None
    has_explained = False
    everyone = [*callers, *deputies]
    while True:
        time.sleep(POLL_INTERVAL)
        waited = time.monotonic() - began
        if answered := [each for each in everyone if each.has_answered]:
            answered_at = answered_at or waited
            earlier = everyone[: everyone.index(answered[0])]
            if all(each.failure for each in earlier) or waited > answered_at + HEAD_START:
                return answered[0].address
            continue
        if waited < EXPLAIN_AFTER and not all(each.failure for each in everyone):
            continue
        for each in callers:
            if each.refusal is not None:
                raise each.refusal
        if waited >= timeout:
            raise ConfigError(f"the listener cannot be reached {_account(callers)}")
        if not has_explained:
            has_explained = True
            # Machines may start in any order, so the listener need not be there yet.
            is_early = any(_is_refusal(each.failure) for each in callers)
            log_warning(
                "unreachable", "the listener does not answer %s. This machine keeps trying for "
                "%g s", _account(callers), timeout, mild=is_early,
            )  # fmt: skip


def _account(callers: Sequence[_Caller]) -> str:
    tried = ", ".join(f"{each.address.target} ({each.failure or NO_ANSWER})" for each in callers)
    # A refusal has come from a machine, so that address says the most.
    telling = next((each for each in callers if _is_refusal(each.failure)), callers[0])
    return f"at {tried}. {likely_cause(telling.address, telling.failure)}"


def _is_refusal(failure: str) -> bool:
    return "refused" in failure.lower()


def likely_cause(address: Address, failure: str) -> str:
    """Returns why a call has probably failed in this way, and the way out."""
    other_address = "give --join HOST:PORT with an address that leads there"
    ip = ip_of(address.host)
    if address.host == "localhost" or (ip is not None and ip.is_loopback):
        return (
            "That address is this machine itself: start the listener or the tunnel here, or "
            f"{other_address}"
        )
    for name in ("grpc_proxy", "https_proxy", "http_proxy"):
        if os.environ.get(name):
            return (
                f"If the listener runs, the proxy in {name} may not pass the call on: add "
                f"{address.host.strip('[]')} to no_proxy"
            )
    # A name server that does not answer looks like a listener that does not.
    if "name has no address" in failure or (ip is None and not resolved_soon(address.host)):
        return f"This machine cannot resolve {address.host}: {other_address}"
    if _is_refusal(failure):
        return (
            "Nothing listens on that port: start the listener. If it runs in a container, or on a "
            f"rented machine, its port may have another number outside: {other_address}"
        )
    if "network is unreachable" in failure.lower():
        version = "" if ip is None else f"IPv{ip.version} "
        return f"This machine has no {version}route there: check its network, or {other_address}"
    if ip is not None and not ip.is_global and not is_neighbour(ip):
        return (
            f"{address.host} is a private address outside this machine's subnets, as inside "
            f"Docker or WSL2, or behind a router: forward the port, and {other_address}"
        )
    return f"The listener's machine is off, or a firewall blocks its TCP port {address.port}"
