"""The private names of other libraries that thinwire uses, in one file for each library.

A new release may rename any of them. So each use either raises an error that names the library's
version, or logs a warning and falls back to something slower. No other module uses such a name.
"""

from __future__ import annotations

import functools
import inspect
import sys
from dataclasses import dataclass
from typing import Any

from thinwire.base.warning import warn_once
from thinwire.errors import ConfigError


@dataclass(frozen=True)
class Library:
    """A library whose private names are used.

    Args:
        name: its name for pip and for `import`.
        tested: a version that has all these names.
    """

    name: str
    tested: str

    @property
    def version(self) -> str:
        """The version that the program has imported."""
        return str(getattr(sys.modules.get(self.name), "__version__", "(unknown version)"))

    def lacks(self, what: str, effect: str) -> str:
        """Returns the message for a missing name: what is missing, the effect, and the fix."""
        return (
            f"{self.name} {self.version} has no {what}, so {effect}. Upgrade thinwire, or install "
            f'a version that it was tested with: pip install "{self.name}=={self.tested}"'
        )

    def need(self, holder: object, name: str, purpose: str) -> Any:
        """Returns a private attribute.

        Args:
            holder: the object, class or module that has it.
            name: the attribute's name.
            purpose: completes "thinwire cannot ...".

        Raises:
            ConfigError: the imported version of the library lacks the attribute.
        """
        try:
            return getattr(holder, name)
        except AttributeError as error:
            owner = getattr(holder, "__name__", type(holder).__name__)
            raise self.error(f"{owner}.{name}", purpose) from error

    def error(self, what: str, purpose: str) -> ConfigError:
        """Returns the error for a missing name; `purpose` completes "thinwire cannot ..."."""
        return ConfigError(self.lacks(what, f"thinwire cannot {purpose}"))

    def warn(self, what: str, effect: str) -> None:
        """Logs that a name is missing, and what happens instead."""
        warn_once("library-version", self.lacks(what, effect))


@functools.cache
def reads(kind: type, name: str) -> bool:
    """Returns whether any method of the class `kind` refers to an attribute called `name`.

    Use it to check for a name that a library looks up on other libraries' objects.

    Example:
        >>> reads(Library, "tested"), reads(Library, "untested")
        (True, False)
    """
    methods = (m for base in kind.__mro__ for m in vars(base).values() if inspect.isfunction(m))
    codes = (getattr(inspect.unwrap(method), "__code__", None) for method in methods)
    return any(name in (*code.co_names, *code.co_consts) for code in codes if code is not None)
