"""The operators that treat each row by itself, and how a machine runs them on its own rows.

An operator without a rule gathers its operands first, which costs time, but never the result. A
tensor *has rows* if its first dimension is a multiple of the samples, in their order. The backward
formula of each operator here must consist of operators that have a rule, too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from thinwire.base.private_apis.deferred import Operator, tensors_among

Operands = dict[str, Any]
"""An operator's arguments by name. `arguments` are as passed, and `values` add the defaults."""
NONE, MEAN, SUM = range(3)
"""torch's numbers for the `reduction` of a loss function."""

POINTWISE = {
    "_to_copy", "clone", "elu_backward", "hardshrink_backward", "hardsigmoid_backward", "hardswish",
    "hardswish_backward", "hardtanh_backward", "leaky_relu_backward", "masked_fill",
    "mish_backward", "softplus_backward", "softshrink_backward",
}  # fmt: skip
"""These lack torch's tag."""
ALONG_DIMENSIONS = {
    "_log_softmax", "_log_softmax_backward_data", "_softmax", "_softmax_backward_data", "all",
    "amax", "amin", "any", "argmax", "argmin", "cat", "cumsum", "flip", "gather",
    "linalg_vector_norm", "logsumexp", "max", "mean", "min", "scatter", "scatter_add", "select",
    "select_backward", "slice", "slice_backward", "split", "split_with_sizes", "squeeze", "sum",
    "topk", "transpose", "unsqueeze",
}  # fmt: skip
"""These treat rows alike, unless they work along the first dimension."""
OF_IMAGES = {
    f"{name}{suffix}"
    for name in ("avg_pool2d", "upsample_bilinear2d", "upsample_nearest2d", "upsample_trilinear3d")
    for suffix in ("", "_backward")
}
LOSSES = {
    "binary_cross_entropy", "binary_cross_entropy_with_logits", "huber_loss", "mse_loss",
    "smooth_l1_loss",
}  # fmt: skip
CLASS_LOSSES = {"nll_loss", "nll_loss2d"}


class Rows(NamedTuple):
    """An argument of which each machine takes its own rows."""

    tensor: Tensor


class Sizes(NamedTuple):
    """A shape whose first size shrinks with a machine's rows."""

    sizes: Sequence[int]


class Rule(NamedTuple):
    """How an operator is run on some rows.

    Args:
        compute: returns a machine's rows of the results.
        arguments: the arguments of `compute`, some of them marked as `Rows` or `Sizes`.
        finish: turns the sums that `compute` has returned for all samples into the first result.
        further: the operator's results after the first, such as `total_weight` of `nll_loss`.
    """

    compute: Callable[..., Any]
    arguments: Operands
    finish: Callable[[Tensor], Tensor] | None = None
    further: tuple[Tensor, ...] = ()


def rule_for(operator: Operator, arguments: Operands, samples: int) -> Rule | None:
    """Returns how to run an operator on one machine's rows; None if it has no rule.

    A rule is valid only if it marks every split operand as `Rows`; outputs.py checks that.
    `samples` counts the whole batch, over all machines. For `x * w` with shapes (8, 5) and (5,),
    the rule's arguments are `Rows(x)` and `w`: each machine multiplies its rows by all of `w`.
    """
    name = operator.name
    values = operator.defaults | arguments
    if operator.is_mutable:
        is_pointwise = operator.is_pointwise or name.removesuffix("_") in POINTWISE
        compute = partial(_on_copy, operator.call)
        return Rule(compute, _broadcast(arguments)) if is_pointwise and name.endswith("_") else None
    if name in ("view", "_unsafe_view", "expand") and "size" in values:
        return _reshape(operator, arguments, samples)
    if name.removesuffix("_forward").removesuffix("_backward") in CLASS_LOSSES:
        return _class_loss(operator, values, samples)
    if name.removesuffix("_backward") in LOSSES:
        return _loss(operator, values, samples)
    if name in ("sum", "mean") and _reduces_all(values):
        return _total(values, samples, is_mean=name == "mean")
    if name == "_to_copy" and values.get("device") not in (None, values["self"].device):
        return None
    if operator.is_pointwise or name in POINTWISE:
        return Rule(operator.call, _broadcast(arguments))
    if _keeps_rows_apart(name, values) and len({t.shape[0] for t in tensors_among(arguments)}) == 1:
        return Rule(operator.call, {key: _cut(key, value) for key, value in arguments.items()})
    return None


def _on_copy(write: Callable[..., Tensor], /, **arguments: Any) -> Tensor:
    return write(**arguments | {"self": arguments["self"].clone()})


def _cut(key: str, value: Any) -> Any:
    if isinstance(value, Tensor):
        return Rows(value)
    if key == "tensors":
        return [*map(Rows, value)]
    return Sizes(value) if key in ("input_size", "input_sizes") else value


def _broadcast(arguments: Operands) -> Operands:
    """Marks the tensors that have the first dimension of the result, by broadcasting's rules."""
    tensors = [*tensors_among(arguments)]
    rank = max(tensor.dim() for tensor in tensors)
    with_rows = {id(tensor) for tensor in tensors if tensor.dim() == rank and len(tensor) != 1}
    return {key: Rows(each) if id(each) in with_rows else each for key, each in arguments.items()}


def _keeps_rows_apart(name: str, values: Operands) -> bool:
    ranks = [tensor.dim() for tensor in tensors_among(values)]
    if not all(ranks):
        return False
    if name in OF_IMAGES:
        return ranks[0] >= 4
    if name == "squeeze" and "dim" not in values:  # Each machine has at least two rows.
        return True
    if name == "permute":
        return bool(values["dims"][0] % ranks[0] == 0)
    rank = ranks[0] + (name in ("unsqueeze", "select_backward"))  # `dim` indexes their result.
    given = [values[key] for key in ("dim", "dims", "dim0", "dim1") if values.get(key) is not None]
    dims = [dim for each in given for dim in (each if isinstance(each, list) else [each])]
    # No `dims` means all dimensions. Both 0 and `-rank` name the first dimension.
    return name in ALONG_DIMENSIONS and bool(dims) and all(dim % rank != 0 for dim in dims)


def _reshape(operator: Operator, arguments: Operands, samples: int) -> Rule | None:
    tensor = arguments["self"]
    meta = torch.empty_strided(tensor.shape, tensor.stride(), device="meta")
    shape = operator.call(meta, arguments["size"]).shape
    if not shape or shape[0] % samples or (operator.name == "expand" and len(shape) > tensor.dim()):
        return None
    return Rule(operator.call, arguments | {"self": Rows(tensor), "size": Sizes(shape)})


# Sums over all rows.


def _reduces_all(values: Operands) -> bool:
    return not (values.get("dim") or values.get("keepdim") or values.get("dtype"))


def _sums_of_samples(compute: Callable[..., Any], size: int, /, **arguments: Any) -> Tensor:
    """Adds up each `size` elements of the first result, in at least float32."""
    results = compute(**arguments)
    values: Tensor = results[0] if isinstance(results, tuple) else results
    is_narrow = values.dtype in (torch.float16, torch.bfloat16)
    return values.reshape(-1, size).sum(1, dtype=torch.float32 if is_narrow else None)


def _finish(divisor: float | Tensor | None, dtype: torch.dtype, sums: Tensor) -> Tensor:
    total = sums.sum() if divisor is None else sums.sum() / divisor
    return total.to(dtype) if dtype.is_floating_point else total


def _total(values: Operands, samples: int, is_mean: bool) -> Rule | None:
    tensor = values["self"]
    if is_mean and not tensor.is_floating_point():
        return None
    compute = partial(_sums_of_samples, torch.ops.aten.alias.default, tensor.numel() // samples)
    finish = partial(_finish, tensor.numel() if is_mean else None, tensor.dtype)
    return Rule(compute, {"self": Rows(tensor)}, finish)


def _loss(operator: Operator, values: Operands, samples: int) -> Rule | None:
    """Handles a loss that compares each element with a target, and its backward pass."""
    tensor = values["self"]
    if tensor.shape != values["target"].shape or tensor.dtype != values["target"].dtype:
        return None
    divisor = tensor.numel() if values["reduction"] == MEAN else None
    if values["reduction"] == NONE:
        return Rule(operator.call, _broadcast(values))
    if "grad_output" in values:
        gradient = values["grad_output"] / (divisor or 1)
        return Rule(operator.call, _broadcast(values | {"grad_output": gradient, "reduction": SUM}))
    compute = partial(_sums_of_samples, operator.call, tensor.numel() // samples)
    finish = partial(_finish, divisor, tensor.dtype)
    return Rule(compute, _broadcast(values | {"reduction": NONE}), finish)


def _class_loss(operator: Operator, values: Operands, samples: int) -> Rule | None:
    """Handles the end of a cross-entropy. Each machine has all labels, and so their weight."""
    scores = values["self"]
    labels = values["target"]
    if scores.dim() < 2 or type(labels) is not Tensor:
        return None
    arguments = values | {"self": Rows(scores), "target": Rows(labels)}
    if "grad_output" in values:
        if values["reduction"] == NONE:
            arguments["grad_output"] = Rows(values["grad_output"])
        return Rule(operator.call, arguments)
    if values["reduction"] == NONE:
        return Rule(operator.call, arguments)
    counted = labels != values["ignore_index"]
    weights = counted if values["weight"] is None else values["weight"][labels * counted] * counted
    weight = weights.sum(dtype=torch.promote_types(scores.dtype, torch.float32))
    finish = partial(_finish, weight if values["reduction"] == MEAN else None, scores.dtype)
    compute = partial(_sums_of_samples, operator.call, labels.numel() // samples)
    total_weight = weight.to(scores.dtype)
    return Rule(compute, arguments | {"reduction": NONE}, finish, further=(total_weight,))
