"""Keeps shards away from a process whose SQLite file is not the database of those that serve.

Each container or working directory can have a file of its own under the same URL. A key would then
start from its default whenever it moves, and nothing would fail. Paths and inodes prove nothing,
because mounts change them. So one process writes a mark, and another tries to read it. Only a
missing mark refuses a process, and a shared file never lacks one. An error, a timeout and a process
that does not know the question are no evidence.

This module decides. Web workers get their evidence over their links, and plain executors, which
have none, through the leader. A refused process stays a member, so that it can ask again.
"""

import enum
import logging
import math
from collections.abc import Callable
from typing import Final, NamedTuple

REFUSAL: Final = (
    "this worker takes no keys, because its SQLite file is not the database of the workers that"
    " serve them; give all workers one file on one machine, or use PostgreSQL or MariaDB"
)
_RESTART_S: Final = 20.0  # a refusal outlasts the serving processes, which may only be restarting


class Stage(enum.IntEnum):
    """How far a process's check has come. Of two that disagree, the further one serves."""

    REFUSED = 0
    UNDECIDED = 1
    SERVING = 2  # although some evidence is missing
    SETTLED = 3  # it asks no more, and is never refused


class Answer(NamedTuple):
    """Whether another process has the same file."""

    stage: int
    has_mark: bool
    address: str = ""
    may_return: bool = True
    """Whether a refusal must outlast that process, which may restart with its file and its keys."""
    is_same_place: bool = False
    """Whether that process is known to have had its file in the place of this one's."""


class FileVerdict:
    """Whether one process may serve."""

    def __init__(self, stage: Stage, log: logging.Logger, clock: Callable[[], float]) -> None:
        self.on_change: Callable[[], object] = lambda: None
        """Called when a refusal begins or ends."""
        self._stage = stage
        self._log: Final = log
        self._clock: Final = clock
        self._refused_at = -math.inf

    @property
    def allows_keys(self) -> bool:
        """Whether the process may serve."""
        return self._stage >= Stage.SERVING

    def refusal(self) -> str:
        """Return why the process takes no keys, or nothing."""
        return REFUSAL if self._stage is Stage.REFUSED else ""

    def _decide(
        self, deciding: Answer | None, stage: Stage, *, has_asked_all: bool, is_complete: bool
    ) -> None:
        """Follow the answer of the process that ranks highest, unless this one does.

        `stage` is this process's from before it asked. `is_complete` says that all have answered.
        """
        if deciding is not None and not deciding.has_mark:
            if deciding.stage >= Stage.SERVING and deciding.may_return:
                self._refused_at = self._clock()
            self._set_stage(Stage.REFUSED)
        elif deciding is not None and deciding.stage == Stage.SETTLED:
            self._set_stage(Stage.SETTLED)
        elif stage is Stage.REFUSED:
            if is_complete and self._clock() >= self._refused_at + _RESTART_S:
                self._set_stage(Stage.UNDECIDED)
        elif has_asked_all:
            self._set_stage(Stage.SETTLED if is_complete else Stage.SERVING)

    def _set_stage(self, stage: Stage) -> None:
        was_refused, self._stage = self._stage is Stage.REFUSED, stage
        if was_refused != (stage is Stage.REFUSED):
            if was_refused:
                hint = "no serving worker has another file"
                self._log.warning("store_refusal_ended hint=%s", hint)
            else:
                self._log.error("store_not_shared error=%s", REFUSAL)
            self.on_change()
