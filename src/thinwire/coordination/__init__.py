"""Membership and work plans in join mode, for both synchronous steps and local steps.

Each part imports only those above it:

    store/        the layout of a run's store, and the calls by which a protocol reads and writes it
    machine/      this machine's identity, and the channel to its launcher
    plans/        each machine's share of the work, and which machines an exchange waits for
    state/        the trainings and phases of a run
    membership/   which machines are present, and which of them begin together

This package knows no script, loader or trainer; `thinwire.script.join_mode` adapts those. It is
given its clock, threads and store, so tests/integration/simulator runs this code.
"""
