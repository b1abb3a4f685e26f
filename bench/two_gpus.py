"""Checks thinwire on two GPUs of one computer, as in a free notebook, and prints a table.

    python bench/two_gpus.py      # other arguments go to examples/finetune.py

It tests the GPUs, and then runs the LoRA tutorial on one of them and on both. On a computer without
a GPU, two CPU threads take their place.
"""

import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import torch

THINWIRE = [sys.executable, "-m", "thinwire.cli"]
TUTORIAL = Path(__file__).resolve().parents[1] / "examples" / "finetune.py"
SCRIPT = [sys.executable, str(TUTORIAL), *sys.argv[1:]]
GPUS = torch.cuda.device_count()


def start(stack: ExitStack, words: list[str], folder: Path, gpu: int, invitation: str = ""):
    """Starts a command in a new folder, as if it ran on a machine with that one GPU."""
    folder.mkdir()
    names = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1").split(",")
    variables = {"CUDA_VISIBLE_DEVICES": names[gpu]} if GPUS else {"OMP_NUM_THREADS": "1"}
    if invitation:
        variables["THINWIRE_JOIN"] = invitation
    output = stack.enter_context((folder / "output").open("wb"))
    process = subprocess.Popen(
        words, cwd=folder, env=os.environ | variables, stdout=output, stderr=output
    )
    stack.enter_context(process)
    stack.callback(process.terminate)
    return process


def wait_for(processes: dict[Path, subprocess.Popen]) -> None:
    """Waits for the commands of some folders, and exits with the output of one that fails."""
    while True:
        codes = {folder: process.poll() for folder, process in processes.items()}
        for folder in filter(codes.get, codes):
            sys.exit(f"{output_in(folder)}\nThe {folder.name} run has failed; its output is above")
        if None not in codes.values():
            return
        time.sleep(0.2)


def output_in(folder: Path) -> str:
    return (folder / "output").read_text(errors="replace")


def figures_in(folder: Path) -> tuple[float, str]:
    """Returns the seconds of the training, and the held-out loss."""
    output = output_in(folder)
    seconds = re.findall(r"'train_runtime': '?([\d.e+-]+)", output)[0]
    return float(seconds), re.findall(r"held-out loss (\S+)", output)[0]


def train_on_both(stack: ExitStack, first: Path, second: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    words = [*THINWIRE, "run", "--listen", address, "--machines", "2", *SCRIPT]
    processes = {first: start(stack, words, first, 0)}
    invitation = ""
    while not invitation and processes[first].poll() is None:
        invite = subprocess.run([*THINWIRE, "invite"], cwd=first, capture_output=True, check=False)
        invitation = invite.stdout.decode().strip()
    if invitation:
        processes[second] = start(stack, [*THINWIRE, "run", *SCRIPT], second, 1, invitation)
    wait_for(processes)


def main() -> None:
    if GPUS == 1:
        sys.exit("This computer has one GPU. Choose one with two, or run `thinwire doctor --gpu`")
    doctor = ["doctor", "--gpu"] if GPUS else ["doctor"]
    has_passed = subprocess.run([*THINWIRE, *doctor], check=False).returncode == 0
    with tempfile.TemporaryDirectory() as top, ExitStack() as stack:
        alone, first, second = (Path(top, name) for name in ("single", "first", "second"))
        print("Training on one device, and then on two.", flush=True)
        wait_for({alone: start(stack, SCRIPT, alone, 0)})
        train_on_both(stack, first, second)
        rows = {"one device": figures_in(alone), "two, with thinwire": figures_in(first)}
        log = re.findall(r"^thinwire: (?:finished .*|.*\[[a-z-]+\]$)", output_in(first), re.M)
    device = torch.cuda.get_device_name() if GPUS else "CPU"
    verdict = "passes" if has_passed else "FAILS"
    print(f"\n{device}, torch {torch.__version__}; `thinwire {' '.join(doctor)}` {verdict}\n")
    print("| | seconds | speedup | held-out loss |\n|---|---|---|---|")
    for name, (seconds, loss) in rows.items():
        print(f"| {name} | {seconds:.1f} | {rows['one device'][0] / seconds:.2f}x | {loss} |")
    print("", *log, sep="\n")


if __name__ == "__main__":
    main()
