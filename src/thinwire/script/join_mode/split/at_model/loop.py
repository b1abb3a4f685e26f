"""Reads a training loop's source, to find out whether it could tell a part from a whole batch.

A loop is *blind* if its samples only ever become a loss. That must be known before the first part,
and for lines that run much later, so it cannot come from watching the script. This module follows
the batch through the loop's variables, and through the script's own functions. Whatever it does not
understand counts as looking, which costs only speed.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Container, Iterable, Mapping, Sequence
from enum import IntEnum
from types import CodeType, FrameType
from typing import Any, TypeGuard

from torch import nn

from thinwire.base.callers import package_of
from thinwire.base.private_apis.python import names_of
from thinwire.coordination.machine.inputs import is_of_user
from thinwire.script.join_mode.split.at_model.conditions import Branch, Conditions
from thinwire.script.join_mode.split.counts import SHOWS
from thinwire.script.join_mode.split.script_frames import OWN_TRAINERS, frames_outside
from thinwire.script.join_mode.split.source import (
    Function,
    function_of,
    name_of,
    names_seen_by,
    tree_of,
    value_of,
)

MAX_DEPTH = 4
SIZES = ("size", "shape", "numel", "nelement", "len")
REDUCTIONS = frozenset((
    "sum", "mean", "max", "min", "amax", "amin", "std", "var", "median", "quantile", "norm", "any",
    "all", "logsumexp", "count_nonzero", "prod",
))  # fmt: skip
"""These combine the samples, unless they are given a dimension other than the first."""
MIXTURES = frozenset(("bincount", "unique", "histc", "cov", "corrcoef", "cdist", "pdist"))
"""These always combine the samples."""
_SUMMARIES = REDUCTIONS | MIXTURES | {"Counter"}
_TOTALS = ("sum", "total", "count")
"""The usual attributes of a meter that grow with its samples."""
_SAVES = ("dump", "dumps", "save", "str", "repr")
_LOSS_FUNCTION = re.compile(r"(?i)loss|criteri|entropy|kl_div|objective")
_MIXES = re.compile(r"(?i)mixup|cutmix")
_TIME = re.compile(r"(?i)time|elapsed|second|duration|\bdt\b|perf_counter|monotonic")
_SETTINGS = ("dtype", "device", "ndim", "is_cuda")


class Taint(IntEnum):
    """What a value reveals of the batch. Of two combined values, the larger one counts."""

    NONE = 0
    LOSS = 1
    """A loss, for which the script gets the whole step's value."""
    COUNT = 2
    """The number of samples."""
    RECORD = 3
    """A field of the batch as a Python list, such as the samples' IDs."""
    TOTAL = 4
    """Another sum or statistic over the samples."""
    ROWS = 5
    """A value with an entry for each sample."""


class Looks(Exception):
    """A line can tell a part from a whole batch. The text says which, and how."""


def why_loop_looks(has_whole_batches: bool = False) -> str:
    """Returns how the loop that is beginning a sweep can tell a part from a step; "" if it cannot.

    Args:
        has_whole_batches: whether its parts are whole micro-batches. Only what it keeps from one
            batch to the next can then tell.
    """
    taint = Taint.ROWS
    try:
        for frame in frames_outside(()):
            if package_of(frame) in OWN_TRAINERS:
                return ""
            if not _only_passes_batches(frame.f_code):
                taint = _read_frame(frame, taint, has_whole_batches)
            if taint <= Taint.LOSS:
                return ""
    except Looks as looks:
        return str(looks)
    return ""


def _only_passes_batches(code: CodeType) -> bool:
    """Returns whether a function wraps a loader. A user's generator may be the loop itself."""
    is_generator = code.co_flags & inspect.CO_GENERATOR
    if is_generator and not is_of_user(code.co_filename):
        return True
    # The function around a comprehension has its source line.
    return code.co_name in ("__iter__", "__next__", "<genexpr>", "<listcomp>")


def why_step_looks(steps: Iterable[tuple[Any, int]], has_whole_batches: bool) -> str:
    """Like `why_loop_looks`, for the methods by which a user tells a trainer how to take a step.

    Args:
        steps: the bound methods, each with the position of the argument that is the batch.
        has_whole_batches: see `why_loop_looks`.
    """
    for method, position in steps:
        plain = inspect.unwrap(getattr(method, "__func__", method))
        code = getattr(plain, "__code__", None)
        if code is None or not is_of_user(code.co_filename):
            continue
        if not isinstance(function := function_of(code), ast.FunctionDef):
            return f"the source of {code.co_filename} cannot be read"
        values = names_seen_by(plain) | {"self": getattr(method, "__self__", None)}
        reader = _Reader(function, code.co_filename, values, 0, has_whole_batches)
        batch = [each.arg for each in function.args.args][1 + position :][:1]
        try:
            reader.read_step(batch)
        except Looks as looks:
            return str(looks)
    return ""


def _read_frame(frame: FrameType, source: Taint, has_whole_batches: bool) -> Taint:
    """Reads the function of a frame whose present line yields `source`. Returns its result's."""
    code = frame.f_code
    if (function := function_of(code)) is None:
        raise Looks(f"the source of {code.co_filename} cannot be read")
    reader = _Reader(function, code.co_filename, names_of(frame), 0, has_whole_batches)
    reader.source = frame.f_lineno, source
    return reader.read({})


class _Reader:
    """Follows the batch through one function, statement by statement.

    Args:
        function: the function, or a whole script.
        file: the name of its file.
        values: the present values of the names that it sees.
        depth: the number of calls that have led here.
        has_whole_batches: see `why_loop_looks`.

    Attributes:
        source: the line at which a batch enters the function, and the taint of what enters.
    """

    def __init__(
        self,
        function: Function,
        file: str,
        values: Mapping[str, Any],
        depth: int,
        has_whole_batches: bool,
    ) -> None:
        self.source = 0, Taint.NONE
        self._function = function
        self._file = file
        self._values = values
        self._depth = depth
        self._has_whole_batches = has_whole_batches
        self._taints: dict[str, Taint] = {}
        # The variables that hold a field of the batch as the loader has yielded it.
        self._fields: set[str] = set()
        self._inner_functions: dict[str, ast.FunctionDef] = {}
        self._result = Taint.NONE
        self._loops: list[ast.stmt] = []
        self._nodes = [*ast.walk(function)]
        self._conditions = Conditions(function, file, values)
        self._losses = {name for node in self._nodes for name in _backward_roots(node)}
        self._in_losses = _assigned_to(self._losses, self._nodes)
        # The values that are computed only in some steps, as far as their branches have been read.
        self._optional_values: set[ast.expr] = set()

    def read(self, taints: Mapping[str, Taint], fields: Iterable[str] = ()) -> Taint:
        """Returns the taint of the function's result.

        Args:
            taints: those of its arguments.
            fields: the arguments that are fields of the batch.

        Raises:
            Looks: the function keeps, shows or mixes the samples.
        """
        self._taints = {**taints}
        self._fields = {*fields}
        self._block(self._function.body)
        return self._result

    def read_step(self, batch: Sequence[str]) -> None:
        """Reads a function that gets a batch in these arguments, and returns its loss."""
        results = (node.value for node in self._nodes if isinstance(node, ast.Return))
        self._losses |= {result.id for result in results if isinstance(result, ast.Name)}
        self._in_losses = _assigned_to(self._losses, self._nodes)
        self.read(dict.fromkeys(batch, Taint.ROWS), batch)

    def _looks(self, node: ast.stmt | ast.expr, action: str) -> Looks:
        return Looks(f"line {node.lineno} of {self._file} {action}")

    # Statements.

    def _block(self, statements: Iterable[ast.stmt]) -> None:
        for statement in statements:
            self._statement(statement)

    def _statement(self, node: ast.stmt) -> None:
        if isinstance(value := getattr(node, "value", None), ast.expr) and not _only_shows(node):
            self._check_if_optional(value)
        if isinstance(node, ast.For | ast.While):
            self._loop(node)
        elif isinstance(node, ast.If):
            self._branch(node)
        elif isinstance(node, ast.With):
            self._block(node.body)
        elif isinstance(node, ast.Try):
            handlers = (line for handler in node.handlers for line in handler.body)
            self._block([*node.body, *handlers, *node.orelse, *node.finalbody])
        elif isinstance(node, ast.FunctionDef):
            self._inner_functions[node.name] = node
        elif isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                self._assign(target, node.value, node)
        elif isinstance(node, ast.AugAssign):
            self._accumulate(node.target, self._taint(node.value), node)
        elif isinstance(node, ast.Return) and node.value is not None:
            self._result = max(self._result, self._entering(node, node.value))
        elif isinstance(node, ast.Expr):
            self._effect(node)
        elif not isinstance(node, ast.Assert | ast.Raise | ast.Delete | ast.ClassDef):
            names = (each.id for each in ast.walk(node) if isinstance(each, ast.Name))
            if any(self._taints.get(name, Taint.NONE) > Taint.LOSS for name in names):
                raise self._looks(node, "uses the batch")

    def _loop(self, node: ast.For | ast.While) -> None:
        self._loops.append(node)
        for _ in range(2):  # The second pass has what the first has left in variables.
            if isinstance(node, ast.For):
                self._bind_items(node.target, node.iter, self._entering(node, node.iter))
                if node.lineno <= self.source[0] <= (node.iter.end_lineno or 0):
                    self._fields.update(map(name_of, ast.walk(node.target)))
            else:
                self._test(node.test)
            self._block(node.body)
        self._loops.pop()
        self._block(node.orelse)

    def _bind_items(self, target: ast.expr, items: ast.expr, taint: Taint) -> None:
        # The counter of `enumerate(loader)` or `zip(range(n), loader)` reveals nothing.
        calls = [name_of(each.func) for each in ast.walk(items) if isinstance(each, ast.Call)]
        has_counter = "enumerate" in calls or calls[:2] == ["zip", "range"]
        self._bind(target, taint)
        if has_counter and isinstance(target, ast.Tuple):
            self._bind(target.elts[0], Taint.NONE)

    def _branch(self, node: ast.If) -> None:
        if (outcome := self._conditions.outcome(node.test)) is not None:
            self._block(node.body if outcome else node.orelse)
            return
        self._check_branch(node)
        before = {**self._taints}
        self._block(node.body)
        after_body = self._taints
        self._taints = before
        self._block(node.orelse)
        for name, taint in after_body.items():
            self._taints[name] = max(taint, self._taints.get(name, Taint.NONE))

    def _check_branch(self, branch: Branch) -> None:
        self._test(branch.test)
        if not self._has_whole_batches:
            self._optional_values.update(self._conditions.optional_values(branch))

    def _check_if_optional(self, value: ast.expr) -> None:
        """Raises if a value that the first step may lack could couple the samples."""
        if value not in self._optional_values:
            return
        names = {node.id for node in ast.walk(value) if isinstance(node, ast.Name)} - self._losses
        adds_term = value in self._in_losses and Taint.LOSS in map(self._taints.get, names)
        if adds_term or self._reads_rows(value):
            raise self._looks(value, "uses the samples only in some steps")

    def _reads_rows(self, node: ast.AST) -> bool:
        """Returns whether an expression needs the samples' values, and not just their number."""
        if isinstance(node, ast.Name):
            return self._taints.get(node.id) == Taint.ROWS
        if name_of(node.func if isinstance(node, ast.Call) else node) in (*SIZES, *_SETTINGS):
            return False
        if isinstance(node, ast.Attribute) and "loss" in node.attr:
            return False
        return any(map(self._reads_rows, ast.iter_child_nodes(node)))

    def _test(self, test: ast.expr) -> None:
        if self._taint(test) > Taint.LOSS and not self._has_whole_batches:
            raise self._looks(test, "decides by the samples of a batch")

    def _assign(self, target: ast.expr, value: ast.expr, node: ast.stmt) -> None:
        targets = target.elts if isinstance(target, ast.Tuple) else []
        if isinstance(value, ast.Tuple) and len(value.elts) == len(targets) > 0:
            taints = [self._entering(node, each) for each in value.elts]
            for each_target, taint in zip(targets, taints, strict=True):
                self._bind(each_target, taint)
            return
        taint = self._entering(node, value)
        operands: list[ast.AST] = [value.left, value.right] if isinstance(value, ast.BinOp) else []
        # A running statistic may pass through any function, as in `best = max(best, ...)`.
        if Taint.LOSS < taint < Taint.ROWS:
            operands += (each for each in ast.walk(value) if isinstance(each, ast.Name))
        if isinstance(target, ast.Name) and target.id in map(name_of, operands):
            self._accumulate(target, taint, node)
        else:
            self._bind(target, taint)

    def _bind(self, target: ast.expr, taint: Taint) -> None:
        if isinstance(target, ast.Name):
            self._fields.discard(target.id)
            is_loss = target.id in self._losses or (taint == Taint.TOTAL and "loss" in target.id)
            self._taints[target.id] = min(taint, Taint.LOSS) if is_loss else taint
        elif isinstance(target, ast.Tuple | ast.List):
            for each in target.elts:
                self._bind(each, taint)
        elif isinstance(target, ast.Starred):
            self._bind(target.value, taint)
        elif isinstance(target, ast.Attribute | ast.Subscript):
            # Writing into the batch itself, as in `batch["x"] = ...`, keeps nothing.
            owner = self._taint(target.value)
            index = self._taint(target.slice) if isinstance(target, ast.Subscript) else Taint.NONE
            is_kept = owner < Taint.ROWS and name_of(target) != "grad"
            if is_kept and max(taint, index) > Taint.LOSS:
                raise self._looks(target, "keeps something of the samples")

    def _accumulate(self, target: ast.expr, taint: Taint, node: ast.stmt) -> None:
        name = target.id if isinstance(target, ast.Name) else ""
        lasts = not name or not self._is_set_in_loop(name, node)
        is_harmless = name in self._losses or (taint == Taint.COUNT and self._is_throughput(name))
        if name and lasts and taint > Taint.LOSS:
            if not is_harmless:
                raise self._looks(node, "adds up something of the samples")
            return
        self._bind(target, max(taint, self._taints.get(name, Taint.NONE)))

    def _is_set_in_loop(self, name: str, before: ast.stmt) -> bool:
        """Returns whether a variable starts anew for each batch, before a statement."""
        line = self.source[0]
        with_batch = [loop for loop in self._loops if loop.lineno <= line <= (loop.end_lineno or 0)]
        scope = with_batch[-1] if with_batch else self._function
        names = (node for node in ast.walk(scope) if isinstance(node, ast.Name))
        stores = (each for each in names if each.id == name and isinstance(each.ctx, ast.Store))
        is_argument = not with_batch and name in self._taints
        return is_argument or any(store.lineno < before.lineno for store in stores)

    def _is_throughput(self, name: str) -> bool:
        """Returns whether a variable is only ever divided by a time."""
        reads = [n for n in self._nodes if isinstance(n, ast.Name) and isinstance(n.ctx, ast.Load)]
        rates = [node.left for node in self._nodes if _is_rate(node)]
        own_reads = [read for read in reads if read.id == name]
        return bool(own_reads) and all(read in rates for read in own_reads)

    def _effect(self, node: ast.Expr) -> None:
        """Reads a statement whose value is dropped, and which therefore has another effect."""
        call = node.value
        if isinstance(call, ast.BoolOp | ast.IfExp):  # As in `verbose and print(...)`.
            for each in ast.iter_child_nodes(call):
                if isinstance(each, ast.expr):
                    self._effect(ast.copy_location(ast.Expr(each), node))
            return
        if not isinstance(call, ast.Call):
            # It may be a `yield`.
            self._result = max(self._result, self._entering(node, call))
            return
        name = name_of(call.func)
        taint = self._entering(node, call)
        owner = self._taint(call.func)
        given = max(map(self._taint, _operands(call)), default=Taint.NONE)
        # The holder may be a class of the script, whose method is read only if it gets rows.
        is_kept = owner < Taint.ROWS and given > Taint.LOSS and isinstance(call.func, ast.Attribute)
        holder = ast.unparse(call.func).rpartition(".")[0]
        if is_kept and self._is_totalled(holder):
            raise self._looks(node, "adds up something of the samples")
        is_listed = is_kept and given > Taint.COUNT and name in ("append", "extend")
        if is_listed and not _is_only_shown(holder, self._file):
            raise self._looks(node, "keeps something of the samples")
        is_followed = name in self._inner_functions or self._script_function(call.func) is not None
        # A closure for `optimizer.step` may hold the backward pass.
        if is_followed or any("backward" in name_of(each) for each in ast.walk(call)):
            return
        # Lightning's metric of a whole micro-batch is true, and all machines get their mean.
        if self._has_whole_batches and ast.unparse(call.func).startswith("self.log"):
            return
        # A count may weight a mean, as in `meter.update(loss, len(x))`, or set a pause.
        limit = Taint.COUNT
        if name in ("append", "extend") or SHOWS.search(name):
            # A log of the samples that this machine has received is true as it stands.
            products = (each for each in ast.walk(call) if isinstance(each, ast.BinOp))
            has_figure = Taint.COUNT in map(self._taint, products) and not self._has_whole_batches
            limit = Taint.LOSS if has_figure else Taint.RECORD
        if owner < Taint.ROWS and given > limit and taint > Taint.LOSS:
            raise self._looks(node, "passes on something of the samples")

    def _is_totalled(self, holder: str) -> bool:
        """Returns whether the function reads the total of a list or a meter, and not its mean."""

        def is_total(node: ast.AST) -> bool:
            if isinstance(node, ast.Attribute):
                return node.attr in _TOTALS and ast.unparse(node.value) == holder
            is_sum = isinstance(node, ast.Call) and name_of(node.func) in _SUMMARIES
            return is_sum and holder in map(ast.unparse, ast.iter_child_nodes(node))

        quotients = (n for n in self._nodes if isinstance(n, ast.BinOp) and type(n.op) is ast.Div)
        means = [(n.left, n.right) for n in quotients if is_total(n.left) and is_total(n.right)]
        in_means = {side for mean in means for side in mean if isinstance(side, ast.Attribute)}
        return any(is_total(node) and node not in in_means for node in self._nodes)

    # Expressions.

    def _entering(self, statement: ast.stmt, value: ast.expr) -> Taint:
        """Returns the taint of a statement's value, through which the batch may enter."""
        line, taint = self.source
        has_source = statement.lineno <= line <= (value.end_lineno or 0)
        return taint if has_source else self._taint(value)

    def _taint(self, node: ast.AST) -> Taint:
        if isinstance(node, ast.Name):
            return self._taints.get(node.id, Taint.NONE)
        if isinstance(node, ast.Call):
            return self._taint_of_call(node)
        if isinstance(node, ast.Attribute):
            return _taint_of_field(self._taint(node.value), node.attr)
        if isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant):
            return _taint_of_field(self._taint(node.value), str(node.slice.value))
        if isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.Is | ast.IsNot | ast.In):
            return Taint.NONE  # Such a test asks for the structure of a batch.
        if isinstance(node, ast.Compare) and self._compares_shapes(node):
            return Taint.NONE
        if isinstance(node, ast.IfExp):
            self._check_branch(node)
            self._check_if_optional(node.body)
            self._check_if_optional(node.orelse)
        if isinstance(node, ast.NamedExpr):
            self._bind(node.target, self._taint(node.value))
        if isinstance(node, ast.ListComp | ast.SetComp | ast.GeneratorExp | ast.DictComp):
            for loop in node.generators:
                self._bind_items(loop.target, loop.iter, self._taint(loop.iter))
        taints = [*map(self._taint, ast.iter_child_nodes(node))]
        if _is_rate(node) and max(taints) == Taint.COUNT:
            return Taint.NONE
        if isinstance(node, ast.BinOp):
            self._check_unmixed(node, taints)
        return max(taints, default=Taint.NONE)

    def _compares_shapes(self, node: ast.Compare) -> bool:
        """Returns whether a test is like `x.shape == y.shape`, where both have the batch's rows."""
        return all(
            isinstance(side, ast.Attribute)
            and side.attr == "shape"
            and self._taint(side.value) == Taint.ROWS
            for side in (node.left, *node.comparators)
        )

    def _taint_of_call(self, call: ast.Call) -> Taint:
        name = name_of(call.func)
        owner = self._taint(call.func.value) if isinstance(call.func, ast.Attribute) else Taint.NONE
        taints = [owner, *map(self._taint, _operands(call))]
        taint = max(taints)
        if name in ("isinstance", "type", "hasattr", "is_tensor", "keys", "dim"):
            return Taint.NONE
        if (followed := self._follow(call, taint)) is not None:
            return followed
        self._check_unmixed(call, taints)
        if taint == Taint.RECORD and name in ("tensor", "as_tensor", "FloatTensor", "Tensor"):
            return Taint.TOTAL  # Any statistic of the list may have gone into it.
        if taint < Taint.ROWS:
            return taint
        if _may_mix(value_of(call.func, self._values)) and not self._has_whole_batches:
            raise self._looks(call, "mixes the samples of a batch")
        if name == "item" and isinstance(call.func, ast.Attribute):
            return Taint.LOSS if "loss" in name_of(call.func.value) else Taint.TOTAL
        if name == "tolist" and self._is_field(call.func):
            return Taint.RECORD
        if name in ("tolist", "numpy"):  # The check of the first step cannot follow these values.
            return Taint.TOTAL
        if name in SIZES:
            return Taint.COUNT
        if name in MIXTURES or (name in REDUCTIONS and _reduces_rows(call, owner == Taint.ROWS)):
            return Taint.TOTAL
        is_reduced = "reduction='none'" not in ast.unparse(call)
        is_reduced &= getattr(value_of(call.func, self._values), "reduction", "") != "none"
        return Taint.LOSS if _LOSS_FUNCTION.search(name) and is_reduced else taint

    def _is_field(self, node: ast.expr) -> bool:
        while isinstance(node, ast.Attribute | ast.Subscript | ast.Starred):
            node = node.value
        return isinstance(node, ast.Name) and node.id in self._fields

    def _check_unmixed(self, node: ast.expr, taints: Sequence[Taint]) -> None:
        if Taint.TOTAL in taints and Taint.ROWS in taints and not self._has_whole_batches:
            raise self._looks(node, "treats each sample by a statistic of its batch")

    # The script's own functions.

    def _follow(self, call: ast.Call, taint: Taint) -> Taint | None:
        """Reads the function that a call runs, if the script has it. Returns its result's taint."""
        function: Function | None = self._inner_functions.get(name_of(call.func))
        file = self._file
        values = self._values
        taints = {**self._taints}
        bound = 0
        if function is None and taint == Taint.ROWS:
            if (target := self._script_function(call.func)) is None:
                return None
            plain = getattr(target, "__func__", target)
            function = function_of(plain.__code__)
            file = plain.__code__.co_filename
            values = names_seen_by(plain)
            values["self"] = getattr(target, "__self__", None)
            taints = {}
            bound = int(plain is not target)
        if not isinstance(function, ast.FunctionDef):
            return None
        if self._depth >= MAX_DEPTH:
            raise self._looks(call, "passes the batch through too many functions")
        names = [each.arg for each in (*function.args.posonlyargs, *function.args.args)][bound:]
        given = dict(zip(names, call.args, strict=False)) | {k.arg: k.value for k in call.keywords}
        if None in given or len(call.args) > len(names) or ast.Starred in map(type, call.args):
            every = (each.arg for each in ast.walk(function.args) if isinstance(each, ast.arg))
            filled = [name for name in every if name != "self"]
            taints |= dict.fromkeys(filled, taint)
            others = (each for each in _operands(call) if not self._is_field(each))
            fields = [] if any(map(self._taint, others)) else filled
        else:
            taints |= {str(name): self._taint(value) for name, value in given.items()}
            fields = [str(name) for name, value in given.items() if self._is_field(value)]
            values = {
                **values,
                **{str(n): value_of(value, self._values) for n, value in given.items()},
            }
        reader = _Reader(function, file, values, self._depth + 1, self._has_whole_batches)
        return reader.read(taints, fields)

    def _script_function(self, node: ast.expr) -> Any:
        """Returns the function or method of the script that a name stands for; None for others."""
        target = value_of(node, self._values)
        # check.py runs the models. A module without weights, such as a loss, is a function.
        if isinstance(target, nn.Module) and not any(p.requires_grad for p in target.parameters()):
            target = target.forward
        code = getattr(target, "__code__", None) if inspect.isroutine(target) else None
        return target if code is not None and is_of_user(code.co_filename) else None


def _only_shows(statement: ast.stmt) -> bool:
    call = statement.value if isinstance(statement, ast.Expr) else None
    return isinstance(call, ast.Call) and bool(SHOWS.search(name_of(call.func)))


def _is_only_shown(holder: str, file: str) -> bool:
    """Returns whether a file computes nothing from a list, and only prints it or makes a record."""
    nodes = [*ast.walk(tree_of(file))]
    functions = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    harmless_reads: list[ast.AST | None] = []
    for node in nodes:
        if isinstance(node, ast.Attribute) and node.attr in ("append", "extend", "clear"):
            harmless_reads.append(node.value)
        elif isinstance(node, ast.Dict | ast.FormattedValue):
            harmless_reads += ast.iter_child_nodes(node)
        elif isinstance(node, ast.Call):
            name = name_of(node.func)
            if SHOWS.search(name) or name in _SAVES:
                harmless_reads += _operands(node)
            elif name in functions:  # As in `note(step=step, ids=ids)`.
                harmless_reads += (keyword.value for keyword in node.keywords)
    name = holder.partition("[")[0].rpartition(".")[2]
    reads = (node for node in nodes if isinstance(getattr(node, "ctx", None), ast.Load))
    return all(node in harmless_reads for node in reads if name_of(node) == name)


def _assigned_to(names: Container[str], nodes: Iterable[ast.AST]) -> set[ast.AST]:
    """Returns all expressions in the values that are assigned or added to some variables."""
    values: set[ast.AST] = set()
    for node in nodes:
        if isinstance(node, ast.Assign | ast.AugAssign):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            values.update(ast.walk(node.value) if name_of(target) in names else ())
    return values


def _may_mix(function: Any) -> bool:
    """Returns whether an object applies Mixup or CutMix, perhaps by chance and not at once."""
    inner = getattr(function, "transforms", ())
    has_inner = isinstance(inner, list | tuple | nn.ModuleList) and any(map(_may_mix, inner))
    return has_inner or bool(_MIXES.search(type(function).__name__))


def _is_rate(node: ast.AST) -> TypeGuard[ast.BinOp]:
    """Returns whether a node divides by a time."""
    if not (isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div)):
        return False
    return bool(_TIME.search(ast.unparse(node.right)))


def _operands(call: ast.Call) -> list[ast.expr]:
    return [*call.args, *(keyword.value for keyword in call.keywords)]


def _taint_of_field(owner: Taint, name: str) -> Taint:
    if name in _SETTINGS:
        return Taint.NONE
    if owner == Taint.ROWS and name == "loss":
        return Taint.LOSS
    return Taint.COUNT if owner == Taint.ROWS and name in SIZES else owner


def _reduces_rows(call: ast.Call, is_method: bool) -> bool:
    """Returns whether a reduction has no dimension, or the first."""
    keywords = (keyword.value for keyword in call.keywords if keyword.arg in ("dim", "axis"))
    dimension = next(keywords, None) or next(iter(call.args[0 if is_method else 1 :]), None)
    return dimension is None or ast.unparse(dimension) == "0"


def _backward_roots(node: ast.AST) -> list[str]:
    """Returns the variables in the loss, if a node is a backward pass."""
    if not (isinstance(node, ast.Call) and "backward" in name_of(node.func)):
        return []
    names = [each for each in ast.walk(node) if isinstance(each, ast.Name)]
    in_calls = {n for c in ast.walk(node) if isinstance(c, ast.Call) and c is not node
                and name_of(c.func) != "scale" for n in ast.walk(c)}  # fmt: skip
    return [name.id for name in names if name not in in_calls]
