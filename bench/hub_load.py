"""Load on one hub: 64 clients, d = 10 M, SignTopK 0.1 %, beside a plain gRPC echo.

The echo has the same shape (one stream a client, the same messages, cut alike) and answers with
the sizes that the hub's answers had, but decodes, adds, compresses and syncs nothing. Beside it, a
`lean` echo, whose messages are written as the hub writes its own, without protobuf. Hub and echoes
are processes of their own on the same cores as the clients, and take turns of a few seconds.

    python bench/hub_load.py

Each turn is three lines of `--log`; a second call goes on where the first was stopped.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import logging
import multiprocessing
import shlex
import shutil
import signal
import statistics
import sys
import time
from datetime import datetime, timezone
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import torch
from published import publish

import thinwire as tw
from thinwire.base.flat import Spans
from thinwire.base.host import keep_freed, set_aside
from thinwire.hub import protocol
from thinwire.hub.hub_pb2 import Down, Hello, Piece, Up
from thinwire.hub.server import HubServer, Limits
from thinwire.hub.service import send
from thinwire.hub.settings import HubSettings
from thinwire.kernels import cpu
from thinwire.runs import ran_on
from thinwire.version import COMPATIBILITY
from thinwire.wire.body import pack
from thinwire.wire.frame import Address, Kind, seal

C = tw.TopK(density=0.001) >> tw.Sign()
DOWNLINKS: dict[str, Any] = {
    "stream": tw.Stream(C),
    "exact": tw.Exact(),
}
GOAL = 2.0
WARM, SLICE, LEAD = 3.0, 3.0, 0.5
"""Seconds before anything counts, and those that hub and echoes have in turn: a shared machine is
now faster and now slower, and all should see both. Before each turn, some that do not count: who
stood still meanwhile finds its memory cold, which a server at work never does."""
SPAWN = multiprocessing.get_context("spawn")


def settings_of(downlink: str, clients: int) -> HubSettings:
    exchange = tw.Hub(counting=tw.FixedN(clients), downlink=DOWNLINKS[downlink])
    return HubSettings(compressor=C, exchange=exchange)


def serve_hub(downlink: str, clients: int, d: int, state: str, says: Connection) -> None:
    torch.set_num_threads(1)
    cpu.warm()
    logging.getLogger("thinwire.hub").setLevel(logging.ERROR)
    server = HubServer(
        settings_of(downlink, clients),
        [("x", torch.nn.Parameter(torch.zeros(d)))],
        Path(state),
        limits=Limits(timeout=600.0),
    )

    async def main() -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, server.stop)
        says.send(await server.start("127.0.0.1:0"))
        await server.serve(2.0)
        says.send((server.service.meter.updates, server.commits.batches, server.commits.records))

    asyncio.run(main())


def serve_echo(sizes: list[int], lean: bool, says: Connection) -> None:
    answers = itertools.cycle(sizes)

    async def train(requests: Any, context: Any) -> None:
        async for up in requests:
            if not up.piece.last:
                continue
            answer = b"x" * next(answers)
            if lean:
                await send((answer,), context)
                continue
            for at in range(0, len(answer), protocol.PIECE_BYTES):
                data = answer[at : at + protocol.PIECE_BYTES]
                last = at + protocol.PIECE_BYTES >= len(answer)
                await context.write(Down(piece=Piece(data=data, last=last)))

    class Methods(grpc.GenericRpcHandler):
        def service(self, details: Any) -> Any:
            coded = Up.FromString, Down.SerializeToString
            return grpc.stream_stream_rpc_method_handler(train, *coded)

    keep_freed()
    set_aside()

    async def main() -> None:
        stop = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
        server = grpc.aio.server(options=protocol.OPTIONS)
        server.add_generic_rpc_handlers((Methods(),))
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        says.send(port)
        await stop.wait()
        await server.stop(2.0)
        says.send(None)

    asyncio.run(main())


def memory_us(d: int) -> float:
    """Returns how long changing as many of d float32 as an update says takes this machine now.

    It is about a third of what the hub's thread does, nothing of what an echo's does, and follows
    what others do on the same host.
    """
    x, draw, took = np.zeros(d, np.float32), np.random.default_rng(0), []
    rows = [np.sort(draw.integers(0, d, d // 1000)) for _ in range(64)]
    for row in rows * 8:
        began = time.perf_counter()
        x[row] -= 1.0
        took.append(time.perf_counter() - began)
    return 1e6 * statistics.median(took)


class Client:
    """One simulated worker: says an update, waits for the answer, says the next."""

    def __init__(self, number: int, port: int, body: bytes) -> None:
        self.number, self.body = number, body
        options = (*protocol.OPTIONS, ("grpc.use_local_subchannel_pool", 1))
        self.channel = grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=options)
        coded = Up.SerializeToString, Down.FromString
        self.call: Any = self.channel.stream_stream("/thinwire.hub.v1.Hub/Train", *coded)()
        self.run, self.rank, self.sequence, self.version = 0, number, 0, 0
        self.counts = True
        self.seconds: list[float] = []
        self.sizes: list[int] = []

    async def join(self, description: str) -> None:
        hello = Hello(
            protocol=COMPATIBILITY,
            worker=f"w{self.number}",
            weight=1.0,
            description=description,
        )
        await self.call.write(Up(hello=hello))
        welcome = (await self.call.read()).welcome
        self.run, self.rank, self.sequence = welcome.run, welcome.number, welcome.sequence
        frame = await self.frame()
        self.version = int.from_bytes(frame[34:42], "little")

    async def frame(self) -> bytes:
        parts = []
        while True:
            down = await self.call.read()
            parts.append(down.piece.data)
            if down.piece.last:
                return b"".join(parts)

    async def update(self) -> None:
        frame = seal(Kind.UPDATE, Address(self.run, self.sequence, self.rank), self.body)
        began = time.perf_counter()
        # One piece: an update of 0.1 % is short.
        await self.call.write(Up(piece=Piece(data=frame, last=True, base=self.version)))
        answer = await self.frame()
        if self.counts:
            self.seconds.append(time.perf_counter() - began)
            self.sizes.append(len(answer))
        self.sequence += 1
        if answer[:2] == b"tw":
            self.version = int.from_bytes(answer[34:42], "little")

    async def until(self, end: float) -> None:
        while time.perf_counter() < end:
            await self.update()

    async def leave(self) -> None:
        """Ends its stream and hears the server's end of it: a call cut off is an error to gRPC."""
        await self.call.done_writing()
        while await self.call.read() is not grpc.aio.EOF:
            pass
        await self.channel.close()


class Party:
    """A server in a process of its own, and its clients, which take turns with those of others.

    Args:
        loop: of all clients; gRPC's stand still for good now and then when a second one begins.
        target: serves in that process.
        args: of it, before the pipe through which it tells its port.
        bodies: of the updates, one a client.
        about: what clients join with, if there is something to join.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, target: Any, args: tuple[Any, ...],
        bodies: list[bytes], about: str | None = None,
    ) -> None:  # fmt: skip
        self.loop, self.took = loop, 0.0
        self.hears, says = SPAWN.Pipe(duplex=False)
        self.process = SPAWN.Process(target=target, args=(*args, says), daemon=True)
        self.process.start()
        says.close()  # so that a server that dies at its start is an error, not a wait
        port = self.hears.recv()
        self.clients = loop.run_until_complete(self._begin(port, bodies, about))

    async def _begin(self, port: int, bodies: list[bytes], about: str | None) -> list[Client]:
        clients = []
        for n, body in enumerate(bodies):
            clients.append(Client(n, port, body))
            if about is not None:  # At once: a hub waits for a stream's first word, but not long.
                await clients[-1].join(about)
        return clients

    def warm(self) -> list[int]:
        """Works for a while that does not count; returns the sizes of the answers."""
        self.work(WARM)
        sizes = [size for client in self.clients for size in client.sizes]
        for client in self.clients:
            client.seconds, client.sizes = [], []
        self.took = 0.0
        return sizes

    def work(self, seconds: float) -> None:
        """Has all clients say updates for so long, after some that do not count."""
        self._say(LEAD, counts=False)
        self.took += self._say(seconds, counts=True)

    def _say(self, seconds: float, counts: bool) -> float:
        async def all_of_them() -> None:
            end = time.perf_counter() + seconds
            await asyncio.gather(*(client.until(end) for client in self.clients))

        for client in self.clients:
            client.counts = counts
        began = time.perf_counter()
        self.loop.run_until_complete(all_of_them())
        return time.perf_counter() - began

    def end(self) -> dict[str, Any]:
        """Ends the server and returns what was measured."""
        for client in self.clients:
            self.loop.run_until_complete(client.leave())
        self.process.terminate()
        said = self.hears.recv() if self.hears.poll(60.0) else None
        self.process.join(60.0)
        times = sorted(t for client in self.clients for t in client.seconds)
        each = [len(client.seconds) for client in self.clients]
        result = {
            "updates_per_second": len(times) / self.took,
            "p50_ms": 1e3 * times[len(times) // 2],
            "p99_ms": 1e3 * times[int(0.99 * len(times))],
            "reply_bytes": statistics.mean(size for c in self.clients for size in c.sizes),
            "slowest_to_fastest": min(each) / max(each),
        }
        if said:
            result["updates_per_sync"] = said[2] / max(1, said[1])
        return result


def measure(chosen: argparse.Namespace) -> list[dict[str, Any]]:
    spans = Spans(("x",), ((chosen.d,),))
    u, bodies = torch.randn(chosen.d), []
    for n in range(chosen.clients):
        u = u.roll(12345)
        bodies.append(pack(C.compress(u, tw.Key(0, 0, n + 1), spans), C))
    del u
    tensors = [["x", f"({chosen.d},)", "float32", "parameter"]]
    chosen.log.parent.mkdir(parents=True, exist_ok=True)
    lines = chosen.log.read_text().splitlines() if chosen.log.exists() else []
    results = [json.loads(line) for line in lines]
    done = {(r["downlink"], r["turn"]) for r in results if r["what"] == "lean"}
    loop = asyncio.new_event_loop()
    for downlink in chosen.downlink:
        settings = settings_of(downlink, chosen.clients).as_dict()
        about = json.dumps({"settings": settings, "tensors": tensors})
        for step in range(chosen.turns):
            if (downlink, step) in done:
                continue
            facts = {"downlink": downlink, "turn": step, "up_bytes": len(bodies[0]) + 26}
            facts["memory_us"] = memory_us(chosen.d)
            state = chosen.state / f"{downlink}-{step}"
            shutil.rmtree(state, ignore_errors=True)
            args = downlink, chosen.clients, chosen.d, str(state)
            parties = {"hub": Party(loop, serve_hub, args, bodies, about)}
            sizes = parties["hub"].warm()[:5000]
            for what in ("echo", "lean"):
                parties[what] = Party(loop, serve_echo, (sizes, what == "lean"), bodies)
                parties[what].warm()
            for _ in range(round(chosen.seconds / SLICE)):
                for party in parties.values():
                    party.work(SLICE)
            for what, party in parties.items():
                result = {"what": what, **facts, **party.end()}
                results.append(result)
                with chosen.log.open("a") as out:
                    out.write(json.dumps(result) + "\n")
                print(json.dumps(result), flush=True)
            shutil.rmtree(state)
    return results


def table(results: list[dict[str, Any]]) -> list[str]:
    lines = [
        "| downlink | turn | bytes up | bytes down | hub: updates/s | p50 ms | p99 ms | updates "
        "per sync | echo: updates/s | p50 ms | p99 ms | echo / hub | lean echo: updates/s | lean "
        "/ hub | memory us |",
        "|" + "---|" * 15,
    ]
    pairs: dict[tuple[str, int], dict[str, Any]] = {}
    for r in results:
        pairs.setdefault((r["downlink"], r["turn"]), {})[r["what"]] = r
    for (downlink, step), pair in pairs.items():
        hub, echo, lean = pair["hub"], pair["echo"], pair["lean"]
        rate = hub["updates_per_second"]
        lines.append(
            f"| {downlink} | {step} | {hub['up_bytes']} | {hub['reply_bytes']:.0f} | "
            f"{rate:.0f} | {hub['p50_ms']:.1f} | {hub['p99_ms']:.1f} | "
            f"{hub['updates_per_sync']:.1f} | {echo['updates_per_second']:.0f} | "
            f"{echo['p50_ms']:.1f} | {echo['p99_ms']:.1f} | "
            f"{echo['updates_per_second'] / rate:.2f} | "
            f"{lean['updates_per_second']:.0f} | {lean['updates_per_second'] / rate:.2f} | "
            f"{hub['memory_us']:.0f} |"
        )
    return lines


def beside_echo(results: list[dict[str, Any]]) -> list[str]:
    lines = [
        "| downlink | goal | echo / hub, updates/s: worst | mean | "
        "hub / echo, p50: worst | p99: worst |",
        "|" + "---|" * 6,
    ]
    for downlink in dict.fromkeys(r["downlink"] for r in results):
        hubs, echoes = (
            [r for r in results if r["downlink"] == downlink and r["what"] == what]
            for what in ("hub", "echo")
        )

        def ratios(figure: str, above: Any, below: Any) -> list[float]:
            return [a[figure] / b[figure] for a, b in zip(above, below, strict=True)]

        rates = ratios("updates_per_second", echoes, hubs)
        worst = [max(rates), *(max(ratios(p, hubs, echoes)) for p in ("p50_ms", "p99_ms"))]
        lines.append(
            f"| {downlink} | {GOAL} | {worst[0]:.2f} | {statistics.mean(rates):.2f} | "
            f"{worst[1]:.2f} | {worst[2]:.2f} |"
        )
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--d", type=int, default=10_000_000)
    parser.add_argument("--seconds", type=float, default=15.0)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--downlink", nargs="+", choices=DOWNLINKS, default=list(DOWNLINKS))
    parser.add_argument("--state", type=Path, default=Path("runs/hub_load"))
    parser.add_argument("--log", type=Path, default=Path("runs/hub_load.jsonl"))
    parser.add_argument("--out", type=Path, default=Path("runs/hub_load.md"))
    chosen = parser.parse_args()
    torch.set_num_threads(1)
    keep_freed()
    results = measure(chosen)
    about = ran_on(grpcio=grpc.__version__)
    command = shlex.join(("python", "bench/hub_load.py", *sys.argv[1:]))
    text = "\n".join(
        [
            "# Load on one hub, beside a plain gRPC echo",
            "",
            f"{datetime.now(timezone.utc):%Y-%m-%d}, `{command}`, {chosen.clients} clients, d = "
            f"{chosen.d:,}, SignTopK 0.1 %, {chosen.seconds:g} s per turn, measured in slices of "
            f"{SLICE:g} s. A warm-up of {WARM:g} s and a lead-in of {LEAD:g} s per slice are not "
            f"counted. {about}.",
            "",
            "Clients and server share the cores.\n\n"
            "- **Hub:** it decodes, checks, applies and writes each update, and syncs it to disk "
            "before it replies. **Updates per sync** is how many updates one disk sync made "
            "durable.\n"
            "- **Echo:** a gRPC server with one stream per client, like the hub. It only sends "
            "replies of the same size as the hub's. The goal is relative to this echo.\n"
            "- **Lean echo:** the same, but it serialises messages as the hub does, instead of "
            "with protobuf.\n"
            "- **Memory us:** the microseconds to change as many entries in memory as one update "
            "does, measured just before, with nothing else running here. The hub does this for "
            "each update and the echo does not, so on a shared host their ratio varies with this "
            "time.",
            "",
            *table(results),
            "",
            *beside_echo(results),
            "",
        ]
    )
    publish(text, chosen.out)


if __name__ == "__main__":
    main()
