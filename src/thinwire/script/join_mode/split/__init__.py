"""Splits a script's steps: all machines take them, and each computes a part of every one.

    cuts.py       chooses what is split, or says why nothing can be
    modules.py    finds modules that need the samples of a batch together
    choice.py     decides whether the machines of a new run split, and logs that
    graph.py      reads the end of a loss's autograd graph
    coupling.py   asks that graph whether the loss needs the samples together
    terms.py      finds the loss's sums and means
    divisors.py   weighs a part by what those divide by
    shares.py     and by the other parts' divisors, where one weight does not suffice
    identities.py tells terms apart, if only some parts have them
    values.py     gives the script the loss of the whole step
    reads.py      also if it reads that before the backward pass
    scalars.py    puts such a loss together, also from parts with different terms
    addends.py    what each term adds to that loss
    decisions.py  finds a script that decides by it
    script_frames.py  the script's running calls, and their scalars
    methods.py    lets `reads` and `addends` see a script's scalars
    others.py     asks the other machines for their divisors and losses
    part.py       what one machine computes of a step
    counts.py     finds a loop that counts the samples which it receives
    figures.py    and one that computes a figure from its part
    splitter.py   follows what this process splits, and the parts that the script receives
    batches.py    cuts the batches of one pass; script/libraries/windows/ deals micro-batches
    timer.py      times this machine's steps, and derives the time of a whole step

Read splitter.py first.
"""
