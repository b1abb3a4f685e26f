"""The private names of Numba that thinwire uses.

This module can be imported even if any of them are missing. Without the code generation names,
rounds run in plain torch. Without the cache names, each process compiles its own kernels.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

import numba
from numba.extending import intrinsic

from thinwire.base.private_apis import Library
from thinwire.errors import ConfigError

NUMBA = Library("numba", "0.68.1")
TO_COMPILE = (
    "core.cgutils:voidptr_t",
    "core.cgutils:get_or_insert_function",
    "core.cgutils:alloca_once_value",
    "core.cgutils:for_range",
    "core.registry:cpu_target.target_context.codegen",
    "cpython.unsafe.numbers:trailing_zeros",
)
"""The names without which no kernel can be compiled, as module:attribute."""
TO_CACHE = (
    "core.caching:NullCache",
    "core.compiler:CompileResult._rebuild",
    "core.compiler:CompileResult._reduce",
    "core.environment:_rebuild_env",
    "core.serialize:dumps",
)
"""The names without which compiled kernels cannot be saved or loaded."""
REBUILD_ENVIRONMENT = "_rebuild_env"
"""The function that a pickle of compiled code calls to get the globals of its module."""
NOT_CACHED = "each process compiles its own kernels, which takes about a minute"


def find(path: str) -> Any:
    """Returns the Numba object at a path such as "core.serialize:dumps", or None if missing."""
    module, _, attributes = path.partition(":")
    try:
        names = filter(None, attributes.split("."))
        return functools.reduce(getattr, names, import_module(f"numba.{module}"))
    except (ImportError, AttributeError):
        return None


def _first_missing(paths: tuple[str, ...]) -> str:
    return next((f"numba.{path.replace(':', '.')}" for path in paths if find(path) is None), "")


# Generating code.

cgutils: Any = find("core.cgutils")
trailing_zeros: Any = find("cpython.unsafe.numbers:trailing_zeros")


@functools.cache
def cannot_compile() -> str:
    """Returns why this version of Numba cannot compile the kernels, or "" if it can."""
    missing = _first_missing(TO_COMPILE)
    if not missing and not hasattr(_codegen(), "magic_tuple"):
        missing = "Codegen.magic_tuple"
    return missing and NUMBA.lacks(missing, "the fast kernels cannot be compiled")


@contextmanager
def explained() -> Iterator[None]:
    """Converts a Numba compiler error into a ConfigError that names the fix."""
    try:
        yield
    except numba.NumbaError as error:  # type: ignore[attr-defined, unused-ignore]
        raise ConfigError(
            f"numba {NUMBA.version} fails to compile a kernel. Install a version that thinwire was "
            f'tested with: pip install "numba=={NUMBA.tested}". Or set NUMBA_DISABLE_JIT=1 for the '
            f"same results, far more slowly. Numba's error: {error}"
        ) from error


def _codegen() -> Any:
    return find("core.registry:cpu_target.target_context.codegen")()


def machine() -> tuple[str, str, str]:
    """Returns the platform, the processor and its features, for which kernels are compiled."""
    return ("", "", "") if cannot_compile() else _codegen().magic_tuple()


# Saving and loading compiled code.

NullCache: Any = find("core.caching:NullCache") or object


def function_behind(value: Any) -> Any:
    """Returns the Python function of a kernel or an intrinsic; any other value is unchanged."""
    return getattr(value, "py_func", getattr(value, "_defn", value))


@functools.cache
def _missing_to_cache() -> str:
    def probe(typing: Any) -> None:
        """A dummy intrinsic that is never compiled."""

    # Without this name a changed intrinsic would go unnoticed, and stale code would be loaded.
    found = function_behind(intrinsic(probe)) is probe  # type: ignore[no-untyped-call, unused-ignore]
    return _first_missing(TO_CACHE) or ("" if found else "Intrinsic._defn")


def set_cache(kernel: Any, cache: object) -> None:
    """Makes a kernel load and save its compiled code through that cache, or logs why it cannot."""
    if missing := _missing_to_cache() or ("" if hasattr(kernel, "_cache") else "Dispatcher._cache"):
        NUMBA.warn(missing, NOT_CACHED)
    else:
        kernel._cache = cache


def serialized(compiled: Any) -> bytes | None:
    """Returns a kernel's compiled code as a pickle, or None if it cannot be saved."""
    try:
        if compiled.library.has_dynamic_globals:  # Addresses, which are valid only in this process.
            return None
        return bytes(find("core.serialize:dumps")(compiled._reduce()))
    except (AttributeError, TypeError) as error:
        NUMBA.warn(f"CompileResult._reduce that thinwire can call ({error})", NOT_CACHED)
        return None


def prepare_to_load(context: Any) -> None:
    """Starts Numba's runtime, which compiled code calls, in its target context."""
    initialize = find("core.runtime:rtsys.initialize")
    if initialize is None:
        context.refresh()  # This also imports all that the compiler needs, for half a second.
    else:
        initialize(context)


def rebuilt(parts: Any, module: str, context: Any) -> Any:
    """Rebuilds compiled code from its unpickled parts; returns None if it cannot be loaded.

    Args:
        parts: the content of the pickle.
        module: the name of the module that currently defines the kernel.
        context: Numba's target context.
    """
    try:
        parts[1].modname = module
        return find("core.compiler:CompileResult._rebuild")(context, *parts)
    except (AttributeError, TypeError, LookupError) as error:
        NUMBA.warn(f"CompileResult._rebuild that thinwire can call ({error})", NOT_CACHED)
        return None


def environment(module: str, *parts: Any) -> Any:
    """Rebuilds a function's environment with this module's globals, which no kernel reads."""
    try:
        return find(f"core.environment:{REBUILD_ENVIRONMENT}")(__name__, *parts)
    except TypeError as error:
        NUMBA.warn(f"{REBUILD_ENVIRONMENT} that thinwire can call ({error})", NOT_CACHED)
        # Treated like code that refers to a missing module: the kernel is compiled again.
        raise ImportError(module) from error


def user_cache_folder() -> str:
    """Returns Numba's folder in the user's cache; it begins with "~" if the user has no home."""
    if (folders := find("misc.appdirs:AppDirs")) is not None:
        return str(folders("numba", False).user_cache_dir)
    own = os.path.expanduser("~/.cache/numba")
    NUMBA.warn("numba.misc.appdirs", f"the user's own kernel cache is in {own}")
    return own
