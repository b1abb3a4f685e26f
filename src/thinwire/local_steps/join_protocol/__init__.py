"""The protocol of join mode with local steps. It knows no script, loader or trainer.

Each part imports only those above it:

    state/    a run's members, its position in the data, and its last round
    model/    how the global model gets to a machine that lacks it
    rounds/   rounds over a store; start with protocol.py

The protocol is given its clock, threads and store, so tests/integration/simulator runs this code.
"""
