"""Splits the accumulation window of each library that manages one; see script/join_mode/split/.

A window is the sequence of micro-batches in one optimizer step. A machine runs only its own
micro-batches, and scales their losses so that its gradient is the mean over them. One of its own
micro-batches always comes last in the window, where DDP reduces and the optimizer steps.

A `Cut` describes how a step is split, and the `StepSampler` assigns micro-batches to machines.
"""
