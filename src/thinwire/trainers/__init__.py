"""Rounds in loops that are not the user's own: Hugging Face's, Lightning and Accelerate.

    attach.py       `tw.attach`: rounds for an optimizer that the program steps itself; start here
    huggingface/    the callback for `Trainer`
    lightning/      the strategy for Lightning
    accelerate.py   what `attach` does for an optimizer that an Accelerator has prepared

The plug-ins and `thinwire.script` share the other modules, such as:

    evaluation.py   lets an evaluation see the global model
    rollouts.py     tells a rollout from an evaluation
    skips.py        finds the steps that one rank has skipped
    sites.py        makes the ranks of each machine one worker
    rank_state.py   saves each rank's own state in a trainer's checkpoint
"""
