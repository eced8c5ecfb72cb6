"""Per-object cleanup in forked children.

A child inherits shard handles but not the tasks that update them. Without cleanup, `may_act()`
would stay true there after the parent released the shard.
"""

import contextlib
import logging
import os
import random
import weakref
from collections.abc import Callable, Iterable
from typing import Any, Final

_log: Final = logging.getLogger("shard_coordinator.forks")

_owners: Final[weakref.WeakKeyDictionary[Any, Callable[[Any], object]]] = (
    weakref.WeakKeyDictionary()
)


def register_after_fork[T](owner: T, cleanup: Callable[[T], object]) -> None:
    """Call `cleanup(owner)` in each forked child. Keeps only a weak reference to `owner`."""
    _owners[owner] = cleanup


def new_rng() -> random.Random:
    """Return a generator that each forked child seeds again, so that their retries spread out."""
    rng = random.Random()
    register_after_fork(rng, random.Random.seed)
    return rng


def close_in_children(owner: object, descriptors: Iterable[int]) -> None:
    """Keep forked children from holding these sockets open after this process has ended."""
    files = {descriptor: os.fstat(descriptor) for descriptor in descriptors}

    def replace(_owner: object) -> None:
        # The numbers stay in use, because the child's copies of the socket objects may close them.
        with open(os.devnull, "rb") as null:  # noqa: PTH123
            for descriptor, file in files.items():
                with contextlib.suppress(OSError):  # it was closed before the fork
                    if os.path.samestat(file, os.fstat(descriptor)):
                        os.dup2(null.fileno(), descriptor, inheritable=False)

    register_after_fork(owner, replace)


def _in_child() -> None:
    for owner, cleanup in list(_owners.items()):
        try:
            cleanup(owner)
        except Exception:  # noqa: BLE001 - the remaining cleanups must still run
            _log.exception("not_given_up_in_child owner=%r", owner)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_in_child)
