"""The protocol of join mode with local steps. It knows no script, loader or trainer.

Each subpackage imports only the subpackages listed above it:

    state/    a run's members, its position in the data, and its last round
    model/    how the global model gets to a machine that lacks it
    rounds/   rounds over a store; start with protocol.py

A *manifest* is the stored list of the updates that count in a round. To *post* an update is to
write it to the store, and to *replay* a round is to apply its stored updates without taking part.
A *stage* sets H, the overlap and a limit on the density, from some round on.

The protocol is given its clock, threads and store, so tests/integration/simulator runs this code.
"""
