"""Keeps a forked child from acting as its parent's executor.

A fork copies the executor with its incarnation, so two processes could run the same shards. If the
executor has not been entered yet, the child's copy gets an identity of its own and may join.
Otherwise the shards belong to the parent, and the child's copy is unusable.
"""

import os
import uuid
from typing import Final

from shard_coordinator._support import signals as exit_signals
from shard_coordinator._support.forks import register_after_fork
from shard_coordinator.executor.components import Components
from shard_coordinator.executor.session.profile import ExecutorProfile, unique_name


class ForkGuard:
    """Tracks the process to which one executor belongs."""

    def __init__(self, profile: ExecutorProfile, components: Components, *, is_named: bool) -> None:
        self._profile: Final = profile
        self._components: Final = components
        self._is_named: Final = is_named
        self._pid = os.getpid()
        self._is_bound = False
        register_after_fork(self, ForkGuard._after_fork)

    @property
    def is_in_child(self) -> bool:
        """Whether the executor's identity belongs to another process."""
        return self._pid != os.getpid()

    def separate_from_parent(self) -> None:
        """In a child, take a new incarnation, and a new name unless the user chose one."""
        if not self.is_in_child:
            return
        self._pid = os.getpid()
        self._components.heartbeats.incarnation = uuid.uuid4().hex
        if not self._is_named:
            self._profile.name = unique_name()

    def bind_to_process(self) -> None:
        """Note that the executor was entered. Later children lose its shards and its signals."""
        self._is_bound = True
        exit_signals.reset_in_children(self)

    def require_same_process(self) -> None:
        """Raise RuntimeError if the executor was entered in another process."""
        if self._is_bound and self.is_in_child:
            raise RuntimeError(
                f"the executor was entered in process {self._pid}, and cannot run in its forked"
                " child; enter it after the fork"
            )

    def _after_fork(self) -> None:
        if self._is_bound:
            self._components.runner.revoke_in_child()
        else:
            self.separate_from_parent()
