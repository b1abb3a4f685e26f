"""Adds synchronous steps or rounds to a training script that was written without thinwire.

In DDP mode, rounds replace the all-reduce of the script's DDP wrapper. In join mode (`--join`),
each machine runs the script with its own process group, and the machines exchange gradients or
updates with each other.

The *follower* is the object that watches a script through hooks and patches. A *site* is the set of
ranks that together form one worker, usually the ranks of one machine.

The parts are listed from the top down, and each part imports only the parts below it:

    startup/, prefix.py     detect when a process under `thinwire run` imports a library
    wrapper.py              `tw.DistributedDataParallel`
    libraries/              the patches, one file for each library
    ddp_mode/, join_mode/   the two `World`s, which hold all that differs between the modes
    follower.py             finds the optimizers and their models, and ends their rounds
    rounds.py               the rounds of one optimizer

The follower must find out what the script is doing. Each of these modules explains its method:

    Which model does an optimizer train?               follower.py
    Does the script step without an optimizer?         manual_steps.py
    Do its optimizers step inside the backward pass?   backward_steps.py
    Has one rank skipped a step, or stopped?           in_step.py
    When does the script end?                          loops.py
    Has it ended an epoch, or left its loop?           closing/
    Have all ranks ended?                              ending.py
    Have all machines saved the same model?            checks/
    Does a loader train?                               join_mode/watch/roles.py
    Can a step be split?                               join_mode/split/
    When is a step's gradient complete?                join_mode/synchronous/gradients.py
    Is a forward pass an evaluation, or a rollout?     ../trainers/evaluation.py, rollouts.py
    What has the script written into the model?        ../local_steps/worker/writes/
    What does its optimizer do?                        ../local_steps/worker/probe.py
    Which checkpoint has each rank loaded?             ../local_steps/runtime/resumer.py
    Is this a restart, or the next training?           ../coordination/state/trainings.py
"""
