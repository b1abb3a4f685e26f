"""What `thinwire.connect` and the patches of `thinwire run` both use.

options.py    the options that a launcher passes to its machine's training process
batches.py    cuts a loader's batch into shares
objects.py    the user's objects, as the state that a joining machine receives
memory.py     checks that the GPU has room for the gradient buffers
skips.py      lets any optimizer skip a step whose gradient is not finite
step_log.py   writes the file of --log
"""
