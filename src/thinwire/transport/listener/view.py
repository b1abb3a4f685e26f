"""A client's copy of the names in the folders that it follows, whose changes a listener reports."""

from __future__ import annotations

from collections import defaultdict


class _Folder:
    """A set of names that stores the consecutive names "0", "1", "2", ... as a count.

    A run has one such name per round, for the round's manifest.
    """

    def __init__(self) -> None:
        self._count = 0
        self._other_names: set[str] = set()

    def __contains__(self, name: str) -> bool:
        counted = name.isdecimal() and name == str(int(name)) and int(name) < self._count
        return counted or name in self._other_names

    def names(self) -> list[str]:
        return [*map(str, range(self._count)), *self._other_names]

    def add(self, name: str) -> None:
        if name not in self:
            self._other_names.add(name)
        while str(self._count) in self._other_names:
            self._other_names.remove(str(self._count))
            self._count += 1

    def discard(self, name: str) -> None:
        if name in self and name not in self._other_names:  # The count must now end before it.
            self._other_names.update(map(str, range(int(name), self._count)))
            self._count = int(name)
        self._other_names.discard(name)


class View:
    """A set of object names and folder names; folder names end in a slash.

    Example:
        >>> view = View()
        >>> for name in ("rounds/7/0", "rounds/7/1"):
        ...     view.add(name)
        >>> view.discard("rounds/7/0")
        >>> view.names("rounds"), view.names("rounds/7"), "rounds/7/0" in view
        (['7'], ['1'], False)
    """

    def __init__(self) -> None:
        self._folders: defaultdict[str, _Folder] = defaultdict(_Folder)

    def __contains__(self, name: str) -> bool:
        folder, _, last = name.rpartition("/")
        return last in self._folders.get(folder, ())

    def names(self, folder: str) -> list[str]:
        """Returns the names directly in a folder."""
        return self._folders.get(folder.rstrip("/"), _Folder()).names()

    def add(self, name: str) -> None:
        """Adds a name, and the folders above it."""
        name = name.rstrip("/")
        while name:
            name, _, last = name.rpartition("/")
            self._folders[name].add(last)

    def discard(self, name: str) -> None:
        """Removes a name, if it is there."""
        self._folders.pop(name.rstrip("/"), None)
        folder, _, last = name.rstrip("/").rpartition("/")
        if folder in self._folders:
            self._folders[folder].discard(last)
