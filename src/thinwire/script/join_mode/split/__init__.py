"""Splits a script's steps: all machines take them, and each computes a part of every step.

A *part* is one machine's portion of a step, and a *cut* says what is divided: the samples of a
batch, or the micro-batches of a gradient accumulation *window*. A *term* is one sum or mean in the
loss, and its *divisor* is the count that it is divided by. A *note* is a short list of numbers that
the machines exchange during a step.

    cuts.py       chooses what is split, or says why nothing can be
    modules.py    finds modules that need the samples of a batch together
    choice.py     decides whether the machines of a new run split, and logs that
    graph.py      reads the end of a loss's autograd graph
    coupling.py   probes that graph for a loss that needs the samples together
    terms.py      finds the loss's sums and means
    divisors.py   weights a part by the divisors of those sums and means
    shares.py     weights each term by its share of the divisors, if one weight is not enough
    identities.py tells terms apart, if only some parts have them
    values.py     gives the script the loss of the whole step
    reads.py      does the same if the script reads its loss before the backward pass
    scalars.py    assembles the whole step's loss, even from parts with different terms
    addends.py    finds each term's contribution to the loss
    decisions.py  detects a script that makes decisions based on its loss
    script_frames.py  the script's stack frames, and their scalar tensors
    methods.py    lets `reads` and `addends` see a script's scalars
    other_parts.py  asks the other machines for their divisors and losses
    part.py       the part of a step that one machine computes
    counts.py     finds out how a loop uses a counter
    at_model/     splits the calls of the model instead, if the script looks at its batch
    splitter.py   tracks what this process splits, and the parts that the script receives
    batches.py    cuts the batches of one sweep; script/libraries/windows/ assigns micro-batches
    whole_steps.py  keeps the first batches whole, so that a whole step can be timed

Read splitter.py first.
"""
