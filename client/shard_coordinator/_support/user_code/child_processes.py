"""Notices the child processes of user code, which may keep working after this process has died."""

import contextlib
import functools
import os
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final, Protocol

_SPAWN_EVENTS: Final = frozenset({"subprocess.Popen", "os.posix_spawn", "os.system"})
# multiprocessing spawns without an audit event, but imports this module for its first process.
_MULTIPROCESSING: Final = "multiprocessing.popen_fork"


class ExitProof(Protocol):
    """A lock whose release shows that all work of this process has ended."""

    def withdraw(self) -> None:
        """Prove nothing from now on. Any thread may call this."""

    def share(self) -> list[int]:
        """Return the descriptors with which a child process keeps the lock held."""


_proofs: Final[set[ExitProof]] = set()
_is_kits_own: Final = ContextVar("is_kits_own", default=False)


def watch(proof: ExitProof) -> None:
    """Withdraw the proof before Python code starts a child process, or now if there is one."""
    _install_hooks()
    _proofs.add(proof)
    if _has_child(os.P_ALL, 0):
        proof.withdraw()


def unwatch(proof: ExitProof) -> None:
    """Undo `watch`."""
    _proofs.discard(proof)


def check() -> None:
    """Look for children that C code has started. The kit's own are in other process groups."""
    if _has_child(os.P_PGID, os.getpgrp()):
        _withdraw_proofs()


@contextlib.contextmanager
def kits_own_child() -> Iterator[None]:
    """Exempt a child that works on no shard, or that gets the `proof_descriptors`."""
    token = _is_kits_own.set(True)
    try:
        yield
    finally:
        _is_kits_own.reset(token)


def proof_descriptors() -> list[int]:
    """Return what a child must inherit so that no exit is proven before it has ended too."""
    return [descriptor for proof in list(_proofs) for descriptor in proof.share()]


def _has_child(id_type: int, number: int) -> bool:
    try:
        os.waitid(id_type, number, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # reaps nothing
    except ChildProcessError:
        return False
    return True


@functools.cache
def _install_hooks() -> None:
    sys.addaudithook(_audit)
    os.register_at_fork(before=_withdraw_proofs)  # uvloop's subprocesses also run this


def _audit(event: str, arguments: tuple[object, ...]) -> None:
    if event in _SPAWN_EVENTS or (event == "import" and arguments[0] == _MULTIPROCESSING):
        _withdraw_proofs()


def _withdraw_proofs() -> None:
    if not _is_kits_own.get():
        for proof in list(_proofs):
            proof.withdraw()
