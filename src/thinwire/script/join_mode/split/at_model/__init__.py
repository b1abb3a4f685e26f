"""Splits a step where the script calls its model, so that the script sees its whole batch.

Every machine has the whole batch, and computes its *rows* of each call of the model: those of its
share of the samples. The script gets whole outputs, computes the whole loss, and passes back a
gradient for all rows. Each machine continues the backward pass with its own.

    loop.py       reads a loop's source, to find out whether it can tell a part from a batch
    conditions.py  finds the code that runs only in some steps
    rows.py       the rows of a call's arguments
    state.py      undoes what a forward pass does to a module and to the random generators
    dropout.py    switches dropout off while a call is checked
    check.py      checks once that a call's parts add up to the whole call
    traces.py     finds what a call keeps of its rows, and whether its shapes follow their values
    checks.py     runs that check for each kind of call, and keeps the results
    call.py       one split call: its outputs, and what is needed to repeat any machine's rows
    peers.py      connects the calls to the other machines
    splitter.py   decides which calls are split, and keeps those of the current step

Read splitter.py first.
"""
