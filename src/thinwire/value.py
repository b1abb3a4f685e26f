"""`Value`, the base of all settings, under the name that the docs use."""

from thinwire.base.value import Value

__all__ = ["Value"]
