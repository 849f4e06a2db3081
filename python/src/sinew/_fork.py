"""Support for `fork`. A child inherits the objects of this package, but neither their threads nor their connections.

Invariant: a child starts no thread and sends nothing until it uses an object, because it may be about to `exec`.
"""

import ctypes
import os
from typing import Protocol
from weakref import WeakSet


class Inherited(Protocol):
    def _after_fork(self) -> None:
        """Replaces locks, which a thread of the parent may have held, and forgets what belongs to the parent."""


_registered: WeakSet[Inherited] = WeakSet()


def reset_in_child(inherited: Inherited) -> None:
    """Calls its `_after_fork` in every child, without keeping it alive."""
    _registered.add(inherited)


def leak(inherited: object) -> None:
    """Keeps an object of grpcio even at exit, because its destructor would wait for threads of the parent."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(inherited))


def _reset_all() -> None:
    for inherited in list(_registered):
        inherited._after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_all)
