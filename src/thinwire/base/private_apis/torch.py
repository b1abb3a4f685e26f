"""The private names of torch that thinwire uses."""

from __future__ import annotations

import functools
import sys
import threading
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from importlib import import_module
from importlib.util import find_spec
from itertools import compress, repeat
from multiprocessing import get_start_method
from multiprocessing.process import BaseProcess
from operator import attrgetter, is_, not_, setitem
from types import FrameType, MethodType
from typing import Any, cast
from weakref import ref

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader

from thinwire.base.private_apis import Library, reads

TORCH = Library("torch", "2.16.0")
COMPILED = "_orig_mod"
"""The name under which `torch.compile` holds a module."""
WRAPPERS = (f"{COMPILED}.", "_checkpoint_wrapped_module.", "_fsdp_wrapped_module.")
"""The prefixes that wrapper modules add to tensor names. If one is renamed, a wrapped model's names
no longer match those of a plain model, and loading or joining raises an error that shows both."""

# Tensors.


def version_of(tensor: Tensor) -> int:
    """Returns the tensor's version counter, which grows with each in-place change."""
    try:
        return tensor._version
    except AttributeError as error:
        raise TORCH.error("Tensor._version", "notice when a program changes weights") from error


def versions_of(tensors: Sequence[Tensor]) -> list[int]:
    """Returns the version counter of each tensor."""
    try:
        return list(map(attrgetter("_version"), tensors))
    except AttributeError:
        return list(map(version_of, tensors))


def cpu_has_bfloat16() -> bool:
    """Returns whether torch multiplies bfloat16 with native instructions of this CPU."""
    # Processors with AMX have these, too. If torch cannot tell, float32 is merely slower.
    is_supported = getattr(torch.cpu, "_is_avx512_bf16_supported", lambda: False)
    mkldnn: Any = torch.backends.mkldnn
    return bool(is_supported() and mkldnn.is_available() and mkldnn.enabled)


def copy_each(to: Sequence[Tensor], given: Sequence[Tensor]) -> None:
    """Copies each tensor of `given` into its counterpart in `to`; on CUDA in a few launches."""
    _for_each("copy_", to, given)


def subtract_each(minuends: Sequence[Tensor], given: Sequence[Tensor]) -> None:
    """Subtracts each tensor of `given` from its counterpart in `minuends`, in place."""
    _for_each("sub_", minuends, given)


def zero_each(tensors: Sequence[Tensor]) -> None:
    """Fills each tensor with zeros."""
    _for_each("zero_", tensors)


def norm_each(tensors: Sequence[Tensor]) -> Tensor:
    """Returns the norms of tensors of one device and dtype, (T,) float32."""
    dtype = torch.promote_types(tensors[0].dtype, torch.float32)
    if tensors[0].device.type == "mps":  # Not every version of torch has the other call there.
        return torch.stack([torch.linalg.vector_norm(each.to(dtype)) for each in tensors]).float()
    norms = TORCH.need(torch, "_foreach_norm", "notice when a program changes weights")
    return torch.stack(norms(list(tensors), 2, dtype)).float()


@contextmanager
def unseen_by_autograd(tensors: Sequence[Tensor]) -> Iterator[None]:
    """Lets a block write to tensors that a graph still needs for its backward pass."""
    keep = TORCH.need(torch.autograd, "_unsafe_preserve_version_counter", "run a round amid a step")
    with ExitStack() as kept:
        for tensor in tensors:
            kept.enter_context(keep(tensor))
        yield


@contextmanager
def untraced() -> Iterator[None]:
    """Keeps a block out of what `torch.jit.trace` records."""
    purpose = "put the global weights into a model that is traced"
    state = TORCH.need(torch._C, "_get_tracing_state", purpose)()
    put = TORCH.need(torch._C, "_set_tracing_state", purpose)
    put(None)
    try:
        yield
    finally:
        put(state)


def is_transformed(tensor: Tensor) -> bool:
    """Returns whether a tensor belongs to a transform such as `vmap`, and must not outlive it."""
    functorch = TORCH.need(torch._C, "_functorch", "tell a rollout from an evaluation")
    return bool(functorch.is_functorch_wrapped_tensor(tensor))


def transform_depth(tensor: Tensor) -> int:
    """Returns how many transforms of `torch.func` enclose the computation of a tensor."""
    functorch = TORCH.need(torch._C, "_functorch", "follow torch.func.grad")
    return max(0, int(functorch.maybe_get_level(tensor)))


def untransformed(tensor: Tensor) -> Tensor:
    """Returns the plain tensor that a transform of `torch.func` has wrapped; or `tensor` itself."""
    functorch = TORCH.need(torch._C, "_functorch", "follow torch.func.grad")
    while functorch.is_functorch_wrapped_tensor(tensor):
        tensor = functorch.get_unwrapped(tensor)
    return tensor


def multiply_each(tensors: Sequence[Tensor], factor: Tensor) -> None:
    """Multiplies tensors of one device and dtype in place, by a scalar on that device."""
    multiply = TORCH.need(torch, "_foreach_mul_", "shrink the residual after a huge gradient")
    multiply(list(tensors), factor)


def has_gradient_hooks(tensor: Tensor) -> bool:
    """Returns whether code outside thinwire has called `register_hook` of a tensor."""
    hooks = (getattr(tensor, "_backward_hooks", None) or {}).values()
    return any(not str(getattr(hook, "__module__", "")).startswith("thinwire.") for hook in hooks)


def count_gradient_hooks(tensors: Sequence[Tensor]) -> int:
    """Returns the number of `register_hook` hooks on some tensors, without a call for each."""
    return sum(map(len, filter(None, map(attrgetter("_backward_hooks"), tensors))))


def _for_each(method: str, *lists: Sequence[Tensor]) -> None:
    if (together := getattr(torch, f"_foreach_{method}", None)) is not None:
        # One call for each combination of dtypes. Up to torch 2.10 the CUDA kernel assumes that all
        # tensors have the first one's dtype, and writes garbage; later it launches once per tensor.
        if lists[0] and all(len({*map(attrgetter("dtype"), each)}) == 1 for each in lists):
            together(*map(list, lists))
            return
        alike = defaultdict(list)
        dtypes = zip(*(map(attrgetter("dtype"), each) for each in lists), strict=True)
        for kind, row in zip(dtypes, zip(*lists, strict=True), strict=True):
            alike[kind].append(row)
        for rows in alike.values():
            together(*map(list, zip(*rows, strict=True)))
        return
    TORCH.warn(f"_foreach_{method}", "rounds on a GPU take one launch a tensor, which is slower")
    for first, *others in zip(*lists, strict=True):
        getattr(first, method)(*others)


def module_of_dtensor() -> Any:
    """Returns torch's module with DTensor, or None if the program has not imported it."""
    # Importing it takes a second.
    module = sys.modules.get("torch.distributed.tensor")
    return module if hasattr(module, "DTensor") else None


def is_sharded(p: Tensor) -> bool:
    """Returns whether a tensor is spread over a mesh of ranks, as a DTensor."""
    if type(p) in (nn.Parameter, Tensor):  # Called several times per step for every parameter.
        return False
    module = module_of_dtensor()
    return module is not None and isinstance(p, module.DTensor)


def local_shape_and_offset(shape: Sequence[int], mesh: Any, placements: Sequence[Any]) -> Any:
    """Returns the shape of this rank's shard of a DTensor, and its offset in the full tensor."""
    name, purpose = f"{module_of_dtensor().__name__}._utils", "train a sharded model"
    try:
        utils = import_module(name)
    except ModuleNotFoundError as error:
        raise TORCH.error(name, purpose) from error
    compute = TORCH.need(utils, "compute_local_shape_and_global_offset", purpose)
    return compute(shape, mesh, placements)


# Modules.


def own_parameters(module: nn.Module) -> dict[str, nn.Parameter | None]:
    """Returns a module's direct parameters; none if it is still being constructed."""
    if "_parameters" not in vars(module):
        TORCH.need(nn.Module(), "_parameters", "list a module's parameters")
    held: dict[str, nn.Parameter | None] = getattr(module, "_parameters", {})
    return held


def own_buffers(module: nn.Module) -> dict[str, Tensor | None]:
    """Returns a module's direct buffers, including tied ones and those that are None."""
    held: dict[str, Tensor | None] = TORCH.need(module, "_buffers", "list a module's buffers")
    return held


def saved_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Returns a module's direct buffers that appear in its `state_dict`."""
    unsaved = TORCH.need(module, "_non_persistent_buffers_set", "tell which buffers to save")
    held = own_buffers(module).items()
    return {name: buffer for name, buffer in held if buffer is not None and name not in unsaved}


def own_modules(module: nn.Module) -> dict[str, nn.Module | None]:
    """Returns a module's children by name, including tied ones and those that are None."""
    held: dict[str, nn.Module | None] = TORCH.need(module, "_modules", "list a module's children")
    return held


def hook_state_dict(
    module: nn.Module, after_save: Callable[..., Any], before_load: Callable[..., Any]
) -> None:
    """Registers hooks for a module's `state_dict` and `load_state_dict`; both get the module."""
    purpose = "make state_dict() return the global model"
    # Uses the base class's methods: a scripted module's overrides refuse, although the hooks work.
    TORCH.need(nn.Module, "_register_state_dict_hook", purpose)(module, after_save)
    register = TORCH.need(nn.Module, "_register_load_state_dict_pre_hook", purpose)
    register(module, before_load, with_module=True)


def after_state_dict(module: nn.Module, hook: Callable[..., Any]) -> Any:
    """Registers a hook that runs after a module's `state_dict`, and returns its handle."""
    return TORCH.need(nn.Module, "_register_state_dict_hook", "see what is saved")(module, hook)


def has_hook_after_gradient(parameter: Tensor) -> bool:
    """Returns whether `register_post_accumulate_grad_hook` has given a parameter a hook."""
    return bool(getattr(parameter, "_post_accumulate_grad_hooks", None))


class BeforeCall:
    """Calls a function before each call of a module, between `start` and `stop`.

    A forward hook would do the same, but `torch.jit.script` refuses a module that has one, and
    `torch.compile` traces it. This class uses the attribute that `Module.compile` uses, which
    copies and pickles of the module leave out.

    Args:
        module: the module to watch.
        notify: is called with the module and its `(args, kwargs)`, or with None for the latter if
            another watched module made the call. Wrap it in `never_compiled` first.
    """

    PLACE = "_compiled_call_impl"
    _thread = threading.local()

    def __init__(self, module: nn.Module, notify: Callable[[nn.Module, Any], None]) -> None:
        if not reads(nn.Module, self.PLACE):
            TORCH.warn(f"Module.{self.PLACE}", "thinwire does not notice when a model is evaluated")
        # `torch.jit.script` fails on this annotation if a module has the attribute.
        nn.Module.__annotations__.pop(self.PLACE, None)
        if may_compile():
            # The compiler skips this frame, and compiles the module's own frames as usual.
            getattr(import_module(f"{COMPILER}.eval_frame"), "skip_code", id)(
                self.__call__.__code__
            )
        self._module, self._notify = ref(module), notify
        self._next: Callable[..., Any] | None = None

    def _chain(self) -> Iterator[BeforeCall]:
        """Yields the watchers of the module, each of which passes a call on to the next."""
        link = getattr(self._module(), "__dict__", {}).get(self.PLACE)
        while isinstance(link, BeforeCall):
            yield link
            link = link._next

    def start(self) -> None:
        """Starts calling `notify` before each call of the module."""
        if self not in self._chain() and (module := self._module()) is not None:
            self._next = vars(module).get(self.PLACE)
            vars(module)[self.PLACE] = self

    def stop(self) -> None:
        """Stops calling `notify`."""
        for link in self._chain():
            if link is self:
                vars(self._module())[self.PLACE] = self._next
            elif link._next is self:
                link._next = self._next

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Calls `notify`, and then the module."""
        # DataParallel's replicas share the original's attributes, so the caller's frame is checked.
        module: Any = self._module()
        if torch.compiler.is_compiling():
            return (self._next or module._call_impl)(*args, **kwargs)
        caller = sys._getframe(1).f_locals.get("self")
        module = caller if isinstance(caller, nn.Module) else module
        outer = getattr(self._thread, "module", None)
        with untraced():
            self._notify(module, (args, kwargs) if outer is None or outer is module else None)
        self._thread.module = module if outer is None else outer
        try:
            return (self._next or module._call_impl)(*args, **kwargs)
        finally:
            self._thread.module = outer

    def __reduce__(self) -> tuple[Any, ...]:
        # Recurrent layers copy and pickle all their attributes.
        return type(None), ()


class BeforeCalls:
    """Starts and stops many watchers in each step, without running Python code for each."""

    def __init__(self, watchers: Sequence[BeforeCall]) -> None:
        self._watchers = watchers
        # Watchers that are alone on their module, those modules' `__dict__`s, and other watchers.
        self._sole: list[BeforeCall] = []
        self._attributes: list[dict[str, Any]] = []
        self._others = watchers

    def _set_sole(self, values: Iterable[BeforeCall | None]) -> None:
        found = list(map(dict.get, self._attributes, repeat(BeforeCall.PLACE)))
        if found.count(None) + sum(map(is_, found, self._sole)) == len(found):
            deque(map(setitem, self._attributes, repeat(BeforeCall.PLACE), values), maxlen=0)
        else:  # The script has compiled a module, or something else watches it.
            self._sole = []
            self._attributes = []
            self._others = self._watchers

    def start(self) -> None:
        """Starts all watchers."""
        self._set_sole(self._sole)
        for watcher in self._others:
            watcher.start()
        if self._others is self._watchers:
            is_sole = [w._next is None and [*w._chain()] == [w] for w in self._watchers]
            self._sole = list(compress(self._watchers, is_sole))
            self._attributes = [vars(watcher._module()) for watcher in self._sole]
            self._others = list(compress(self._watchers, map(not_, is_sole)))

    def stop(self) -> None:
        """Stops all watchers."""
        self._set_sole(repeat(None))
        for watcher in self._others:
            watcher.stop()


def in_backward() -> bool:
    """Returns whether this thread runs a backward pass."""
    task = TORCH.need(torch._C, "_current_graph_task_id", "tell an evaluation from a backward pass")
    return bool(task() != -1)


def to_device(inputs: Any, kwargs: Any, device: torch.device) -> tuple[Any, Any]:
    """Moves the arguments of a forward pass to a device, as DDP does with `device_ids`."""
    move = TORCH.need(import_module("torch.distributed.utils"), "_to_kwargs", "move a batch")
    moved, named = move(inputs, kwargs, device, True)
    return (moved[0], named[0]) if moved else (inputs, kwargs)


class _NoReducer:
    """A stub of the DDP reducer methods that Lightning calls under manual optimization."""

    def _rebuild_buckets(self) -> bool:
        return False

    def prepare_for_backward(self, outputs: object) -> None:
        """Does nothing, since no gradient is sent."""


class WithoutReducer:
    """Stubs of the undocumented DDP members that libraries use, for a wrapper without a reducer."""

    static_graph, bucket_bytes_cap = False, 25 << 20
    logger: Any = None
    reducer: Any = _NoReducer()

    def _set_static_graph(self) -> None:
        self.static_graph = True

    def _get_ddp_logging_data(self) -> dict[str, Any]:
        return {}

    def _set_ddp_runtime_logging_sample_rate(self, sample_rate: int) -> None:
        """Does nothing, since there is no all-reduce to measure."""

    def _sync_buffers(self) -> None:
        """Does nothing, since rounds share the buffers."""


def comm_hooks(wrapper: nn.Module) -> list[Any]:
    """Returns the communication hooks that were registered on a DDP wrapper."""
    return [hook for hook, _ in getattr(wrapper, "_comm_hooks", ())]


def rebuild_buckets(wrapper: Any) -> None:
    """Makes DDP sort its buckets by the order of its first backward pass, unless it has done so."""
    if (reducer := getattr(wrapper, "reducer", None)) is not None:
        TORCH.need(reducer, "_rebuild_buckets", "let one rank evaluate alone")()


def divide_by_all_ranks(wrapper: Any, ended: Any) -> None:
    """Makes DDP forget how many ranks had inputs in its last pass; `ended` is any finished Work."""
    if (reducer := getattr(wrapper, "reducer", None)) is not None:
        TORCH.need(reducer, "_set_forward_pass_work_handle", "handle uneven inputs")(ended, True)


def is_compiled_whole(wrapper: nn.Module) -> bool:
    """Returns whether DDP leaves its all-reduce to the compiler; its forward pass sends nothing."""
    return getattr(wrapper, "_use_python_reducer", False)


def around_ddp_forward(context: Callable[[Any, bool], AbstractContextManager[None]]) -> None:
    """Wraps DDP's pre-forward in `context(wrapper, True)`, and its post-forward with False."""

    def inside(method: Callable[..., Any], before: bool) -> Callable[..., Any]:
        @functools.wraps(method)
        def call(wrapper: Any, /, *args: Any, **kwargs: Any) -> Any:
            with context(wrapper, before):
                return method(wrapper, *args, **kwargs)

        return never_compiled(call)

    kind = nn.parallel.DistributedDataParallel
    for name, before in (("_pre_forward", True), ("_post_forward", False)):
        setattr(kind, name, inside(TORCH.need(kind, name, "let one rank evaluate alone"), before))


def ignored_by_ddp(module: nn.Module) -> Sequence[str]:
    """Returns the names of the tensors that a program has told DDP to leave alone."""
    name = "_ddp_params_and_buffers_to_ignore"
    if not reads(nn.parallel.DistributedDataParallel, name):
        TORCH.warn(name, "all ranks start from rank 0's tensors, also those that DDP would ignore")
    return getattr(module, name, ())


# Optimizers, the compiler and data loaders.


def set_handles_scaling(optimizer: torch.optim.Optimizer, handles: bool) -> bool:
    """Sets whether a `GradScaler` always calls `step`, and leaves unscaling to the optimizer.

    Returns:
        The previous setting.
    """
    name = "_step_supports_amp_scaling"
    if not reads(torch.amp.GradScaler, name):  # type: ignore[attr-defined, unused-ignore]
        TORCH.warn(name, "a GradScaler may skip a step on one rank alone; train without a scaler")
    before = bool(getattr(optimizer, name, False))
    setattr(optimizer, name, handles)
    return before


def takes_scaling(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether this is a fused torch optimizer, which reads a `GradScaler`'s inf checks."""
    # Other optimizers may want the scaler as an argument, or expose an inner optimizer's flag.
    of_torch = type(optimizer).__module__.startswith("torch.optim.")
    return of_torch and bool(getattr(optimizer, "_step_supports_amp_scaling", False))


def allow_hooks(optimizer: torch.optim.Optimizer) -> None:
    """Lets hooks be registered on an optimizer that has not called `Optimizer.__init__`."""
    for what in ("step", "state_dict", "load_state_dict"):
        for when in ("pre", "post"):
            if not hasattr(optimizer, name := f"_optimizer_{what}_{when}_hooks"):
                setattr(optimizer, name, OrderedDict())


def is_hook_table(name: str) -> bool:
    """Returns whether an optimizer's attribute of this name holds its hooks."""
    return name.startswith("_optimizer_") and name.endswith("_hooks")


def step_without_hooks(optimizer: torch.optim.Optimizer) -> Callable[..., Any]:
    """Returns an optimizer's `step` without torch's wrapper, which calls the global hooks."""
    step: Any = type(optimizer).step
    return MethodType(step.__wrapped__ if hasattr(step, "hooked") else step, optimizer)


def steppers() -> Iterator[Any]:
    """Yields the objects whose `step` method is on this thread's stack, innermost first."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_name == "step" and frame.f_code.co_argcount:
            yield frame.f_locals.get(frame.f_code.co_varnames[0])
        frame = frame.f_back


def has_overflowed(scaler: Any, optimizer: torch.optim.Optimizer) -> bool:
    """Unscales an optimizer's gradients with a `GradScaler`; returns whether any is not finite."""
    found = TORCH.need(scaler, "_found_inf_per_device", "unscale for this optimizer")
    if not found(optimizer):
        scaler.unscale_(optimizer)
    return any(bool(flag) for flag in found(optimizer).values())


COMPILER = "torch._dynamo"
"""The module that torch imports with any optimizer. A program that prevents this starts 2 seconds
sooner, and then can compile nothing."""


def may_compile() -> bool:
    """Returns whether this process may use `torch.compile`; True if that cannot be told."""
    return COMPILER in sys.modules or not _exists(COMPILER)


def never_compiled[F: Callable[..., Any]](function: F) -> F:
    """Wraps a function so that `torch.compile` skips it and everything that it calls."""
    disable: Callable[[F], F] = torch.compiler.disable  # type: ignore[assignment, unused-ignore]
    if may_compile():
        return disable(function)
    disabled: list[F] = []

    # `disable` would import the compiler. A script may import it later: with its optimizer, which
    # it makes after its DDP line.
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if not disabled and COMPILER in sys.modules:
            disabled.append(disable(function))
        return (disabled[0] if disabled else function)(*args, **kwargs)

    return cast(F, call)


def eagerly() -> AbstractContextManager[Any]:
    """Returns a context in which compiled functions run as plain Python."""
    if COMPILER in sys.modules:
        with suppress(RuntimeError):  # Inside a compiled function torch refuses.
            return torch.compiler.set_stance("force_eager")  # type: ignore[no-any-return, unused-ignore]
    return nullcontext()


def is_forced_eager() -> bool:
    """Returns whether compiled functions now run as plain Python, as inside `eagerly`."""
    if COMPILER not in sys.modules:
        return False
    stance = TORCH.need(
        import_module(f"{COMPILER}.eval_frame"), "_stance", "split a compiled model"
    )
    return bool(stance.stance == "force_eager")


@functools.cache
def _exists(module: str) -> bool:
    return find_spec(module) is not None


def forget_workers(loader: DataLoader[Any]) -> None:
    """Makes a copy of a loader start its own worker processes."""
    if loader.persistent_workers:
        TORCH.need(loader, "_iterator", "resume a loader that has persistent_workers=True")
    vars(loader)["_iterator"] = None


# Process groups.


def default_store() -> Any:
    """Returns the store of the default process group."""
    return TORCH.need(dist.distributed_c10d, "_get_default_store", "reach the ranks' store")()


def is_known(group: Any) -> bool:
    """Returns whether torch knows the group, so that its ranks share a store."""
    return group in _groups()


def store_of(group: Any) -> Any:
    """Returns the store of a process group that torch knows."""
    return _groups()[group][1]


def _groups() -> Any:
    purpose = "find the store of a process group"
    return TORCH.need(TORCH.need(dist.distributed_c10d, "_world", purpose), "pg_map", purpose)


def gloo_options(group: Any) -> Any:
    """Returns the options of a Gloo group: its timeout and its network device."""
    purpose = "make its own process group"
    backend = TORCH.need(group, "_get_backend", purpose)(torch.device("cpu"))
    return TORCH.need(backend, "options", purpose)


def new_gloo_options(timeout: Any, **device: str) -> Any:
    """Returns options for a Gloo group at a `hostname` or an `interface`; else at Gloo's choice."""
    gloo: Any = dist.ProcessGroupGloo
    options = TORCH.need(gloo, "_Options", "make its own process group")()
    options._devices = [gloo.create_device(**device) if device else gloo.create_default_device()]
    options._timeout = timeout
    return options


def timeout_of(group: Any) -> Any:
    """Returns the timeout that a process group was given, a `timedelta`; None if it is unknown."""
    for device in getattr(group, "_device_types", ()):
        with suppress(AttributeError, RuntimeError):
            return group._get_backend(device).options._timeout
    TORCH.warn(f"timeout for its engine {group.name()!r}", "rounds wait for up to 30 minutes")
    return None


def collectives() -> int:
    """Returns the default group's number of collectives so far; 0 if it does not count them."""
    name, world = "_get_sequence_number_for_group", dist.group.WORLD
    if world is not None and not hasattr(world, name):
        TORCH.warn(f"ProcessGroup.{name}", "thinwire cannot warn of local steps that communicate")
    with suppress(RuntimeError):
        return int(getattr(world, name, int)())
    return 0


SENDING = (
    "allreduce", "allreduce_coalesced", "broadcast", "reduce", "barrier", "send", "recv",
    "recv_anysource", "gather", "scatter", "allgather", "allgather_coalesced", "_allgather_base",
    "all_gather_single", "all_gather_single_coalesced", "allgather_into_tensor_coalesced",
    "reduce_scatter", "_reduce_scatter_base", "reduce_scatter_single",
    "reduce_scatter_single_coalesced", "reduce_scatter_tensor_coalesced", "alltoall",
    "alltoall_base", "all_to_all_single",
)  # fmt: skip
"""The methods of `ProcessGroup` that send; each version of torch has some of them."""


TELL_THEIR_END = (
    "allreduce", "broadcast", "reduce", "barrier", "gather", "scatter", "allgather",
    "_allgather_base", "all_gather_single",
)  # fmt: skip
"""The `ProcessGroup` methods whose `Work` reports its completion without a `wait()`. Gloo's
reduce-scatter completes only in `wait()`."""
Waiter = Callable[[Any, str], None]
"""Waits for a collective, given its `Work` and the name of the function that the program called."""
Watcher = Callable[[Any, str, Sequence[Any]], "Waiter | None"]
_WATCHERS: list[Watcher] = []


def watch_collectives(called: Watcher) -> None:
    """Makes every process group call `called(group, method's name, arguments)` before it sends.

    The functions of `torch.distributed` all end in these methods, under whatever name a program
    has imported them. If `called` returns a `Waiter`, it is used to wait for a blocking collective.
    """
    _replace_sending()
    _WATCHERS.insert(0, called)


@functools.cache
def _replace_sending() -> None:
    def watched(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def send(group: Any, *arguments: Any, **named: Any) -> Any:
            waiters = [called(group, name, arguments) for called in tuple(_WATCHERS)]
            wait, frame = next(filter(None, waiters), None), sys._getframe(1)
            if wait is None or name not in TELL_THEIR_END or is_capturing():
                return method(group, *arguments, **named)
            while frame.f_back and frame.f_globals.get("__name__", "").startswith(COMPILER):
                frame = frame.f_back
            blocks = frame.f_locals.get("async_op") is False
            options: Any = named.get("opts", (None, *arguments)[-1])
            if blocks and hasattr(options, "asyncOp"):
                # Else NCCL would block this stream, on which a round may have to run meanwhile.
                options.asyncOp = True
            work = method(group, *arguments, **named)
            if blocks and work is not None:
                wait(work, frame.f_code.co_name)
            return work

        return never_compiled(send)

    for name in SENDING:
        if (method := getattr(dist.ProcessGroup, name, None)) is not None:
            setattr(dist.ProcessGroup, name, watched(name, method))


def is_capturing() -> bool:
    """Returns whether a CUDA graph is being captured, which forbids every wait."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]


@contextmanager
def without_collectives() -> Iterator[None]:
    """Makes each collective of this thread raise a RuntimeError, until the block ends."""
    thread = threading.get_ident()

    def refuse(group: Any, method: str, arguments: Sequence[Any]) -> None:
        if threading.get_ident() == thread:
            raise RuntimeError(f"{method} was called where nothing may be sent")

    with ExitStack() as undo:
        if dist.is_available() and dist.is_initialized():
            watch_collectives(refuse)
            undo.callback(_WATCHERS.remove, refuse)
        yield


class _WatchedSampler:
    """Wraps a loader's batch sampler; the callbacks of `watch_loaders` give length and sweeps."""

    def __init__(
        self, loader: Any, source: Any, length: Callable[..., int], begin: Callable[..., Any]
    ) -> None:
        # Accelerate resumes an epoch by skipping batches, and it has counted this machine's.
        self._skips: int = getattr(source, "skip_batches", 0)
        self._given, self._source = source, source.batch_sampler if self._skips else source
        # A loader may hold its iterator, and its workers must end when it is dropped.
        self._loader, self._length, self._begin = ref(loader), length, begin
        self.begun: Any = None

    def __len__(self) -> int:
        if (loader := self._loader()) is None:
            return len(self._given)
        return self._length(loader, lambda: len(self._source), self._skips)

    def __iter__(self) -> Any:
        self.begun = self._begin(self._loader(), self._source, self._skips)
        return iter(self._given) if self.begun is None else self.begun


class _RawBatches(Iterator[Any]):
    """The batches that a loader's iterator would yield without thinwire."""

    def __init__(self, iterator: Any, take: Callable[[Any], Any]) -> None:
        self._iterator, self._take = ref(iterator), take  # Its workers end when it is dropped.

    def __next__(self) -> Any:
        return self._take(self._iterator())


class _Selected(list[Any]):
    """The indices of a stream's batch, with a function that selects its samples."""

    select: Callable[[int], list[int]]

    def collate(self, collate_fn: Callable[[list[Any]], Any], samples: list[Any]) -> Any:
        """Returns the batch of the selected samples."""
        return collate_fn([samples[n] for n in self.select(len(samples))])


def around_new_workers(context: Callable[[], AbstractContextManager[None]]) -> None:
    """Wraps the start of each data loader worker in a context, unless the worker is forked.

    Such a worker imports the script before torch can tell that it is a worker. This patches the
    start of all processes, since torchdata's loaders have an iterator of their own.
    """
    start = BaseProcess.start

    @functools.wraps(start)
    def start_in_context(process: Any) -> None:
        target = getattr(process, "_target", None)
        is_worker = getattr(target, "__name__", "") == "_worker_loop"
        if not is_worker or (process._start_method or get_start_method()) == "fork":
            return start(process)
        with context():
            return start(process)

    BaseProcess.start = start_in_context  # type: ignore[method-assign, assignment]


def restorer_of_loaders() -> Callable[[], None]:
    """Returns a function that undoes a later `watch_loaders`."""
    loaders: Any = torch.utils.data.dataloader
    classes = loaders.DataLoader, loaders._BaseDataLoaderIter, loaders._DatasetKind
    before = [(owner, name, each) for owner in classes for name, each in vars(owner).items()]

    def restore() -> None:
        for owner, name, original in before:
            if vars(owner)[name] is not original:
                setattr(owner, name, original)

    return restore


def has_persistent_workers(loader: object) -> bool:
    """Returns whether a loader keeps the workers of an earlier sweep."""
    return getattr(loader, "_iterator", None) is not None


def end_persistent_workers(loader: Any) -> None:
    """Drops a loader's persistent workers, so that its next sweep begins like its first."""
    loader._iterator = None


def cut_streams() -> None:
    """Lets each `watch_loaders` sweep over an `IterableDataset` pick samples by its `selection`."""
    loaders: Any = torch.utils.data.dataloader
    iterator = TORCH.need(loaders, "_BaseDataLoaderIter", "split a stream")
    next_index = TORCH.need(iterator, "_next_index", "split a stream")
    fetcher = TORCH.need(loaders._utils.fetch, "_IterableDatasetFetcher", "split a stream")
    fetch = fetcher.fetch

    # The indices are all that a worker gets for each batch.
    def next_selected(self: Any) -> Any:
        indices = next_index(self)
        begun = getattr(self, "_thinwire_stream", None)
        if begun is None or not indices or (select := begun.selection(len(indices))) is None:
            return indices
        selected = _Selected(indices)
        selected.select = select
        return selected

    def fetch_selected(self: Any, indices: Any) -> Any:
        if not isinstance(indices, _Selected):
            return fetch(self, indices)
        collate = self.collate_fn
        self.collate_fn = functools.partial(indices.collate, collate)
        try:
            return fetch(self, indices)
        finally:
            self.collate_fn = collate

    iterator._next_index = next_selected
    fetcher.fetch = fetch_selected


def saved_in(node: Any, name: str) -> Any:
    """Returns an autograd node's `_saved_<name>` value; None if it is missing or was freed."""
    try:
        return getattr(node, f"_saved_{name}", None)
    except RuntimeError:  # An earlier backward pass has freed it.
        return None


def shape_of_output(node: Any, number: int) -> tuple[int, ...]:
    """Returns the shape of an operation's result, given its autograd node; () if it is unknown."""
    try:
        return tuple(node._input_metadata[number].shape)
    except (AttributeError, IndexError, RuntimeError):
        return ()


def dtype_of_output(node: Any, number: int) -> torch.dtype | None:
    """Returns the dtype of an operation's result, given its autograd node; None if unknown."""
    try:
        return cast(torch.dtype, node._input_metadata[number].dtype)
    except (AttributeError, IndexError, RuntimeError):
        return None


def has_compiled() -> bool:
    """Returns whether `torch.compile` has loaded its default backend in this process."""
    return "torch._inductor.compile_fx" in sys.modules


def watch_loaders(length: Callable[..., int], begin_sweep: Callable[..., Any]) -> None:
    """Patches `DataLoader`, and subclasses with their own iterators, to intercept their data.

    Args:
        length: like `MachineData.length`, for loaders with a sampler.
        begin_sweep: given a loader, its source and the batches to skip, returns a `LoaderSweep`.
    """
    loaders: Any = torch.utils.data.dataloader
    indices = TORCH.need(loaders.DataLoader, "_index_sampler", "shard the data").fget
    iterator = TORCH.need(loaders, "_BaseDataLoaderIter", "shard the data")
    init, reset, take = iterator.__init__, iterator._reset, iterator.__next__

    kinds, starting = TORCH.need(loaders, "_DatasetKind", "shard the data"), threading.local()
    create_fetcher = kinds.create_fetcher

    def is_stream(loader: Any) -> bool:
        return isinstance(loader.dataset, torch.utils.data.IterableDataset)

    def sampler(loader: Any) -> Any:
        source = indices(loader)
        return source if is_stream(loader) else _WatchedSampler(loader, source, length, begin_sweep)

    def sweep_of(self: Any) -> Any:
        return self._thinwire_stream or getattr(self._index_sampler, "begun", None)

    def begin(self: Any, loader: Any) -> None:
        batches = _RawBatches(self, take)
        self._thinwire_stream = begin_sweep(loader, batches) if is_stream(loader) else None
        init(self, loader)
        starting.stream = None if loader.num_workers else self._thinwire_stream
        if (begun := sweep_of(self)) is not None:
            self._base_seed = begun.worker_base_seed(self._base_seed, loader.generator is not None)

    def start_dataset(*args: Any, **kwargs: Any) -> Any:
        # Without workers, the iterator's constructor calls this right after `begin`.
        begun = vars(starting).pop("stream", None)
        with nullcontext() if begun is None else begun.starting_stream():
            return create_fetcher(*args, **kwargs)

    def begin_again(self: Any, loader: Any, first_iter: bool = False) -> None:
        if is_stream(loader) and not first_iter:  # Persistent workers keep their iterator.
            self._thinwire_stream = begin_sweep(loader, _RawBatches(self, take))
        reset(self, loader, first_iter)

    def fetch(self: Any) -> Any:
        begun = sweep_of(self)
        return take(self) if begun is None else begun.fetch(functools.partial(take, self))

    loaders.DataLoader._index_sampler = property(sampler)
    kinds.create_fetcher = staticmethod(start_dataset)
    iterator.__init__, iterator._reset, iterator.__next__ = begin, begin_again, fetch


def count_batches(new_count: Callable[[int], Any], fetch: Callable[..., Any]) -> None:
    """Makes the iterator of each `DataLoader` load its batches by `fetch(count, load_next)`.

    Args:
        new_count: returns the counter of a new sweep, given the sweep's length, or 0 if unknown.
        fetch: returns the next batch, given the counter and a function that loads it.
    """
    iterator = TORCH.need(torch.utils.data.dataloader, "_BaseDataLoaderIter", "find epochs")
    take = iterator.__next__
    reset = iterator._reset

    def begin_again(self: Any, *args: Any, **kwargs: Any) -> None:
        self._thinwire_count = None  # Persistent workers keep their iterator.
        reset(self, *args, **kwargs)

    def take_counted(self: Any) -> Any:
        if getattr(self, "_thinwire_count", None) is None:
            length = 0
            with suppress(TypeError, NotImplementedError, OverflowError):
                length = len(self)
            self._thinwire_count = new_count(length)
        return fetch(self._thinwire_count, functools.partial(take, self))

    iterator._reset = begin_again
    iterator.__next__ = take_counted


STATE_METADATA = "_metadata"
"""The attribute in which a state dict holds the versions of its modules."""


def sparse_parts(tensor: Tensor) -> list[Tensor]:
    """Returns the indices and the values of a sparse tensor, without coalescing it."""
    if tensor.layout == torch.sparse_coo:
        return [tensor._indices(), tensor._values()]
    if tensor.layout in (torch.sparse_csr, torch.sparse_bsr):
        return [tensor.crow_indices(), tensor.col_indices(), tensor.values()]
    return [tensor.ccol_indices(), tensor.row_indices(), tensor.values()]


def device_for_objects(group: Any) -> torch.device:
    """Returns the device on which torch's collectives of objects would run in a group."""
    c10d = import_module("torch.distributed.distributed_c10d")
    find = getattr(c10d, "_get_object_coll_device", None)
    find = find or TORCH.need(c10d, "_get_pg_default_device", "compare the ranks' settings")
    return torch.device(find(group))


def cloned(batch: Any) -> Any:
    """Returns a copy of a batch in which all tensors are cloned."""
    return import_module("torch.utils._pytree").tree_map_only(Tensor, Tensor.clone, batch)


def is_restoring_loader() -> bool:
    """Returns whether torchdata is fast-forwarding a `StatefulDataLoader` to its saved position."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        is_torchdatas = frame.f_globals.get("__name__", "").startswith("torchdata.")
        if is_torchdatas and frame.f_code.co_name in ("__init__", "load_state_dict"):
            return True
        frame = frame.f_back
    return False


_DESTROYING = threading.Event()


def is_running(group: Any) -> bool:
    """Returns whether a group's backend still works: torch stops it ahead of `before_destroy`."""
    return is_known(group) and not _DESTROYING.is_set()


def before_destroy(call: Callable[[], None]) -> None:
    """Makes `destroy_process_group` of the default group call a function, while it still exists.

    The public function cannot be replaced, since programs have imported it by name before.
    """
    c10d, name = dist.distributed_c10d, "_update_default_pg"
    if (update := getattr(c10d, name, None)) is None:
        TORCH.warn(name, "destroy_process_group() runs no last round")
        return

    def updated(group: Any) -> None:
        try:
            if group is None:
                _DESTROYING.set()
                call()
        finally:
            _DESTROYING.clear()
            update(group)

    setattr(c10d, name, updated)


def save_duplicates_of_one_rank() -> None:
    """Makes `torch.distributed.checkpoint` take all duplicates from the lowest rank, if imported.

    By default it takes each replicated tensor from any rank. But each worker has its own optimizer
    state, and one worker's first moment divided by another's second can give a step of any size.
    """
    planner = sys.modules.get("torch.distributed.checkpoint.default_planner")
    if planner is None:
        return
    choose = TORCH.need(planner, "dedup_save_plans", "save one worker's optimizer state")
    if not hasattr(choose, "__wrapped__"):
        lowest = functools.wraps(choose)(lambda plans, *_, **__: choose(plans, True))
        vars(planner)["dedup_save_plans"] = lowest


def loading_checkpoint(caller: FrameType) -> tuple[Any, str] | None:
    """Returns the reader and the key with which `torch.distributed.checkpoint` is loading.

    Args:
        caller: the frame that has called `state_dict`.

    Returns:
        None if the caller is not the loader.
    """
    if caller.f_globals.get("__name__") != "torch.distributed.checkpoint.state_dict_loader":
        return None
    names = caller.f_locals
    if missing := [name for name in ("storage_reader", "key") if name not in names]:
        TORCH.warn(
            f"variable {missing[0]} in torch.distributed.checkpoint.load",
            "PerRank cannot check that the checkpoint was saved by as many ranks",
        )
        return None
    return names["storage_reader"], str(names["key"])


class _GroupNames(dict[Any, str]):
    """Torch's table of the process groups' names, whose length leaves out thinwire's groups.

    Before 2.14, torch derives the name of a group with `use_local_synchronization`, or from
    `split_group`, from that length. Ranks with different numbers of groups would never meet.
    """

    def __len__(self) -> int:
        return sum(not name.startswith(GROUP_PREFIX) for name in self.values())


GROUP_PREFIX = "thinwire-"


def make_group(ranks: Sequence[int], name: str, like: Any) -> Any:
    """Returns a new process group that torch knows; only its own ranks call this.

    `new_group` names a group by how many others a rank has made, which differs between ranks once
    the program has a subgroup. And with `device_id=` it needs all ranks, to split NCCL's group.

    Args:
        ranks: the global ranks of the new group, in group order.
        name: follows `GROUP_PREFIX` in the group's name. It must be equal on all these ranks.
        like: the group whose backend and timeout are copied.
    """
    c10d, world, purpose = dist.distributed_c10d, dist.group.WORLD, "make the group of a site"
    make = TORCH.need(c10d, "_new_process_group_helper", purpose)
    numbers = TORCH.need(TORCH.need(c10d, "_world", purpose), "pg_group_ranks", purpose)
    assert world is not None
    names = TORCH.need(c10d, "_pg_names", purpose)
    if not isinstance(names, _GroupNames):
        c10d._pg_names = _GroupNames(names)  # type: ignore[assignment, unused-ignore]
    bound, world.bound_device_id = world.bound_device_id, None
    try:
        group, _ = make(
            len(ranks), ranks.index(dist.get_rank()), list(ranks), dist.get_backend(like),
            default_store(), GROUP_PREFIX + name, timeout=timeout_of(like),
        )  # fmt: skip
    finally:
        world.bound_device_id = bound
    numbers[group] = {rank: number for number, rank in enumerate(ranks)}
    return group


def handles_uneven_inputs(wrapper: nn.Module) -> bool:
    """Returns whether a `Join` has made DDP count the ranks with inputs in each forward pass."""
    return bool(TORCH.need(wrapper, "_join_config", "handle uneven inputs").enable)


def ends_with_first_rank(join: Any) -> bool:
    """Returns whether a `Join` raises an error on all ranks once one has run out of inputs."""
    return bool(TORCH.need(join, "_throw_on_early_termination", "handle uneven inputs"))


def hooks_of_join(join: Any) -> Sequence[Any]:
    """Returns the hooks that a `Join` will run; none if it is not enabled."""
    hooks, enabled = (
        TORCH.need(join, n, "handle uneven inputs") for n in ("_join_hooks", "_enable")
    )
    return list(hooks) if enabled else []


def persistent_buffers(model: nn.Module) -> list[tuple[str, Tensor]]:
    """Returns the buffers that `state_dict` has, without calling its hooks."""
    found = []
    for prefix, module in model.named_modules():
        left_out = getattr(module, "_non_persistent_buffers_set", ())
        for name, buffer in module.named_buffers(recurse=False):
            if name not in left_out:
                found.append((f"{prefix}.{name}".lstrip("."), buffer))
    return found
