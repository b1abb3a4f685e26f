"""Membership and work plans in join mode, for both synchronous steps and local steps.

Each subpackage imports only the subpackages listed above it:

    store/        the layout of a run's store, and the calls by which a protocol reads and writes it
    machine/      this machine's identity, and the channel to its launcher
    plans/        each machine's share of the work, and which machines an exchange waits for
    state/        the trainings and phases of a run
    membership/   which machines are present, and which of them begin together

A *store* is the folder, object store or listener through which the machines share a run. A
*launcher* is the `thinwire run` process of one machine, and its *heartbeat* is the status that it
publishes in the store. A step is *split* if each machine computes a part of its gradient.

This package knows nothing about scripts, loaders or trainers; `thinwire.script.join_mode` adapts
them. Its clock, threads and store are passed in, so tests/integration/simulator can run this code.
"""
