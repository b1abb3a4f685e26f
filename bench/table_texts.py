"""The text around the stored tables of each page; `python -m bench.pages` writes them."""

KERNELS = """
# Kernels beside a memory copy and plain torch

The table times the CPU operations of a round on 25.6 M elements, the size of ResNet-50, drawn from
N(0, 1). Times are medians on one thread. `python -m bench.commands kernels` measures other sizes
on your machine.

- **Copies** is the time as a multiple of `y.copy_(x)` on the same vector, timed alternately.
- **Torch** is the kernel's speedup over plain torch.
- **Above** is how far the output's size exceeds its entropy. With scaling by the l2 norm, nearly
  all codes are zero, so fixed-width codes are far above the entropy.
- **Two threads** is the speedup over one thread. Most kernels are bound by memory bandwidth, which
  this machine shares with others.

"Two levels" is the quantizer of the `isoloco` and `qsparse_local_sgd` presets.

{kernels}

## Orthogonalization

The tensors have GPT-2's shapes, with 124 M float32 parameters, and one thread processes them. The
plain product multiplies each hidden matrix by a square matrix, and *products* is the time as a
multiple of that. The last column is the number of tokens whose forward and backward pass would take
as long.

{orthogonalization}
"""

REAL_SIZE = """
# Rounds at real sizes

The model has the tensors of GPT-2: 124 M parameters in float32. A random change of all weights
replaces the local steps. Each worker is a process with one thread, and the workers connect over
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

Each cell is the higher peak of two workers with `isoloco`, in bytes per parameter beyond the model
itself. A hub does not support that preset, so it runs `qsparse_local_sgd`. The workers start with
different weights, so one of them receives the whole model. The bucket is a folder here, and one of
its workers also stores a model checkpoint.

{groups}

## Memory for saving and loading

Each cell is the rise in peak resident memory during an operation, on whichever of two workers it
rises more. The workers run plain SGD with `isoloco`, and are one local step past a round. `resume`
includes the residual's 4 bytes per parameter, which a new worker has not written yet.

{saving}

## Bytes on the busiest link

Each cell says how many times fewer bytes cross the busiest link than in DDP's ring all-reduce, with
H = 8 and the presets' compressor. The presets exchange updates with `Auto()`, whereas an object
store or a bound on updates needs `Gather()`. The workers start from the same weights. The bytes are
calculated from each exchange's `traffic`, with the frame sizes of normally distributed updates.

{links}
"""

GPU_MODEL = """
# A round on a GPU, estimated

**No figure here was measured on a GPU.** `make gpu` measures on yours.

The operations of `isoloco`, the default preset, are counted on a simulated device, for a GPT-2 of
4.4 M parameters that is split into chunks like a large model. `late` is the number of local steps
that overlap a round.

## Memory

Figures are bytes per parameter on one GPU, in addition to a float32 model and its gradients. Two
workers run their first two rounds, which are the largest. The simulated GPU refuses to allocate
more than the *free* amount, and the worker
[chooses where to keep its state](../../docs/concepts/local-steps.md#memory).
The peak includes temporaries, which are a smaller share for a larger model.

{memory}

## Counts

Counts are for one worker, and bytes are per parameter. The peak is the device memory beyond the
model, the copy of the global model and the residual. *Waits* counts how often the host waits for
the device. *Launches* counts kernel launches, including torch's operations.

{counts}

## Launches of a synchronous step

The table counts the launches and copies with which one of two machines compresses and averages a
gradient. The codecs run on meta tensors. An operation of torch counts once, although cuBLAS or
cuSOLVER may take several kernels for it. At 1 bit, matrices are sent as
[low-rank factors](../../docs/concepts/low-rank-gradients.md).

{launches}

## Without Triton

On [a GPU without Triton, and on MPS](../../docs/reference/compatibility.md#gpus), rounds run on the
host. So do the synchronous steps of MPS. The table gives the bytes copied per parameter of a small
GPT-2, with 4-bit gradients.

{copies_without_triton}

The next table gives the CPU time that one core then needs per million parameters, excluding the
copies. A round's time includes orthogonalization, which a CUDA device still does itself.

{times_without_triton}

## Two machines of eight ranks

The table covers one settled round and its four local steps, on the first rank, under DDP. Bytes are
per parameter, and *bytes held* is the GPU memory in use during a step, in addition to the model.
The next section has the figures for join mode.

{machines}

## The host of a joined machine

A machine of eight ranks trains a GPT-2 with a machine of one rank, through an
encrypted folder. It runs torch's CUDA build on
[a mock of the GPUs](../../tests/integration/cuda/README.md), with the compressor of a settled run,
and without orthogonalization, which runs on the GPUs.

Figures are bytes per parameter. *To a GPU* is the most that one rank copies to its GPU in a round.
The other columns are host memory: the sum of the ranks' peaks, excluding the temporaries of the
mock's kernels. The ranks peak at different times, so this is an upper bound. About 25 MB per rank
are pinned blocks and other buffers.

At startup the loaded state is held on the host, and under DDP so is each rank's copy of the model.
In an overlapped round under DDP, each rank receives the changed elements of all ranks in host
memory.

{host}

## Milliseconds

Times are for 100 M parameters, and exclude the network and entropy coding. The host's time for
index coding is measured. The host encodes the indices if more than an eighth of the elements are
kept, and otherwise the device does. All other times are calculated from byte counts and the
constants in the script. Each GPU's column is the time of its memory traffic alone, excluding
[orthogonalization](kernels.md#orthogonalization).

{times}
"""

BUDGETS = """
## A real run

[An unchanged `Trainer` script](../netlab/slow_link_script.py) fine-tunes all weights of
EleutherAI's Pythia-14m, for one epoch of 600 windows of 64 tokens. A step has only one window, so
the machines are numbered and shard the data. Each step sleeps until it has taken 0.5 s, and rounds
run on the two cores that all machines share. The link has 563 kbit/s. That is a budget of 0.02, the
same as for 1 B parameters with one-second steps at 20 Mbit/s.

*Seconds* are measured from the first step until the model is saved. *Time beside one* is the ratio
to one machine's time, and *forecast* is the first prediction of that ratio in the run's log.
*Bytes* is the traffic of the first machine's interface, in one direction. There is one seed.

{slow}

The first forecast is based on a probe of one direction at a time. With both directions saturated,
TCP Reno carries only about five sixths of the link's rate, while the forecast allows for a
shortfall of only a tenth.
"""

LINES = """
# What the link costs a round

The hosts are network namespaces that share one machine's cores, joined by
[a relay](../README.md#the-lab). TCP uses CUBIC and the kernel's default buffers.

## A round beside one plain TCP stream

Times are in seconds, and each is the median of 5 measurements that follow a pause. A round sends
uncompressed values, and its time includes encoding. The plain TCP stream carries the same number of
bytes from each host to the next. *Ideal* is the time for these bytes at the full rate, plus half a
round trip. *Loss* is packet loss, and *ratio* is the round's time divided by the stream's.

{streams}

## Round trips

A tiny model trains with `qsparse_local_sgd`, over a link with a round trip of 400 ms. Each cell is
a time in round trips. *Start* covers `LocalSGD()` and its first round, after `init_process_group`.
A round's time is how long the local steps wait for it, including `Snapshots.after_step()`.

{trips}

## `thinwire plan` beside measured rounds

Times are in seconds, for a settled round of `qsparse_local_sgd` with 24 M parameters.

- **Transfer** and **TCP** are the two parts of the plan's column `wire`. The first is the time to
  send the frames at the link's rate and latency. The second is the time added by slow start, the
  send buffer and packet loss.
- **Coding** is the compression time. It is measured by running the same round on the same number of
  hosts, with no rate limit or delay.
- **Plan** is the sum of the three.
- **Measured** is the median of 3 rounds, and of 5 on a link with loss. A round lasts from the first
  host's start to the last host's end. Before each, the connections are idle for 1 to 3 seconds, as
  during local steps.

{plan}

## A machine is one worker

A DDP script trains an MLP of 2.2 M parameters for 20 rounds, under
`thinwire run --preset qsparse_local_sgd` on a link without a rate limit. Both layouts take the same
128 samples per step. *Link* is the traffic in the busiest direction of either host's interface, and
*log* is the traffic that rank 0 reports in its last line. The log does not count headers,
connection setup and requests to torch's store, which is noticeable in a run that sends so little.

{machines}

## Rounds through one port

The hosts are network namespaces that share one machine's cores. Each has one worker with
`tw.Bucket`, and the first has [the listener](../../docs/guides/connect-machines.md), too.

### Time

Times are in seconds, for a round between two machines at 100 Mbit/s and a round trip of 50 ms. Each
is the median of 7 rounds, which follow a pause and last until the slower machine has finished. The
process group does not encrypt its traffic.

{time}

### The listener's link

Traffic at the network interfaces in MB per round, with updates of 1 MB:

{link}

### Memory

Resident memory in MB, with two machines and updates of 0.2 MB:

{memory}
"""

FAULTS = """
# Faults

## Random faults

Four worker processes train a digit classifier while [some are killed or stopped, and links or disks
fail](../../docs/reference/commands.md). Each fault scenario is compared with a fault-free
baseline. Each of the 359 test images is worth 0.28 points of accuracy. The last column is the
largest error in accounting for all updates. In gossip, float32 sums over all rounds limit that
precision.

{chaos}

## Rented machines

Three or four numbered machines run an ordinary script with local steps, through a port or a folder.
Each is [restarted](../../docs/guides/handle-failures.md) until it exits with 0.
Each scenario has three faults, chosen at random from these: SIGKILL; SIGTERM with exit code 0 or
143; a crash; a 15 s evaluation on one machine; a listener that loses its disk; a machine that never
returns. Other machines may return with an empty disk.

A scenario passes if all restart loops exit with 0, all machines that reach the end hold the stored
model, and that model's loss is at most 1.25 times the loss of the fault-free baseline.

{rented}

*Waiting* is the time spent in steps that take over 0.25 s, as a share of the machines' running
time. It excludes the first step after each start. These scenarios ran one at a time, on an idle
host.

{rented_waits}

## A hub and its workers are killed

Four workers train a digit classifier through a hub, with 500 updates each. Each kill is a SIGKILL,
and the process is restarted at once. *Sent*, *acknowledged* and *applied* count updates. A worker
that is killed after its last update takes one more step, and sends that update too.

{hub}

## Altered messages to a hub

A client sends altered and random messages to a hub on loopback. The script checks every 500
messages that the hub's state is unchanged, and at the end that a worker can continue. Memory growth
is measured for the client and the hub together, over the last four fifths of the messages.

{fuzz}

## Days over a bucket, in virtual time

The workers run the real code, in rounds of 300 s with `wait=60`. The object store is simulated: it
shows new objects after a lag, loses 2 % of its responses, and lets old objects expire.

The columns from *pause* to *error* count a scenario's events. A twin is a second process with the
same rank. An error ends a worker, which is then restarted. A worker's *share* is the fraction of
rounds that include its update, among the rounds in which it was running and the store was healthy.
The script checks that replicas are equal after every round, and that no update is applied twice.

{bucket}

## One bad worker of eight

`qsparse_local_sgd` with H = 8 sends 5 % of the elements. Each cell is the mean and the standard
deviation of 3 seeds. A star marks a result that is worse than that of the good workers alone by
more than two of their standard deviations. Shards are alike (IID) or sorted (non-IID).

Accuracy in percent of an MLP (784-64-10) on MNIST, after 240 local steps of SGD:

{MNIST}

Loss in bits per byte of a small GPT, after 160 local steps of AdamW:

{GPT}
"""

SUITE = """
## How much the first rounds send

Four workers train the GPT from scratch, with AdamW, H = 8 and one seed. All methods use the
learning rate of the longer runs above. Both presets compress with
`TopK(density=0.05, thinning=0.75) >> TwoLevel()`, where `thinning` sets the sparsity warm-up.
*Fewer bytes* is relative to DDP.

{short}

## Orthogonalization in bands

Two workers train a GPT with one block of width 512, for 320 steps of 512 tokens, with
`isoloco(H=8)` and one seed. Each matrix is orthogonalized in bands of rows, and a band of 1024 rows
holds a whole matrix. The default band has 128 rows here, a quarter of the width, which
[saves time](kernels.md#orthogonalization). Wider models were not compared.

{bands}
"""

PAPERS = """
## Where gossip comes to rest

Eight workers minimize a quadratic in 256 dimensions, with H = 5 exact gradient steps of size 0.1
and one seed. Each worker has its own minimum. Each cell gives two errors: that of the mean model,
then that of the workers' own models. Both are the root mean square over rounds 150 to 199, divided
by the norm of the optimum.

On a ring graph, with the same curvatures on all workers:

{floor}

With 8 bits and different curvatures, where workers mix either before or after their local steps:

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
