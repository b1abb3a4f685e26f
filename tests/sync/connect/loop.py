"""Runs a program that calls `connect`, with steps that wait for a test, and that can be killed.

    python loop.py PROGRAM [ARGUMENTS]

Its twelfth step, or that of TEST_AWAITS_AT, waits until so many machines are there as TEST_AWAITS
says, or a file "go" is.
With TEST_DIES, the process is killed in that step of its own, amid its share.
With TEST_SLOW_LINK, a group begins with the fewest bits that it may take.
"""

import os
import runpy
import signal
import sys
import time
from pathlib import Path

from thinwire.algorithm.waits import Wait
from thinwire.sync.connect.replica import LoopReplica
from thinwire.sync.connect.session import Session
from thinwire.sync.costs.estimates import StepCosts
from thinwire.sync.harm.guard import Guard
from thinwire.sync.membership import leader


def install(awaits: int = 0, dies: int = 0) -> None:
    assign_share = Session.assign_share
    steps = 0
    LoopReplica.costs = lambda self, machines: StepCosts(3600.0, Wait(), 128)

    def paced(session, cut, data):
        nonlocal awaits, steps
        steps += 1
        if steps == dies:
            time.sleep(0.3)  # Otherwise it may die with the last step's messages unsent.
            os.kill(os.getpid(), signal.SIGKILL)
        if session.manager.member.machines >= awaits or Path("go").exists():
            awaits = 0
        if awaits and steps >= int(os.environ.get("TEST_AWAITS_AT", "12")):
            Path("waits").touch()
            time.sleep(0.3)
            for _ in range(600):
                view = session._channel.view()
                arrived = sum(bool(peer.trains) for peer in view.peers.values())
                if arrived + 1 >= awaits or view.stop or view.wants_model or Path("go").exists():
                    break
                time.sleep(0.1)
        # Without times, no busy host changes the bits or the shares.
        session._replica.estimator.times.steps.clear()
        return assign_share(session, cut, data)

    Session.assign_share = paced


if __name__ == "__main__":
    install(int(os.environ.get("TEST_AWAITS", "0")), int(os.environ.get("TEST_DIES", "0")))
    if "TEST_SLOW_LINK" in os.environ:
        leader.width_of_step = lambda bits, step: bits
        Guard.min_bits = 1
        StepCosts.waits = lambda self, *_: {1: 0}
    sys.argv = sys.argv[1:]
    runpy.run_path(sys.argv[0], run_name="__main__")
