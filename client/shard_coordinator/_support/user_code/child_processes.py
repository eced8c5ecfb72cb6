"""Notices the child processes of user code, which may keep working after this process has died."""

import contextlib
import functools
import os
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from subprocess import Popen
from typing import Any, Final, Protocol


class ExitProof(Protocol):
    """A lock whose release shows that all work of this process has ended."""

    def suspend(self) -> None:
        """Prove nothing until the child that starts now is gone. Any thread may call this."""

    def share(self) -> list[int]:
        """Return the descriptors with which a child process keeps the lock held."""


_proofs: Final[set[ExitProof]] = set()
_wrappers: Final[dict[tuple[Any, str], Any]] = {}  # by the owner and name of what they wrap
_is_kits_own: Final = ContextVar("is_kits_own", default=False)
has_kits_children: Final = threading.Event()
_lock: Final = threading.RLock()
starts: Final[list[None]] = []  # an item for each call that is starting a child; changed atomically


def watch(proof: ExitProof) -> None:
    """Suspend the proof before Python starts a child. An audit hook would slow down logging."""
    from multiprocessing.process import BaseProcess  # noqa: PLC0415 - only tasks need it

    _watch_forks()
    methods = [(Popen, "__init__"), (BaseProcess, "start")]
    with _lock:
        _proofs.add(proof)
        for owner, name in [*methods, (os, "system"), (os, "posix_spawn"), (os, "posix_spawnp")]:
            if hasattr(owner, name) and getattr(owner, name) is not _wrappers.get((owner, name)):
                wrapper = _wrappers[owner, name] = _starting()(getattr(owner, name))
                if owner is os:
                    wrapper.__module__ = "os"  # for pickle, as in `pool.map(os.system)`
                setattr(owner, name, wrapper)


def unwatch(proof: ExitProof) -> None:
    """Undo `watch`. A wrapper that other code has wrapped stays, and does nothing."""
    with _lock:
        _proofs.discard(proof)
        for (owner, name), wrapper in _wrappers.items():
            if not _proofs and getattr(owner, name) is wrapper:
                setattr(owner, name, wrapper.__wrapped__)


@contextlib.contextmanager
def kits_own_child() -> Iterator[None]:
    """Exempt a child that works on no shard, or that gets the `proof_descriptors`."""
    has_kits_children.set()
    token = _is_kits_own.set(True)
    try:
        yield
    finally:
        _is_kits_own.reset(token)


def proof_descriptors() -> list[int]:
    """Return what a child must inherit so that no exit is proven before it has ended too."""
    return [descriptor for proof in list(_proofs) for descriptor in proof.share()]


def _before_start() -> None:
    starts.append(None)
    if not _is_kits_own.get():
        for proof in list(_proofs):
            proof.suspend()


def _after_start() -> None:
    del starts[-1:]


@contextlib.contextmanager
def _starting() -> Iterator[None]:
    try:
        _before_start()
        yield
    finally:
        _after_start()


@functools.cache
def _watch_forks() -> None:
    """Python cannot remove these hooks. uvloop's subprocesses also run them."""
    os.register_at_fork(before=_before_start, after_in_parent=_after_start)
    os.register_at_fork(after_in_child=starts.clear)
    release = _lock.release  # or a child could inherit the lock from another thread
    os.register_at_fork(before=_lock.acquire, after_in_parent=release, after_in_child=release)
