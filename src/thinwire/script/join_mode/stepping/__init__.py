"""The two kinds of steps, behind one interface. A run chooses one at its first step.

kind.py         the interface
run_kind.py     finds out which kind a run takes
local.py        local steps, with rounds
synchronous.py  synchronous steps, or one machine where they are not supported
questions.py    exchanges losses and divisors during a step, where no gradient exchange carries them
"""
