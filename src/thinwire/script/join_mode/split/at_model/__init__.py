"""Splits a step where the script calls its model, so that the script sees its whole batch.

Every machine has the whole batch, and computes its *rows* of each call of the model: those of its
share of the samples. The script gets whole outputs, computes the whole loss, and passes back a
gradient for all rows. Each machine continues the backward pass with its own.

    rows.py        the rows of a call's arguments
    state.py       undoes what a forward pass does to a module and to the random generators
    dropout.py     switches dropout off while a call is checked
    hooks.py       finds the forward hooks that would see only a part
    check.py       checks once that a call's parts add up to the whole call
    traces.py      finds what a call keeps of its rows, and whether its shapes follow their values
    checks.py      runs that check for each kind of call, and keeps the results
    call.py        one split call, and what is needed to repeat any machine's rows
    outputs.py     the tensors that stand for its whole outputs
    rules.py       the operators that run on a machine's own rows of those tensors
    scalars.py     the sums over all rows, which a backward pass does not wait for
    extensions.py  notices C++ code that would read those tensors directly
    notes.py       carries their rows between the machines, by peers.py
    costs.py       finds what keeps this way from gaining time
    splitter.py    decides which calls are split, and keeps those of the current step

Read splitter.py first.
"""
