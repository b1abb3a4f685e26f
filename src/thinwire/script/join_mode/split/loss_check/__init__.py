"""Checks that a loss has the same gradient for a part of a batch, whatever the other part is.

Only then do the parts' gradients add up to the batch's, so that the loader may cut the batch. The
script's code cannot run again, so its *head* is recorded instead: the tensor operations between the
model's last layers and the loss. The operations that lead from the batch to a model are a head,
too. at_model/check.py covers what happens inside a model.

    head.py       the operations of a head, which can be repeated with other inputs
    tape.py       records them
    parts.py      divides a head's inputs into two parts, and varies one
    check.py      repeats a head with other values in one part, and compares the other's gradient
    optional.py   reads the functions that compute a loss, for terms that only some steps have
    checks.py     decides when to record, and runs the check once for each kind of loss

Read checks.py first.
"""
