"""Splits gradient accumulation windows between machines, for each library that manages them.

A *window* is the sequence of micro-batches in one optimizer step; this package has nothing to do
with the Windows operating system. A machine runs only its own micro-batches, and scales their
losses so that its gradient is the mean over them. One of its own micro-batches always comes last in
the window, where DDP reduces and the optimizer steps. See also script/join_mode/split/.

A `Cut` describes how a step is split, and the `StepSampler` assigns micro-batches to machines.
"""
