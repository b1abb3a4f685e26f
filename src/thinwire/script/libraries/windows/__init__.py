"""Splits the accumulation window of each library that owns one; see script/join_mode/split/.

A machine runs only its own micro-batches, and scales their losses so that its gradient is their
mean. One of them always comes last in the window, where DDP reduces and the optimizer steps.
"""
