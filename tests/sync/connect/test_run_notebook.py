"""examples/notebook.ipynb, in real Jupyter kernels."""

import ast
import json
import os
import socket
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest
import torch

from tests.helpers.ports import free_port
from tests.helpers.waiting import until
from thinwire.cli.invite import invitation_in
from thinwire.sync.common.interrupts import REPEAT_SECONDS

NOTEBOOK = json.loads((Path(__file__).parents[3] / "examples" / "notebook.ipynb").read_text())
OPTIONS, DATA, TRAINING = (
    "".join(cell["source"]) for cell in NOTEBOOK["cells"] if cell["cell_type"] == "code"
)
THREADS = (
    "sorted(each.name for each in __import__('threading').enumerate() "
    "if not type(each).__module__.startswith('zmq'))"  # The kernel starts one for a large reply.
)
WEIGHTS = "torch.nn.utils.parameters_to_vector(model.parameters()).tolist()"


class Kernel:
    def __init__(self, folder: Path, stack: ExitStack) -> None:
        folder.mkdir()
        jupyter = pytest.importorskip("jupyter_client")
        self.manager = jupyter.KernelManager(connection_file=str(folder / "kernel.json"))
        own = {"XDG_CACHE_HOME": str(folder), "IPYTHONDIR": str(folder), "OMP_NUM_THREADS": "1"}
        self.manager.start_kernel(cwd=folder, env=os.environ | own)
        stack.callback(self.manager.shutdown_kernel, now=True)
        self.client = self.manager.client()
        self.client.start_channels()
        stack.callback(self.client.stop_channels)
        self.client.wait_for_ready(120)
        self.client.execute(f"{OPTIONS}\n{DATA}\nfrom tests.sync.connect import loop")

    def reply(self, request: str) -> dict:
        for _ in range(20):
            message = self.client.get_shell_msg(timeout=180)
            if message["parent_header"]["msg_id"] == request:
                break
        return message["content"]

    def value(self, expression: str, after: str = ""):
        reply = self.reply(self.client.execute(after, user_expressions={"it": expression}))
        assert reply["status"] == "ok", "\n".join(reply.get("traceback", ()))
        return ast.literal_eval(reply["user_expressions"]["it"]["data"]["text/plain"])

    def weights(self, after: str = "") -> torch.Tensor:
        return torch.tensor(json.loads(self.value(f"str({WEIGHTS})", after)))


@pytest.mark.network
@pytest.mark.skipif(sys.platform != "linux", reason="signals")
def test_a_cell_is_interrupted_runs_again_and_outlives_a_late_kernel(tmp_path: Path) -> None:
    port = free_port()
    waits = tmp_path / "first" / "waits"
    with ExitStack() as stack:
        first, second = (Kernel(tmp_path / name, stack) for name in ("first", "second"))
        alone = second.weights(f"options = {{}}\n{TRAINING}")
        setup = f"options = {{'listen': '127.0.0.1:{port}'}}; loop.install(awaits=2)"
        threads = first.value(THREADS, setup)

        def leaves_nothing() -> None:
            with suppress(AssertionError):
                until(lambda: first.value(THREADS) == threads, 5)
            assert first.value(THREADS) == threads
            assert psutil.Process(first.manager.provisioner.pid).children() == []
            socket.create_server(("127.0.0.1", port)).close()

        request = first.client.execute(TRAINING, stop_on_error=False)
        until(waits.exists, 120)
        first.manager.interrupt_kernel()
        # The step waits for a machine, so only a second interrupt ends it.
        time.sleep(2 * REPEAT_SECONDS)
        first.manager.interrupt_kernel()
        assert first.reply(request)["ename"] == "KeyboardInterrupt"
        leaves_nothing()

        waits.unlink()
        request = first.client.execute(TRAINING)
        until(waits.exists, 120)
        invitation = invitation_in(waits.with_name(f"thinwire-run-{port}")).text
        second.client.execute(f"options = {{'invitation': '{invitation}'}}; loop.install(dies=30)")
        second.client.execute(TRAINING)
        reply = first.reply(request)
        assert reply["status"] == "ok", "\n".join(reply["traceback"])
        assert not second.manager.is_alive()
        assert 0 < (first.weights() - alone).abs().max() < 1e-3
        leaves_nothing()

        assert first.weights(TRAINING).equal(alone), "a finished cell trains anew"
