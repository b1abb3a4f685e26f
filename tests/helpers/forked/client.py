"""Stands for a forked program: `client.py SOCKET ARGUMENTS` passes on signals and its exit code."""

import marshal
import os
import signal
import socket
import sys
from contextlib import suppress

PASSED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def main() -> None:
    # The listing itself opens a file, which is closed again.
    files = [int(n) for n in os.listdir("/proc/self/fd") if os.path.lexists(f"/proc/self/fd/{n}")]
    network = os.open("/proc/self/ns/net", os.O_RDONLY)
    server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    server.connect(sys.argv[1])
    request = marshal.dumps((sys.argv[2:], dict(os.environ), os.getcwd(), files))

    def pass_on(number: int, _: object) -> None:
        with suppress(ProcessLookupError):
            os.kill(program, number)

    signal.pthread_sigmask(signal.SIG_BLOCK, PASSED)
    socket.send_fds(server, [request], [network, *files])
    program = int(server.recv(16))
    for number in PASSED:
        signal.signal(number, pass_on)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, PASSED)
    code = int(server.recv(16))
    if code < 0:
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    os._exit(code)


if __name__ == "__main__":
    main()
