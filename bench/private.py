"""What a key costs: the time and bytes of a round with encrypted frames beside one without.

Two workers on this machine, a core each, behind a modelled link (`tw.Paced`). Each worker has two
copies of a model, one trained with a key and one without, and they take turns: a round with, a
round without. 8 bits for each entry, all to all. On a busy machine times vary by more than a key
costs. So the CPU time that it adds is compared with the time of a round: it can add no more.

    python bench/private.py
    python bench/private.py --rounds 5 --quick
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections import defaultdict
from datetime import datetime, timezone
from pathlib import Path
from statistics import quantiles
from typing import Any

import torch
import torch.distributed as dist
from published import publish

import thinwire as tw
from thinwire.base.encryption import SharedKey, encrypted_size, make_key_file
from thinwire.base.link import Link
from thinwire.runs import ran_on
from thinwire.transport.private import HEAD, RECEIVER
from thinwire_cli.local_group import LocalGroup

N = 2
LINKS = ("100mbit,10ms", "1gbit,1ms")
SIZES = (30_000, 1_000_000, 10_000_000)
"""Parameters of the model, and about as many bytes in a frame."""


def measures(rank: int, N: int, args: dict[str, Any], say: Any) -> None:
    """Runs rounds with and without a key in turn, and reports the seconds that each took."""
    line = tw.Paced(Link.parse(args["link"]))
    optimizers = []
    for group in (line, tw.Private(line, args["key"])):
        model = torch.nn.Linear(args["d"], 1, bias=False)
        torch.nn.init.constant_(model.weight, 1.0)
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        given = {"compressor": tw.QSGD(bits=8, coding="fixed"), "exchange": tw.Gather()}
        optimizers.append(tw.LocalSGD(model, inner, H=1, group=group, **given))
    gradient = torch.linspace(-1, 1, args["d"]).view(1, -1)
    for number in range(args["rounds"]):
        for private in (number % 2, 1 - number % 2):
            optimizer = optimizers[private]
            for group in optimizer.param_groups:
                group["params"][0].grad = gradient.clone()
            dist.barrier()
            began, cpu = time.perf_counter(), time.process_time()
            optimizer.step()
            took = {"seconds": time.perf_counter() - began, "cpu": time.process_time() - cpu}
            if number:  # The first round prepares memory and kernels.
                say("round", private=private, number=number, **took)
    sent = sum(optimizers[0].stats.sent.values()) / args["rounds"]
    say("sent", bytes=sent)


def rate_of_key() -> tuple[float, float]:
    """Returns the milliseconds for a MB to encrypt, and to decrypt: the best of 30."""
    key, data, took = SharedKey(bytes(32)), bytes(10**6), ([], [])
    for _ in range(30):
        began = time.perf_counter()
        sealed = key.encrypt(data, b"")
        between = time.perf_counter()
        key.decrypt(sealed, b"")
        took[0].append(between - began)
        took[1].append(time.perf_counter() - between)
    return 1000 * min(took[0]), 1000 * min(took[1])


def rows(rounds: int, sizes: tuple[int, ...]) -> list[str]:
    found = []
    with tempfile.TemporaryDirectory() as folder:
        make_key_file(key := Path(folder, "run.key"))
        for link in LINKS:
            for d in sizes:
                args = {"link": link, "d": d, "rounds": rounds + 1, "key": str(key)}
                seconds: dict[tuple[int, int], float] = defaultdict(float)
                sent, cpu = 0.0, ([], [])
                with LocalGroup(N, "private:measures", args) as ranks:
                    for message in ranks.messages():
                        if message["event"] == "sent":
                            sent = message["bytes"]
                            continue
                        # A round ends when its slowest worker has ended it.
                        cpu[message["private"]].append(message["cpu"])
                        turn = message["number"], message["private"]
                        seconds[turn] = max(seconds[turn], message["seconds"])
                numbers = range(1, rounds + 1)
                # Other work on the machine only ever adds time, so the fastest tell most.
                plain, private = (quantiles([seconds[n, p] for n in numbers])[0] for p in (0, 1))
                added = min(cpu[1]) - min(cpu[0])
                # What a round takes where nothing else runs: its CPU time, and the frames'.
                alone = min(cpu[0]) + Link.parse(link).seconds(int(sent)) + Link.parse(link).latency
                extra = HEAD + RECEIVER * (N - 1) + encrypted_size(int(sent)) - int(sent)
                found.append(
                    f"| {link.replace(',', ', ')} | {sent / 1e6:,.2f} MB | {1000 * plain:,.1f} ms "
                    f"| {1000 * private:,.1f} ms "
                    f"| {1000 * added:.2f} ms | {100 * added / alone:.1f} % "
                    f"| {extra} "
                    f"({100 * extra / sent:.2g} %) |"
                )
                print(found[-1], flush=True)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=20, help="of each kind and link")
    parser.add_argument("--quick", action="store_true", help="small frames, nothing written")
    parser.add_argument("--out", type=Path, default=Path("runs/private.md"))
    given = parser.parse_args()
    table = rows(given.rounds, SIZES[:1] if given.quick else SIZES)
    if given.quick:
        return
    encrypting, decrypting = rate_of_key()
    lines = [
        "# What encryption costs\n",
        f"{datetime.now(timezone.utc).date()}, `python bench/private.py`, {ran_on()}.\n",
        f"{N} workers; {given.rounds} rounds with a key alternate with as many without.\n\n"
        "- **Round times** are the lower quartile, and **CPU time** is the minimum.\n"
        "- **Slower by** is the added CPU time as a share of a round on an idle machine. Such a "
        "round takes its CPU time plus the frame's transfer time.\n",
        "| link | frame | round without a key | with a key | CPU added | slower by | bytes added "
        "to a frame |",
        "|---|---|---|---|---|---|---|",
        *table,
        f"\nTo encrypt a MB takes {encrypting:.2f} ms, to decrypt it {decrypting:.2f} ms (best of "
        "30).",
    ]
    publish("\n".join(lines) + "\n", given.out)


if __name__ == "__main__":
    main()
