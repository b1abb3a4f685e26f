"""The text around the stored tables of each page; `python -m bench.pages` writes them."""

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

## Orthogonalization

GPT-2's shapes, 124 M parameters, on one thread in float32. The plain product multiplies each hidden
matrix by a square one. The last column says on how many tokens forward and backward take as long.

{orthogonalization}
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
[orthogonalizing the update](kernels.md#orthogonalization).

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
[chooses where its state lives](../../docs/concepts/local-steps.md#memory).
The peak includes temporaries, which
are a smaller share of a larger model.

{memory}

## Counts

Counts are for one worker, and bytes are for each parameter. The peak is device memory beyond the
model, the global model's copy and the residual. Launches include torch's operations.

{counts}

## Without Triton

On [such a GPU, and on MPS](../../docs/reference/compatibility.md#gpus), the host
compresses. These are the copies for each parameter of a small GPT-2, with gradients of 4 bits.

{copies_without_triton}

One core then needs this processor time for each million parameters, without the copies. A round
includes the orthogonalization, which a CUDA device still does itself.

{times_without_triton}

## Two machines of eight ranks

A settled round with its four local steps, on the first rank, under DDP. Bytes are for each
parameter, and "held" is what the GPU has beside the model during a step. The next table has the
figures for join mode.

{machines}

## The host of a joined machine

A machine of eight ranks trains a GPT-2 with a machine of one rank, through an
encrypted folder. It runs torch's CUDA build on
[a mock of the GPUs](../../tests/integration/cuda/README.md), with the compressor of a settled run,
and without orthogonalization, which runs on the GPUs.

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
is the time of its memory traffic alone, without that of
[orthogonalization](kernels.md#orthogonalization).

{times}
"""

BUDGETS = """
## A real run

[An unchanged `Trainer` script](../netlab/slow_link_script.py) fine-tunes all weights of
EleutherAI's Pythia-14m, for one epoch of 600 windows of 64 tokens. A step has one window, so the
machines are numbered, and shard the data. Steps sleep until they have taken 0.5 s, and
rounds run on the two cores that all share. The link has 563 kbit/s: a budget of 0.02, as for 1 B
parameters with steps of a second at 20 Mbit/s.

Seconds are from the first step to the saved model. The forecast is the first one in
the run's own log, and bytes are those of the first machine's interface, in one direction. One seed.

{slow}

That first forecast rests on a probe of one direction at a time. With both directions full, TCP Reno
carries only about five sixths of the link's rate. A forecast allows only for a tenth.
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
`tw.Bucket`, and the first has [the listener](../../docs/guides/connect-machines.md), too.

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
fail](../../docs/reference/commands.md). Each fault scenario is compared with a fault-free
baseline. One of the 359 test images is 0.28 points. The last column says how exactly all updates
are accounted for; in gossip that is limited by float32 sums over all rounds.

{chaos}

## Rented machines

Three or four numbered machines run an ordinary script with local steps, through a port or a folder.
Each is [restarted](../../docs/guides/handle-failures.md) until it exits with 0.
Each scenario draws three faults
from these: SIGKILL; SIGTERM with exit code 0 or 143; a crash; an evaluation of 15 s on one machine;
a listener that loses its disk; a machine that stays away. Others may return with an empty disk.

A scenario passes if all restart loops end with 0, all machines that reach the end have the stored
model, and its loss is at most 1.25 times that of the fault-free baseline.

{rented}

Waiting is the time in steps that take over 0.25 s, as a share of the time in which machines ran.
The first step of each start is left out. These scenarios ran one at a time, on an idle machine.

{rented_waits}

## A hub and its workers are killed

Four workers learn digits through a hub, with 500 updates each. Each kill is a SIGKILL, and the
process is restarted at once. "Sent", "acknowledged" and "applied" count updates. A worker that is
killed after its last update takes one more step, and sends that, too.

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

SUITE = """
## How much the first rounds send

Four workers train the GPT from scratch, with AdamW, H = 8
and one seed. All methods have the learning rate of the longer runs above. Both presets compress
with `TopK(density=0.05, thinning=0.75) >> TwoLevel()`.

{short}

## Orthogonalization in bands

Two workers train a GPT with one block of width 512, for 320 steps of 512 tokens, with
`isoloco(H=8)` and one seed. A band of 1024 rows holds a whole matrix. The default takes a quarter,
which is 128 rows here, and [saves time](kernels.md#orthogonalization). Wider models were not
compared.

{bands}
"""

PAPERS = """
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
    "suite": SUITE,
    "budgets": BUDGETS,
    "papers": PAPERS,
    "kernels": KERNELS,
    "real_size": REAL_SIZE,
    "gpu_model": GPU_MODEL,
    "lines": LINES,
    "faults": FAULTS,
}
