"""`thinwire.connect`: synchronous steps for a loop that calls them itself. It patches nothing.

run.py        the public calls, and the checks of their order; start here
session.py    what those calls do once there is a listener; it calls the `Stepper`
loops.py      the loops over steps and batches, in which a newcomer finds its position
replica.py    the loop's state, in the form that other machines receive
rng.py        the global generators: equal on all machines, except while each computes its share
sidecar.py    a launcher for a program that `thinwire run` has not started
export.py     reads the model from a stored state
"""
