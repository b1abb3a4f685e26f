"""The memory and the loss of a full fine-tuning: alone, with DDP, and with a machine that is late.

    python -m bench.gradients.full_fine_tuning --text FOLDER      # ten minutes, and 10 GB

The model comes from Hugging Face's hub. Needs Linux. Runs that are stored already are left out.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from bench import stored
from bench.gradients.gradients_page import ALONE, DDP, FIRST, FULL_RATE, LATE, LATE_AFTER, NAME
from bench.suite import run

COMMAND = "python -m bench.gradients.full_fine_tuning"
SCRIPT = Path(__file__).with_name("full_script.py")
ENVIRONMENT = os.environ | {"OMP_NUM_THREADS": "1"}
TIMEOUT = 1800


def script(text: Path, out: Path, seed: int) -> list[str]:
    return [str(SCRIPT), str(text.resolve()), str(out), str(seed)]


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def plain(way: str, text: Path, folder: Path, seed: int) -> dict[str, stored.Row]:
    """Runs the script without thinwire."""
    address = "--master-addr", "127.0.0.1", "--master-port", str(free_port())
    launcher = ["-m", "torch.distributed.run", "--nproc-per-node", "2", *address]
    command = [sys.executable, *(launcher if way == DDP else ()), *script(text, folder / way, seed)]
    subprocess.run(command, env=ENVIRONMENT, check=True, timeout=TIMEOUT)
    return {way: json.loads((folder / way).read_text())}


def invitation_of(run_folder: Path) -> str:
    command = [sys.executable, "-m", "thinwire.cli", "invite", str(run_folder)]
    return re.search(r"tw1-[\w-]+", subprocess.check_output(command, text=True))[0]


def joined(text: Path, folder: Path, seed: int) -> dict[str, stored.Row]:
    """Runs the script on two machines, of which the second starts after some steps of the first."""
    options = "--sync", "gradients", "--max-bandwidth", FULL_RATE

    def start(way: str, *more: str, **how: object) -> subprocess.Popen[str]:
        (folder / way).mkdir()
        command = [sys.executable, "-m", "thinwire.cli", "run", *options, *more, sys.executable]
        command += script(text, folder / way / "found", seed)
        return subprocess.Popen(command, cwd=folder / way, text=True, **how)

    listen = "--listen", f"127.0.0.1:{free_port()}", "--join", "run", "--log", "log.jsonl"
    machines = [
        start(FIRST, *listen, env=ENVIRONMENT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    ]
    try:
        for line in machines[0].stdout:
            print(line, end="", flush=True)
            if line.strip() == f"step {LATE_AFTER}":
                invitation = invitation_of(folder / FIRST / "run")
                machines.append(start(LATE, env=ENVIRONMENT | {"THINWIRE_JOIN": invitation}))
        if codes := [code for machine in machines if (code := machine.wait(TIMEOUT))]:
            raise SystemExit(f"the machines have ended with the codes {codes}")
    finally:
        for machine in machines:
            machine.terminate()
    events = map(json.loads, (folder / FIRST / "log.jsonl").read_text().splitlines())
    widths = Counter(
        e["gradient_bits"] for e in events if e["event"] == "step" and e["machines"] > 1
    )
    shared = {"steps_by_width": dict(widths)}
    return {way: json.loads((folder / way / "found").read_text()) | shared for way in (FIRST, LATE)}


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--text", type=Path, default=Path("text"), help="see suite/fine_tuning_jobs.py")
    asked = run.begin_measuring(p)
    for seed in asked.seeds:
        for way in (FIRST, ALONE, DDP):
            key = {"kind": "full", "seed": seed}
            if stored.find(stored.reusable(NAME, asked.out), **key, way=way):
                continue
            with tempfile.TemporaryDirectory() as folder:
                arguments = asked.text, Path(folder), seed
                rows = joined(*arguments) if way == FIRST else plain(way, *arguments)
            for name, found in rows.items():
                stored.store(NAME, COMMAND, key | {"way": name}, found, asked.out)
    print("`python -m bench.pages` writes the page")


if __name__ == "__main__":
    main()
