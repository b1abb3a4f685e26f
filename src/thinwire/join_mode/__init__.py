"""The protocol of join mode. It knows no script, loader or trainer; script/joined/ adapts those.

Each room imports only those above it:

    machine/      which machine this is, and the channel to its launcher
    plans/        who takes what from which step on, and whom a round waits for
    state/        what a machine knows of its run: its phases, its position, its last round
    membership/   who is there, and who begins together
    model/        how the global model gets to a machine that lacks it
    rounds/       local steps with rounds over a store; start with protocol.py

Nothing here touches a clock, a socket or a file of its own, so tests/simulator runs this very code.
"""
