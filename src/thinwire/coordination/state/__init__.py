"""The trainings of a run, and the phases of each training.

A command such as `python pretrain.py && python finetune.py` has two *trainings*. Within a training,
a new *phase* starts when more tensors train, or when the script replaces the weights.
"""
