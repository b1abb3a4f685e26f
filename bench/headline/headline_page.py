"""The page of the README's headline, from its stored rows."""

NAME = "headline"
RATE = 50e6
TRIP = 0.05
THINWIRE = "two machines, thinwire"
ALONE = "one machine"
MUON = "one machine, Muon"
DDP = "two machines, DDP"
MBITS = (20, 100, 1000)
STEPS = 600
