"""The two kinds of steps, behind one interface.

kind.py         the interface
local.py        local steps, with rounds
synchronous.py  synchronous steps, which fall back to local steps where they are not supported
questions.py    exchanges losses and divisors during a step, where no gradient exchange carries them
"""
