"""Local steps: `LocalSGD`, and everything that runs its rounds. Start with optimizer.py.

Each part imports only those above it:

    worker/          `Worker`: one worker's model, settings, and state between rounds
    runtime/         `RoundRunner` begins and applies rounds; the `Group` interface; resuming
    process_group/   the `Group` of a torch.distributed process group
    optimizer.py     `LocalSGD`
    resolve.py       turns presets and command-line options into settings
    simulate/        all workers in one process, in lock-step or in virtual time
    store_rounds/    the `Group` of an object store, a shared folder or a listener
    join_protocol/   join mode with local steps, on top of store_rounds/

What a round computes is in `thinwire.algorithm`.
"""
