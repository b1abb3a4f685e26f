"""The text of each page that consists of stored tables; `python -m bench.pages` writes them."""

KERNELS = """
# Kernels beside a memory copy and plain torch

The operations of a round on the host, for the 25.6 M entries of ResNet-50, drawn from N(0, 1).
Times are medians on one thread. `thinwire bench kernels` measures other sizes on your machine.

- **Copies** is the time as a multiple of `y.copy_(x)` on the same vector, timed in turns with it.
- **Torch** is how many times slower plain torch is.
- **Above** is how far the bytes exceed the entropy. Scaled by the l2 norm, nearly all codes are
  zero, so a fixed width is far above it.
- **Two threads** is how many times faster they are than one. Most kernels are bound by memory,
  whose bandwidth this machine shares with others.

"Two levels" is the quantizer of both presets.

{kernels}
"""

REAL_SIZE = """
# Rounds at real sizes

The model has the tensors of GPT-2: 124 M parameters in float32. A random change of all weights
stands for the local steps. Each worker is a process with one thread, and they connect over
loopback.

## Time and memory of a round

- **Settled** rounds come after the density has fallen to its final value. Round 0 includes the
  first write to the residual's memory.
- **Time in model copies** is a round's time divided by the time to copy the model once in memory.
  The copy is timed in the same run, on all workers at once.
- **Peak memory** is the process's peak beyond the model itself, from before `LocalSGD(...)` to the
  last round. The compiled kernels take about 100 MB more, for any model.

{rounds}

`isoloco` is the default preset of `thinwire run`. Over half of its time goes into
[orthogonalizing the update](evening.md).

## Peak memory in each group

Bytes a parameter beyond the model itself, with `isoloco`: the higher peak of two workers. A hub
refuses that preset, and runs `qsparse_local_sgd`. The workers begin with different weights, so one
receives the whole model. One worker of the bucket, a folder, also stores a model checkpoint.

{groups}

## Memory for saving and loading

How far the peak resident memory rises during each operation, on the worker of two where it rises
more. They run plain SGD and `isoloco`, and are one local step past a round. `resume` includes the
residual's 4 bytes, which a new worker has not touched yet.

{saving}

## Bytes on the busiest link

How many times fewer bytes cross the busiest link than in DDP's ring all-reduce, with H = 8 and the
presets' compressor. `Auto()` is their exchange; a bucket and a bound need `Gather()`. The workers
start from the same weights. The bytes are calculated from each exchange's `traffic`, with the
frame sizes of normally distributed updates.

{links}
"""

GPU_MODEL = """
# A round on a GPU, estimated

**No figure here was measured on a GPU.** `make gpu` measures on yours.

The operations of `isoloco`, the default preset, are counted on a simulated device, for a GPT-2 of
4.4 M parameters that is split into chunks like a large model. `late` is the steps of overlap.

## Memory

Bytes a parameter on one GPU, beside a float32 model and its gradients. Two workers run their first
two rounds, which are the largest. The GPU refuses more than is free, and the worker
[chooses where its state lives](../../docs/memory.md#on-a-gpu). The peak includes temporaries, which
are a smaller share of a larger model.

{memory}

## Counts

Counts are for one worker, and bytes are for each parameter. The peak is device memory beyond the
model, the global model's copy and the residual. Launches include torch's operations.

{counts}

## Two machines of eight ranks

A settled round with its four local steps, on the first rank, under DDP. Bytes are for each
parameter, and "held" is what the GPU has beside the model during a step. The next table has the
figures for join mode.

{machines}

## The host of a joined machine

A machine of eight ranks trains a GPT-2 with a machine of one rank, through an
encrypted folder. It runs torch's CUDA build on [a mock of the GPUs](../../tests/cuda/README.md),
with the compressor of a settled run, and without orthogonalization, which runs on the GPUs.

Figures are bytes for each parameter. The first is the most that one rank copies to its GPU in a
round. The others are memory on the host: the sum of each rank's peak, without the temporaries of
the mock's kernels. The ranks peak at different times, so this is an upper limit. Some 25 MB of each
rank are pinned blocks and other buffers.

At the start the state waits on the host, and under DDP each rank's copy of the model does, too. In
an overlapped round under DDP, each rank's host receives the changed entries of all.

{host}

## Milliseconds

Times are for 100 M parameters, without the network and without entropy coding. The host's work on
indices is measured: it encodes them if more than an eighth of the entries is kept, and else the
device does. All else is calculated from byte counts and the constants in the script. A GPU's column
is the time of its memory traffic alone, without that of [orthogonalization](evening.md).

{times}
"""

SCRIPTS = """
# Four public scripts in DDP mode

Each script ran with the same command under DDP, and under `thinwire run` with no option. No script
has an edit for thinwire, and no learning rate was tuned. There are two hosts with one rank each:
network namespaces on one disk, joined by an unshaped link. One seed.

Each thinwire run was killed with SIGKILL about halfway, some steps after a checkpoint, and then
resumed by the script's own code. DiT has no such code, so it ran through, as all DDP runs did.
**Bytes** are what a host's interface counted in the busier direction, with start-up and the
scripts' own collectives. thinwire's include the second start and the repeated steps.

{scripts}

The thinwire runs had the machine to themselves. `H="auto"` depends on measured times, so a rerun
may choose another H. nanoGPT reseeds when it resumes, so its two runs are scored on different
batches.

## The commands

`HOSTS` is `--nnodes 2 --nproc_per_node 1 --node_rank R --master_addr ADDRESS --master_port PORT`.
The part in brackets was added to resume. Where a script insists on CUDA, it was edited for the CPU,
alike for both runs.

**karpathy/nanoGPT, 3adf61e1**, on Tiny Shakespeare. For the CPU: no `set_device`, no `cuda` device,
no `device_ids`.

```sh
thinwire run torchrun HOSTS train.py config/train_shakespeare_char.py --out_dir=OUT --device=cpu \\
  --backend=gloo --dtype=float32 --compile=False --n_layer=4 --n_head=4 --n_embd=128 \\
  --block_size=64 --batch_size=6 --gradient_accumulation_steps=4 --dropout=0.0 --max_iters=400 \\
  --lr_decay_iters=400 --eval_interval=200 --eval_iters=50 --log_interval=1 \\
  --always_save_checkpoint=True [--init_from=resume]
```

**huggingface/pytorch-image-models (timm), aa4b5850**, on CIFAR-10 (Krizhevsky, Nair and Hinton) as
JPEG files: 20,000 pictures to train, and 4,000 to test. For the CPU: no `device_ids`.

```sh
thinwire run torchrun HOSTS train.py --data-dir cifar10 --train-split train --val-split test \\
  --model test_resnet --num-classes 10 --input-size 3 32 32 --crop-pct 1.0 --scale 0.7 1.0 \\
  --color-jitter 0 -b 64 -vb 250 -j 1 --epochs 2 --warmup-epochs 0 --model-ema \\
  --model-ema-decay 0.99 --device cpu --log-interval 10 --output OUT --experiment run \\
  [--resume OUT/run/last.pth.tar]
```

**facebookresearch/DiT, ed81ce22**, on 6,400 of CIFAR-10's training pictures. For the CPU: Gloo, no
CUDA calls, pixels in place of the VAE's latents, and a smaller model, `DiT-T/4`, of depth 4 and
width 128. Its saved model was scored on 1,000 test pictures.

```sh
thinwire run torchrun HOSTS train.py --data-path cifar10-part --results-dir OUT --model DiT-T/4 \\
  --image-size 32 --num-classes 10 --epochs 1 --global-batch-size 32 --num-workers 0 \\
  --log-every 50 --ckpt-every 200
```

**TRL 1.20.0**, with transformers 5.27.1, fine-tunes EleutherAI/pythia-14m on passages of Tiny
Shakespeare; no code was edited. In the model's file `embed_out.weight` was renamed to
`lm_head.weight`, without which transformers does not resume the head. `sft.yaml` names model and
data, and sets `use_cpu`, float32, no gradient checkpointing, `max_length: 64`, batches of 2,
`max_steps: 80`, and an evaluation and a checkpoint every 40 steps.

```sh
thinwire run trl sft --config sft.yaml --output_dir OUT HOSTS \\
  [--resume_from_checkpoint OUT/checkpoint-40]
```
"""

JOIN = """
# Two machines that share one port

The machines are network namespaces on one host. No GPU and no rented machine was tried.

## Three public scripts

Each script ran across both machines in its **own** way, with all ports open and no fault. Then each
machine ran it alone, **joined** by `thinwire run`. A firewall left one port open on machine 0, and
none on machine 1. No script has an edit for thinwire. The link is unshaped; one seed.

In the joined run, machine 1 was killed with SIGKILL after about a third of the steps. It was
restarted at once by the same command, from the script's own checkpoint. These runs are shorter than
a restart, so machine 0 trained alone for about 30 steps, and was then paused until the other
trained again.

{scripts}

**Loss** is that of machine 0's last evaluation. nanoGPT and torchtitan draw the batches for it from
their held-out text; torchtitan's depend on the number of ranks. Its joined loss is that of one
machine's own weights; the other scored 2.959.

**Bytes** are what machine 0's interface counted in the busier direction. Most of a joined run's are
from the start and from the restart of machine 1.

These runs measure loss and traffic. For the files that the machines save, see
[Programs that work](../../docs/programs.md#judged-by-their-files).

## Beside the fastest machine alone

An MLP of 0.15 M parameters learns from 600 batches. To imitate a GPU, a step sleeps until its
passes have taken 0.1 s, divided by the machine's speed. The link has 100 Mbit/s and a round trip of
50 ms. With so small a model, a round costs latency and compression, but hardly any bandwidth.
The clock runs on the fastest machine, from the end of its first step to the end of its last round,
plus one step. All machines of a run have saved the same model. One seed.

{speed}

"Known" says [how the speeds were found](../../docs/speeds.md#how-speeds-are-found). The script that
counts steps takes 600 on the fastest machine, so a second machine can only add data. The slower
script then still has its remaining steps to take, which are not timed here.

### A slow link

[An unchanged `Trainer` script](../netlab/joined_trainer.py) fine-tunes all weights of EleutherAI's
Pythia-14m, for one epoch of 600 windows of 64 tokens. Steps sleep until they have taken 0.5 s, and
rounds run on the two cores that all share. Two equal machines have a link of 563 kbit/s: a
[budget](../../docs/slow-links.md#the-budget) of 0.02, as for 1 B parameters with steps of a second
at 20 Mbit/s. Seconds are from the first step to the saved model. The forecast is the first one in
the run's own log, and bytes are those of the first machine's interface, in one direction. One seed.

{slow}

That first forecast rests on a probe of one direction at a time. With both directions full, TCP Reno
carries only about five sixths of the link's rate. A forecast allows only for a tenth.

## The commands

For a script's own run, `HOSTS` is `--nnodes 2 --node_rank R --master_addr ADDRESS --master_port
PORT`. For a joined run it names only a port on 127.0.0.1, and each machine has its own `OUT` and
one of these two lines before its command. The part in brackets was added to resume.

```sh
thinwire run --listen 0.0.0.0:7077 --join FOLDER --key run.key --machine 0/2 ...
thinwire run --join ADDRESS:7077 --key run.key --machine 1/2 ...
```

All train on Tiny Shakespeare, from random weights. The edits for the CPU are alike for both runs.

**karpathy/nanoGPT, 3adf61e1.** For the CPU: no `set_device`, no `cuda` device, no `device_ids`. It
divides its accumulation among its ranks, so for equal batches `G` is 2 in its own run, else 1.

```sh
torchrun --nproc_per_node 1 HOSTS train.py config/train_shakespeare_char.py --out_dir=OUT \\
  --device=cpu --backend=gloo --dtype=float32 --compile=False --n_layer=4 --n_head=4 --n_embd=128 \\
  --block_size=64 --batch_size=6 --gradient_accumulation_steps=G --dropout=0.0 --max_iters=300 \\
  --lr_decay_iters=300 --eval_interval=100 --eval_iters=30 --log_interval=1 \\
  --always_save_checkpoint=True [--init_from=resume]
```

**TRL 1.20.0**, with transformers 5.27.1, trains a Llama of 2 layers and width 128, with
torchtitan's test tokenizer. For the CPU: one line lets Accelerate 1.16.0 use FSDP there.
`sft.yaml` names model
and data, and sets FSDP of version 2, `use_cpu`, float32, no gradient checkpointing,
`max_length: 64`, batches of 1, a learning rate of 0.001, one epoch of 640 passages, an evaluation
at its end, and a checkpoint every 40 steps.

```sh
trl sft --config sft.yaml --output_dir OUT --nproc_per_node 2 HOSTS \\
  [--resume_from_checkpoint OUT/checkpoint-40]
```

**pytorch/torchtitan, v0.2.2**, which resumes by itself. For the CPU: `cpu` as its device, no memory
statistics, no `device_ids`, plain sums for Gloo, and the debug model cut to 2 layers, width 128 and
8 heads. To score equally many tokens, `V` is 4 in its own run, and 8 joined.

```sh
torchrun --nproc_per_node 2 HOSTS -m torchtitan.train --job.dump_folder OUT \\
  --job.config_file torchtitan/models/llama3/train_configs/debug_model.toml \\
  --training.dataset_path TRAIN --training.steps 150 --training.seq_len 64 \\
  --training.local_batch_size 1 --training.mixed_precision_param float32 \\
  --activation_checkpoint.mode none --debug.seed 0 --checkpoint.enable --checkpoint.interval 50 \\
  --validation.enable --validation.dataset c4_test --validation.dataset_path HELD_OUT \\
  --validation.seq_len 64 --validation.freq 150 --validation.steps V
```
"""

LINES = """
# What the link costs a round

The hosts are network namespaces that share one machine's cores, joined by
[a relay](../README.md#the-lab). TCP has cubic and the kernel's default buffers.

## A round beside one plain TCP stream

Seconds, as medians of 5, each after a pause. A round sends exact values, and its time includes
encoding. The stream carries as many bytes from each host to the next. "Ideal" is the time of these
bytes at the full rate, plus half a round trip.

{streams}

## Round trips

A tiny model with `qsparse_local_sgd`, at 400 ms. The start is `LocalSGD()` and its first round,
after `init_process_group`. A round includes `Snapshots.after_step()`, and counts what local steps
wait.

{trips}

## `thinwire plan` beside measured rounds

Seconds of a settled round of `qsparse_local_sgd`, with 24 M parameters.

- **Transfer** and **TCP** are the two parts of the plan's column `wire`: the frames at the link's
  rate and latency, and what slow start, the send buffer and loss add.
- **Coding** is the time of compression. It is measured by the same round on as many hosts, with no
  rate limit or delay.
- **Plan** is the sum of the three.
- **Measured** is the median of 3 rounds, and of 5 on a link with loss. A round lasts from the first
  host's start to the last host's end. Before each, the connections are idle for 1 to 3 seconds, as
  during local steps.

{plan}

## A machine is one worker

A script for DDP trains an MLP of 2.2 M parameters for 20 rounds, under
`thinwire run --preset qsparse_local_sgd` on an unshaped link. Both layouts take the same 128 rows
in a step. "Link" is the busiest direction of either host's interface, and "log" is what the last
line of rank 0 says. The log does not count headers, connections and requests to torch's store,
which shows in a run that sends so little.

{machines}

## Rounds through one port

The hosts are network namespaces that share one machine's cores. Each has one worker with
`tw.Bucket`, and the first has [the listener](../../docs/port.md), too.

### Time

Seconds of a round of two machines, at 100 Mbit/s and a round trip of 50 ms. They are medians of 7,
each after a pause, until the slower machine has ended. The process group does not encrypt.

{time}

### The listener's link

MB a round at the interfaces, with updates of 1 MB:

{link}

### Memory

Resident MB, with two machines and updates of 0.2 MB:

{memory}
"""

FAULTS = """
# Faults

## Random faults

Four worker processes learn digits while [some are killed or stopped, and links or disks
fail](../../docs/reliability.md#try-it-chaos). Each fault scenario is compared with a fault-free
baseline. One of the 359 test images is 0.28 points. The last column says how exactly all updates
are accounted for; in gossip that is limited by float32 sums over all rounds.

{chaos}

## Rented machines

Three or four machines run an ordinary script in join mode, through a port or a folder. Each is
[restarted](../../docs/rented.md) until it exits with 0. Each scenario draws three faults from
these: SIGKILL; SIGTERM with exit code 0 or 143; a crash; an evaluation of 15 s on one machine; a
listener that loses its disk; a machine that stays away. Others may return with an empty disk, too.

A scenario passes if all restart loops end with 0, all machines that reach the end have the stored
model, and its loss is at most 1.25 times that of the fault-free baseline.

{rented}

Waiting is the time in steps that take over 0.25 s, as a share of the time in which machines ran.
The first step of each start is left out. These scenarios ran one at a time, on an idle machine.

{rented_waits}

## A hub and its workers are killed

Four workers learn digits through a hub, with 500 updates each. Each kill is a SIGKILL, and the
process is restarted at once. "Sent", "acknowledged" and "applied" count updates.

{hub}

## Altered messages to a hub

A client sends altered and random messages to a hub on loopback. The script checks every 500
messages that the hub's state is unchanged, and at the end that a worker can continue. Memory is
that of client and hub together, over the last four fifths of the messages.

{fuzz}

## Days over a bucket, in virtual time

The workers run the real code, in rounds of 300 s with `wait=60`. The store is simulated: it shows
new objects after a lag, loses 2 % of its responses, and lets old objects expire.

The columns from "pause" to "error" count a scenario's events. A twin is a second process with the
same rank. An error ends a worker, which is then restarted. A worker's share is that of the
rounds that include its update, among those in which it was running and the store was healthy. The
script checks that replicas are equal after every round, and that no update is applied twice.

{bucket}

## One bad worker of eight

`qsparse_local_sgd` with H = 8 sends 5 % of the entries. Cells give the mean and the standard
deviation of 3 seeds. A star marks a result that is worse than that of the good workers alone by
more than two of their standard deviations. Shards are alike (IID) or sorted (non-IID).

Accuracy in percent of an MLP (784-64-10) on MNIST, after 240 local steps of SGD:

{MNIST}

Bits a byte of a small GPT, after 160 local steps of AdamW:

{GPT}
"""

CHOICES = """
# Choices in the methods

## How much the first rounds send

Four workers train [the suite's](suite.md) GPT of 117,376 parameters from scratch, with AdamW, H = 8
and one seed. All methods have the learning rate of the suite's longer runs. Both presets compress
with `TopK(density=0.05, thinning=0.75) >> TwoLevel()`.

{short}

## Where gossip comes to rest

Eight workers minimize a quadratic of 256 entries, with H = 5 exact steps of 0.1 and one seed. Each
worker has its own minimum. A cell gives two errors: of the mean model / of the workers' own models.
Both are the root mean square over rounds 150 to 199, divided by the length of the optimum.

On a ring graph, with the same curvatures on all workers:

{floor}

With 8 bits and curvatures that differ, by whether workers mix before or after their local steps:

{mixing}
"""

TEXTS = {
    "choices": CHOICES,
    "kernels": KERNELS,
    "real_size": REAL_SIZE,
    "gpu_model": GPU_MODEL,
    "scripts": SCRIPTS,
    "join": JOIN,
    "lines": LINES,
    "faults": FAULTS,
}
