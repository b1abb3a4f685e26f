"""Splits a script's steps: all machines take them, and each computes a part of every step.

    splitter.py   follows the parts that the script receives, and their backward passes
    step.py       what the script has done for one gradient
    part.py       the part of a step that one machine computes
    ways.py       the ways to split a step, behind one interface
    at_model/     the default way, which splits the calls of the model
    choice.py     chooses among the ways; policy.py has the run's rules, and log.py the messages
    cuts.py       chooses what a step is divided into: samples or micro-batches
    modules.py    finds the layers that limit a cut, such as BatchNorm
    batches.py    cuts the batches of one sweep; script/libraries/windows/ assigns micro-batches
    whole_steps.py  keeps the first batches whole, so that a whole step can be timed

If the loader yields only a part of each batch, the script's loss is that of the part. These modules
make it count as the whole batch's. A *term* is one sum or mean in the loss, and its *divisor* is
the count that it is divided by.

    graph.py      reads the end of a loss's autograd graph
    terms.py      finds the loss's terms
    divisors.py   weights a part by their divisors
    shares.py     weights each term by its share of the divisors, if one weight is not enough
    identities.py tells terms apart, if only some parts have them
    values.py     gives the script the loss of the whole step, after its backward pass
    other_parts.py  asks the other machines for their divisors and losses

Read splitter.py first.
"""
