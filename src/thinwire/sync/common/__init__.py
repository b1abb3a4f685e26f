"""Utilities that `thinwire.connect` and the patches of `thinwire run` share.

options.py    the options that a launcher passes to its machine's training process
start.py      creates the machine's stepper from those options
estimator.py  what a step would cost on several machines
batches.py    the checksum by which machines compare their batches
carried.py    finds a state that a model carries between batches, such as an RNN's
entries.py    a model and an optimizer, as entries of a state that is sent or stored
objects.py    the user's objects, as the state that a joining machine receives
wrappers.py   finds the optimizer behind a wrapper of Accelerate or Fabric
memory.py     checks that the GPU has room for the gradient buffers
skips.py      lets any optimizer skip a step whose gradient is not finite
catch_up.py   follows a script through the steps that the run has taken without it
held_output.py  holds back the checkpoints and metrics that it writes meanwhile
interrupts.py holds Ctrl-C and SIGTERM back until a step is complete
step_log.py   writes the file of --log
"""
