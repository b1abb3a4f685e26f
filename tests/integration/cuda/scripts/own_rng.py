"""Notes the card's RNG state before, inside and after a machine's share of a step."""

from __future__ import annotations

import torch
from common import parser, report

from thinwire.sync.connect.rng import own_rng

device = torch.device("cuda")
torch.zeros(1, device=device)
torch.manual_seed(7)
generator = torch.cuda.default_generators[0]
generator.set_offset(40)
states = []
for machine in range(2):
    with own_rng(device, machine):
        states.append([generator.initial_seed(), generator.get_offset()])
        is_hosts_seed = generator.initial_seed() == torch.initial_seed()
        generator.set_offset(80)
after = [generator.initial_seed(), generator.get_offset()]
report(parser().parse_args().out, 0, inside=states, is_hosts_seed=is_hosts_seed, after=after)
