"""`thinwire.connect`: synchronous steps for a loop that calls them, without patching torch.

run.py           the public calls, and the checks of their arguments; start here
iterations.py    what happens before and after each iteration of the loop
loops.py         the loops over steps, batches and epochs, in which a newcomer finds its position
session.py       what the calls do once there is a listener; it calls the `Stepper`
agreement.py     keeps the machines at one batch and one learning rate, and ends them together
accumulation.py  tracks a gradient that several batches add up to
axes.py          finds the samples in a batch, and cuts it
metrics.py       reads the metrics of `all_reduce`, and finds counts among them
results.py       turns the results of `map` into plain data, and back
replica.py       the loop's state, in the form that other machines receive
variables.py     the loop's own variables: `Variables`, and the warning about all others
rng.py           the global generators: equal on all machines, except while each computes its share
resume.py        chooses the state that an interrupt stores
sidecar.py       a launcher for a program that `thinwire run` has not started
export.py        reads the model from a stored state
"""
