"""The README's two commands with local steps, to the saved file, beside one machine and DDP.

    sudo python -m bench.headline.run lora --seeds 0 1 2
    sudo python -m bench.headline.run banking --data BANKING77
    sudo python -m bench.headline.run unequal --data BANKING77

BANKING77 holds that dataset's train.csv and test.csv. Stored runs are left out, unless --again is
given. Run nothing beside this. Needs root on Linux.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import fmean

from bench import stored
from bench.headline.headline_page import ALONE, DDP, MUON, NAME, RATE, THINWIRE, TRIP, UNTRAINED
from bench.netlab import jobs
from bench.netlab.lab import PORT, Lab
from thinwire.cli.invitation import VARIABLE
from thinwire.cli.invite import invitation_in, key_of_listener
from thinwire.cli.signals import run_program
from thinwire.transport.listener.address import Address

HALVES = "two unconnected halves"
MODELS = {
    "lora": "HuggingFaceTB/SmolLM2-135M",
    "banking": "sentence-transformers/all-MiniLM-L6-v2",
    "unequal": "google/bert_uncased_L-2_H-128_A-2",
}
UNEQUAL = ["--lr=2e-3", "--accumulation=8", "--frozen-embeddings", "--pace", "0.04", "0.12"]
LORA = {
    THINWIRE: [],
    ALONE: [],
    MUON: ["--muon"],
    DDP: ["--accumulation=1", "--ddp"],
}
BANKING = {THINWIRE: [], ALONE: [], UNTRAINED: ["--untrained"]}
METHODS = {"lora": LORA, "banking": BANKING, "unequal": BANKING}
"""What each method adds to its script's arguments."""
SCORES = ("loss", "accuracy")


def launcher_of(host: int) -> list[str]:
    """Returns what the README puts before a machine's script."""
    readme = (stored.ROOT / "README.md").read_text(encoding="utf-8")
    options = re.findall(r"thinwire (run (?!--hosts).*?)python train.py +#", readme)[host].split()
    return [sys.executable, "-m", "thinwire.cli", *options]


def invitation_of(folder: Path, host: str) -> str:
    """Makes the listener's key ahead of it, so that both machines can start at once."""
    run = folder / "thinwire-run-7077"
    key_of_listener(run, Address(host, 7077), None)
    return invitation_in(run).text


def measure(
    method: str,
    script: list[str],
    rate: float = RATE,
    trip: float | None = TRIP,
    options: Sequence[str] = (),
    on_second: Sequence[str] = (),
    meanwhile: Callable[[Lab, Path], None] = lambda lab, log: None,
) -> stored.Row:
    """Runs a script on one host or on two, each in its own folder.

    The second host gets the variables `on_second`, and `meanwhile` runs beside the scripts.
    """
    hosts = range(2 if method in (THINWIRE, DDP, HALVES) else 1)
    with tempfile.TemporaryDirectory() as top, Lab(2, rate, trip=trip) as lab:
        folders = [Path(top, str(host)) for host in hosts]
        log = Path(top, "log")
        with jobs.together() as running:
            for host, folder in enumerate(folders):
                folder.mkdir()
                command = ["ip", "netns", "exec", lab.names[host], "env", f"--chdir={folder}"]
                command += on_second if host else ()
                environment = {"XDG_CACHE_HOME": str(folder), "GLOO_SOCKET_IFNAME": "eth0"}
                if method == THINWIRE:
                    command += [*launcher_of(host), *options]
                    environment[VARIABLE] = invitation_of(folders[0], lab.address(0))
                if method == DDP:
                    environment |= jobs.variables(host, 2, lab.address(0), PORT)
                running.append(jobs.start([*command, sys.executable, *script], environment, log))
            try:
                meanwhile(lab, log)
                jobs.wait(running)
            finally:
                sys.stderr.write(log.read_text())
        found = [json.loads((folder / "found.json").read_text()) for folder in folders]
        models = {each["model"] for each in found if "model" in each}
        assert len(models) == 1 or method == HALVES, "the models differ"
        scores = {name: round(found[0][name], 4) for name in SCORES if name in found[0]}
        if method == UNTRAINED:
            return scores
        seconds = max(each["saved"] for each in found) - min(each["began"] for each in found)
        forecasts = jobs.forecasts_in(log.read_text())
        told = jobs.speedups_in(log.read_text())
        if "losses" in found[0]:
            halves = zip(*(each["losses"] for each in found), strict=True)
            scores["losses"] = [round(fmean(each), 5) for each in halves]
        if bits := jobs.bits_in(log.read_text()):
            scores["bits"] = bits
        return {
            **({"told": told[0]} if told else {}),
            **({"forecast": float(forecasts[0])} if forecasts else {}),
            **scores,
            "seconds": round(seconds, 1),
            "bytes": sum(lab.counters(lab.names[0])),
            "warnings": jobs.warnings_in(log.read_text()),
        }


def script_of(asked: argparse.Namespace, seed: int) -> list[str]:
    job = asked.job
    from huggingface_hub import snapshot_download

    # The hosts have no way to the hub.
    model = snapshot_download(MODELS[job], allow_patterns=["*.json", "*.txt", "model.safetensors"])
    options = [f"--model={model}", f"--seed={seed}"]
    if asked.samples:
        options.append(f"--samples={asked.samples}")
    if job == "lora":
        return ["-m", "bench.headline.timed_finetune", *options]
    if job == "unequal":
        options += UNEQUAL
    return ["-m", "bench.headline.timed_banking", f"--data={asked.data.resolve()}", *options]


def measure_all(asked: argparse.Namespace) -> None:
    jobs.compile_kernels()
    stored.origin()
    command = f"python -m bench.headline.run {asked.job}"
    for seed in asked.seeds:
        for method, arguments in METHODS[asked.job].items():
            key = {"job": asked.job, "method": method, "seed": seed}
            is_stored = stored.find(stored.reusable(NAME, asked.out), **key)
            if method in asked.methods and (asked.again or not is_stored):
                script = [*script_of(asked, seed), *arguments]
                found = measure(method, script, options=["--sync", "updates"])
                stored.store(NAME, command, key, found, asked.out)
    print("`python -m bench.pages` writes the page")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("job", choices=METHODS)
    parser.add_argument("--data", type=Path, help="the folder of Banking77")
    parser.add_argument("--again", action="store_true", help="replace stored runs")
    parser.add_argument("--samples", type=int, help="shortens the job, for a trial with --out")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument(
        "--methods", nargs="+", choices=LORA | BANKING, default=list(LORA | BANKING)
    )
    parser.add_argument("--out", type=Path, default=stored.FOLDER, help="the folder of the results")
    asked = parser.parse_args()
    if asked.job in ("banking", "unequal") and asked.data is None:
        parser.error(f"{asked.job} needs --data DIR")
    if asked.samples and asked.out == stored.FOLDER:
        parser.error("a run with --samples is only a trial; give it another folder with --out")
    return run_program(NAME, lambda: measure_all(asked), "the same command continues")


if __name__ == "__main__":
    sys.exit(main())
