"""`thinwire train` repeats the convex experiment of the Qsparse-local-SGD paper."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

app = typer.Typer(invoke_without_command=True)


@app.callback()
def train(context: typer.Context) -> None:
    """Train a whole model, and show how many bytes were sent."""
    if context.invoked_subcommand is None:
        typer.echo(context.get_help())
        raise typer.Exit


@app.command("mnist")
def train_mnist(
    data: Annotated[
        Path, typer.Option(help="Folder with MNIST's four IDX files, which may be gzipped.")
    ],
    preset: Annotated[
        str,
        typer.Option(help="Name of the preset whose method is used."),
    ] = "qsparse_local_sgd",
    H: Annotated[
        int | None,
        typer.Option("--H", help="Local steps in each round; by default 8, or 1 for some presets."),
    ] = None,
    k: Annotated[
        int, typer.Option(help="How many of the 7850 entries each message contains.")
    ] = 40,
    values: Annotated[
        str, typer.Option(help="How qsparse sends a kept value: sign, exact, scaled or unscaled.")
    ] = "sign",
    step_size: Annotated[float, typer.Option(help="c in the step size c a / (a + t).")] = 0.3,
    step_decay: Annotated[
        float, typer.Option(help="a in the step size; the paper takes about d H / k.")
    ] = 1570,
    target_error: Annotated[
        float, typer.Option(help="Stop when the mean of three evaluations is at most this.")
    ] = 0.10,
    workers: Annotated[
        int,
        typer.Option(
            help="Number of workers, all in this process; under torchrun, each process is a worker."
        ),
    ] = 15,
    batch: Annotated[int, typer.Option(help="Mini-batch size of each worker.")] = 8,
    max_steps: Annotated[
        int,
        typer.Option(help="Stop after this many steps, even if the target error is not reached."),
    ] = 2500,
    feedback: Annotated[
        bool, typer.Option(help="Add what compression left out to the next message.")
    ] = True,
    seed: Annotated[int, typer.Option(help="Seed of data shards, batches and compressors.")] = 0,
    json: Annotated[Path | None, typer.Option(help="Write the result here, as JSON.")] = None,
    log: Annotated[Path | None, typer.Option(help="Write the log here, as JSON lines.")] = None,
    norms: Annotated[
        bool, typer.Option(help="Also log norms and how far apart the workers' models are; slower.")
    ] = False,
    snapshots: Annotated[
        str | None,
        typer.Option(help="Keep snapshots in this folder, and resume from the newest one."),
    ] = None,
    every: Annotated[int, typer.Option(help="Rounds between two snapshots.")] = 50,
) -> None:
    """Train a softmax regression in the paper's convex setting, to a target test error.

    Runs all workers in this process in lock-step, with the same frames as over a
    network; under torchrun each process is one worker. Bytes and bits are those
    that all workers together send.
    """
    import torch
    import torch.distributed as dist

    from thinwire.base.files import check_writable
    from thinwire.base.units import format_size
    from thinwire.cli.output import bars, document, echo, logged, write_json
    from thinwire.cli.research.train import mnist as program
    from thinwire.cli.research.train.mnist import D, Setting, load_mnist, usual_H
    from thinwire.local_steps.optimizer import LocalSGD
    from thinwire.runs.measure import Measured
    from thinwire.transport.ranks.groups import init_process_group

    check_writable(json)
    distributed = "TORCHELASTIC_RUN_ID" in os.environ and "RANK" in os.environ
    torch.set_num_threads(1)
    setting = Setting(
        preset=preset,
        H=usual_H(preset) if H is None else H,
        k=k,
        values=values,
        step_size=step_size,
        step_decay=step_decay,
        feedback=feedback,
        target_error=target_error,
        workers=int(os.environ["WORLD_SIZE"]) if distributed else workers,
        batch=batch,
        max_steps=max_steps,
        seed=seed,
    )
    digits = load_mnist(data)
    if distributed:
        init_process_group("gloo")
    if distributed and dist.get_rank() > 0:
        program.train(setting, digits, snapshots=snapshots, every=every)
        dist.destroy_process_group()
        return
    name = f"{preset} H={setting.H}"
    compressor, exchange = setting.method
    notes = exchange.notes(compressor)
    settings = {**vars(setting), "notes": notes}
    task = "MNIST, softmax regression"
    about = {"task": task, "method": name, "parameters": D}
    with logged("train", seed, settings, log, **about) as lines, bars() as drawn:
        drawn.add(name, 0)

        def on_progress(p: program.Progress) -> None:
            lines.write("evaluation", **vars(p))
            drawn.advance(
                name, f"step {p.step}, error {p.test_error:.4f}, {format_size(p.uplink)} up"
            )

        def meet(optimizer: LocalSGD, step: int) -> None:
            Measured(optimizer, lines, norms=norms, step=step)

        result = program.train(setting, digits, on_progress, snapshots, every, meet, norms)
        lines.write("result", **result)
        outcome = "reached" if result["reached"] else "not reached"
        drawn.finish(name, f"target {setting.target_error:g} {outcome}")
    if distributed:
        dist.destroy_process_group()
    bits = result["fixed_width_bits"]
    fixed = "" if bits is None else f", {bits / 1e6:.3f} Mbit in fixed width"
    typer.echo(
        f"{name}: test error {result['test_error']:.4f} ({outcome} {setting.target_error:g}) after "
        f"{result['steps']} steps, {result['rounds']} rounds; uplink of {setting.workers} workers "
        f"{format_size(result['framed_bytes'])} framed{fixed} (the papers' count: each update "
        f"once, no replies); {result['seconds']:.1f} s"
    )
    if result["stopped"]:
        typer.echo(f"Stopped on request: the same command resumes from {snapshots}.")
    for note in notes:
        typer.echo(f"{note}.")
    echo(f"log: {lines.file}")
    if json is not None:
        write_json(json, document("train mnist", seed, [result]))
