"""`thinwire plan` measures a script on a card, and two kinds of card pass the first check."""

from __future__ import annotations

import socket
import sys

from tests.integration.cuda.host import Host

THINWIRE = (sys.executable, "-m", "thinwire.cli")
SCRIPT = """
import os, torch
torch.cuda.get_device_name = lambda device=None: os.environ.get("KIND", "")
torch.manual_seed(0)
data = torch.randn(16 * 24, 64)
model = torch.nn.Linear(64, 64).cuda()
optimizer = torch.optim.AdamW(model.parameters())
generator = torch.Generator("cuda").manual_seed(1)
for x in torch.utils.data.DataLoader(data, 16):
    # Two kinds of card give other numbers for one seed.
    noise = torch.randn(x.shape, generator=generator, device="cuda")
    noise *= int(os.environ.get("KIND", 1))
    generator.set_offset(generator.get_offset() + 4)
    torch.nn.functional.mse_loss(model(x.cuda() + noise), noise).backward()
    optimizer.step()
    optimizer.zero_grad()
"""


def test_a_plan_times_the_compression_on_the_card(host: Host) -> None:
    (host.folder / "train.py").write_text(SCRIPT)
    plan = host.start([*THINWIRE, "plan", sys.executable, "train.py"], *host.cards(1))
    host.finish(plan)
    assert "4,160 parameters, on cuda" in plan.output
    assert "Expected speedup" in plan.output


def test_another_kind_of_card_is_not_refused_for_its_noise(host: Host) -> None:
    (host.folder / "train.py").write_text(SCRIPT)
    host.finish(host.start([*THINWIRE, "key", "key"], []))
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    options = (["--listen", address, "--machines", "2"], ["--join", address])
    machines = [
        host.start(
            [*THINWIRE, "run", "--key", "key", *own, sys.executable, "train.py"], cards, KIND=kind
        )
        for own, cards, kind in zip(options, host.cards(1, 1, shared=True), "13", strict=True)
    ]
    host.finish(*machines)
    assert "give different random numbers" in machines[1].output
