"""Notices the child processes of user code, which may keep working after this process has died."""

import contextlib
import functools
import os
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from subprocess import Popen
from typing import Any, Final, Protocol


class ExitProof(Protocol):
    """A lock whose release shows that all work of this process has ended."""

    def withdraw(self) -> None:
        """Prove nothing from now on. Any thread may call this."""

    def share(self) -> list[int]:
        """Return the descriptors with which a child process keeps the lock held."""


_proofs: Final[dict[ExitProof, int]] = {}  # with `_ended_children_usage` when the watch began
_is_kits_own: Final = ContextVar("is_kits_own", default=False)
_has_kits_children: Final = threading.Event()


def watch(proof: ExitProof) -> None:
    """Withdraw the proof before Python code starts a child process, or now if there is one."""
    _install_hooks()
    _proofs[proof] = _ended_children_usage()
    if _has_child(os.P_ALL, 0):
        proof.withdraw()


def unwatch(proof: ExitProof) -> None:
    """Undo `watch`."""
    _proofs.pop(proof, None)


def check() -> None:
    """Look for children that C code has started. The kit's own are in other process groups."""
    for proof, usage in list(_proofs.items()):
        if _has_kits_children.is_set():
            has_had_child = _has_child(os.P_PGID, os.getpgrp())
        else:
            has_had_child = _has_child(os.P_ALL, 0) or _ended_children_usage() != usage
        if has_had_child:
            proof.withdraw()


@contextlib.contextmanager
def kits_own_child() -> Iterator[None]:
    """Exempt a child that works on no shard, or that gets the `proof_descriptors`."""
    _has_kits_children.set()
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


def _ended_children_usage() -> int:
    """Return a count that grows with each child that has ended, however briefly it ran."""
    import resource  # noqa: PLC0415 - Windows lacks it

    return resource.getrusage(resource.RUSAGE_CHILDREN).ru_minflt


@functools.cache
def _install_hooks() -> None:
    """Wrap what starts a child. An audit hook would double the time of `deepcopy` and logging."""
    from multiprocessing.process import BaseProcess  # noqa: PLC0415 - only tasks need it

    methods = [(Popen, "__init__"), (BaseProcess, "start")]
    for owner, name in [*methods, (os, "system"), (os, "posix_spawn"), (os, "posix_spawnp")]:
        if hasattr(owner, name):
            wrapper = _withdrawing(getattr(owner, name))
            if owner is os:
                wrapper.__module__ = "os"  # where pickle finds it, as for `pool.map(os.system)`
            setattr(owner, name, wrapper)
    os.register_at_fork(before=_withdraw_proofs)  # uvloop's subprocesses also run this


def _withdrawing(start: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(start)
    def withdraw_and_start(*args: Any, **kwargs: Any) -> Any:
        _withdraw_proofs()
        return start(*args, **kwargs)

    return withdraw_and_start


def _withdraw_proofs() -> None:
    if not _is_kits_own.get():
        for proof in list(_proofs):
            proof.withdraw()
