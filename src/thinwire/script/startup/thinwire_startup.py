"""Installs an import hook that waits for torch or a trainer, in each process of `thinwire run`.

Python runs this at startup: through `sitecustomize.py` in this folder, which the command puts
into PYTHONPATH, or through `thinwire.pth` if a launch script has replaced PYTHONPATH. It imports
only modules that Python has already loaded, except for `atexit` and `functools` in join mode.

In join mode and with `--hosts`, it also records which files the process opens, since a script may
read its configuration before it imports torch.
"""

import os
import sys

AWAITED = {
    "torch": "in_torch",
    "torch.distributed.checkpoint.state_dict_saver": "in_distributed_checkpoint",
    "safetensors.torch": "in_safetensors",
    "keras.src.saving.saving_lib": "in_keras",
    "transformers.trainer": "in_transformers",
    "lightning.pytorch.trainer.trainer": "in_lightning",
    "pytorch_lightning.trainer.trainer": "in_lightning",
    "deepspeed.runtime.engine": "in_deepspeed",
    "accelerate.accelerator": "in_accelerate",
}
"""Maps a module to the function of `thinwire.script.prefix` that runs after its import."""
if "THINWIRE_UNTRACKED" in os.environ:  # This is `UNTRACKED` of `thinwire.base.command`.
    TRACKERS = ("wandb", "mlflow", "huggingface_hub.hf_api", "transformers.utils.hub")
    AWAITED.update(dict.fromkeys(TRACKERS, "in_tracker"))
LOADER_WORKER = "THINWIRE_LOADER_WORKER"
"""The environment variable that marks a loader's worker. It must match `thinwire.base.command`."""
MAX_OPENED = 50_000
"""The number of files and folders that are recorded at most."""
REPORTERS = ("wandb", "mlflow", "clearml", "comet_ml", "neptune", "swanlab")
"""The files of these packages are no inputs of a script."""

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


class AfterImport:
    """A meta path finder that patches each module in `AWAITED` right after it is imported.

    The patches import much of thinwire. If a script imports a private thinwire module before torch,
    that module is only half executed when torch has loaded, so the patches wait until it finishes.
    """

    # The outermost module of thinwire that is executing, if it began before torch was imported.
    _executing = ""
    _unpatched: "list[tuple[str, Any]]" = []  # noqa: RUF012

    @classmethod
    def find_spec(cls, name: str, path: "Any" = None, target: "Any" = None) -> "Any":
        """Returns a watched module's usual spec with a wrapped loader; None for other modules."""
        precedes_torch = name.startswith("thinwire.") and "torch" not in sys.modules
        if not (name in AWAITED or (precedes_torch and not cls._executing)):
            return None
        finders = (f for f in sys.meta_path if f is not cls and hasattr(f, "find_spec"))
        spec: Any = next(filter(None, (f.find_spec(name, path, target) for f in finders)), None)
        if spec is not None and hasattr(spec.loader, "exec_module"):
            original_exec = spec.loader.exec_module

            def exec_module(module: "Any") -> None:
                if module.__name__ == name:  # A loader may serve several modules.
                    cls._execute(name, module, original_exec)
                else:
                    original_exec(module)

            spec.loader.exec_module = exec_module
        return spec

    @classmethod
    def _execute(cls, name: str, module: "Any", original_exec: "Any") -> None:
        if name in AWAITED:
            original_exec(module)
            cls._unpatched.append((name, module))
            cls._patch_unless_deferred()
            return
        cls._executing = name
        try:
            original_exec(module)
        finally:
            # The script may catch the module's error, and torch is not imported a second time.
            cls._executing = ""
            cls._patch_unless_deferred()

    @classmethod
    def _patch_unless_deferred(cls) -> None:
        # A public module, such as `thinwire.huggingface`, must find torch patched.
        is_private = cls._executing.count(".") > 1
        while cls._unpatched and not is_private:
            _patch_imported(*cls._unpatched.pop(0))


class OpenedFiles:
    """Records the files that this process opens and the folders that it lists, by an audit hook."""

    _is_written: "dict[str, bool]" = {}  # noqa: RUF012
    _hook: "Any" = None
    _process = 0

    @classmethod
    def start(cls) -> None:
        """Starts the record. A forked child, such as a loader's worker, records nothing."""
        cls._hook = __import__("functools").partial(cls._record)
        sys.addaudithook(cls._hook)
        cls._process = os.getpid()

    @classmethod
    def take(cls) -> "dict[str, bool]":
        """Ends the record. Returns each absolute path, and whether it was opened for writing."""
        if cls._hook is not None:
            # Python cannot remove an audit hook, but this makes it a built-in that does nothing.
            cls._hook.__setstate__((__import__("operator").is_, (), {}, None))
        is_written = cls._is_written
        cls._is_written = {}
        return is_written

    @classmethod
    def _record(cls, event: str, arguments: "tuple[Any, ...]") -> None:
        if event not in ("open", "os.listdir", "os.scandir") or len(cls._is_written) >= MAX_OPENED:
            return
        if os.getpid() != cls._process:
            cls.take()
            return
        try:
            path = os.path.abspath(os.fsdecode(arguments[0]))
        except (TypeError, OSError):  # A file descriptor has no path.
            return
        if "-packages" not in path and _calling_package() in REPORTERS:
            return
        is_written = event == "open" and bool(arguments[2] & (os.O_WRONLY | os.O_RDWR))
        cls._is_written[path] = is_written or cls._is_written.get(path, False)


def _package_of(frame: "Any") -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _calling_package() -> str:
    """Returns the package of the nearest caller outside this module and the standard library."""
    frame: Any = sys._getframe()
    while frame is not None:
        package = _package_of(frame)
        if package != __name__ and package not in sys.stdlib_module_names:
            return package
        frame = frame.f_back
    return ""


def _hide_frames_at_ctrl_c() -> None:
    """Leaves thinwire's frames out of the traceback of Ctrl-C, which is no error of theirs."""
    previous_hook = sys.excepthook

    def hook(kind: "Any", error: BaseException, trace: "Any") -> None:
        interrupt: BaseException | None = error
        while isinstance(interrupt, KeyboardInterrupt):
            interrupt.__traceback__ = _without_own_frames(interrupt.__traceback__)
            interrupt = interrupt.__context__
        previous_hook(kind, error, error.__traceback__ if kind is KeyboardInterrupt else trace)

    sys.excepthook = hook


def _without_own_frames(trace: "Any") -> "Any":
    entries = []
    while trace is not None:
        if _package_of(trace.tb_frame) not in ("thinwire", __name__):
            entries.append(trace)
        trace = trace.tb_next
    for entry in reversed(entries):
        entry.tb_next = trace
        trace = entry
    return trace


def _patch_imported(name: str, module: "Any") -> None:
    """Patches a module that has just been imported."""
    options = os.environ.get("THINWIRE_RUN")
    if not options:
        sys.exit(
            "thinwire: the options of `thinwire run`, such as --key, have not reached this "
            "process. Have the launcher pass on THINWIRE_RUN, or all of PYTHONPATH"
        )
    try:
        from thinwire.script import prefix
    except ImportError as error:
        if AWAITED[name] == "in_hub":  # A tool in another environment, such as `hf download`.
            return
        text = (
            f"thinwire: {sys.executable} cannot import thinwire ({error}), so `thinwire run` "
            "changes nothing there. Install thinwire in the environment of the script"
        )
        if __import__("json").loads(options).get("key"):
            sys.exit(f"{text}; without it --key encrypts nothing")
        sys.stderr.write(f"{text} [plain-ddp]\n")  # Without thinwire, `with_name` is missing, too.
        return
    if LOADER_WORKER not in os.environ:
        getattr(prefix, AWAITED[name])(module)
    elif name == "torch":
        prefix.in_loader_worker(__import__("json").loads(os.environ[LOADER_WORKER]))


def _report_error() -> None:
    """Tells join mode's launcher which error ended this process, such as a failed import."""
    error = getattr(sys, "last_value", None)
    options = os.environ.get("THINWIRE_RUN")
    if error is None or not options:
        return
    try:
        folder = __import__("json").loads(options)["join"]["launcher"]
        with open(f"{folder}/error.{os.getpid()}", "w", encoding="utf-8", errors="replace") as file:
            file.write(f"{type(error).__name__}: {error}"[:4096])
    except Exception:
        return  # There is no such launcher on this host.


def install() -> None:
    """Installs the import hook. A second call does nothing."""
    if AfterImport not in sys.meta_path:
        sys.meta_path.insert(0, AfterImport)
        options = os.environ.get("THINWIRE_RUN", "")
        if not options or LOADER_WORKER in os.environ:
            return
        _hide_frames_at_ctrl_c()
        if '"launcher"' in options:
            __import__("atexit").register(_report_error)
            AWAITED.setdefault("huggingface_hub.hf_api", "in_hub")
        if '"launcher"' in options or "THINWIRE_HOSTS" in os.environ:
            OpenedFiles.start()
