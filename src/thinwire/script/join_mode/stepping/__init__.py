"""The two kinds of steps, behind one interface.

kind.py         the interface
local.py        local steps, with rounds
synchronous.py  synchronous steps, which leave to local ones what they cannot serve
questions.py    what ranks ask each other amid a step, where no exchange of gradients does
"""
