"""Gets the evidence of `file_verdict.py` for an executor whose `state` is a SQLite file.

The executor writes a mark before it joins, and sends it as a label, which outlasts an election. The
leader responds with the mark of the peer that ranks highest. Each process has a new mark, because
one ID for the file would also be in each container's copy of an image's file.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final, Protocol, override

from msgspec import UNSET

from shard_coordinator.executor.components import Components
from shard_coordinator.executor.file_verdict import Answer, FileVerdict, Stage
from shard_coordinator.executor.session.profile import ExecutorProfile
from shard_coordinator.executor.shards.events import TimePassed
from shard_coordinator.ownership.participants import Participant
from shard_coordinator.wire.protocol import FILE_MARK_LABEL, Heartbeat, HeartbeatAnswer

_log: Final = logging.getLogger("shard_coordinator.keeper")

LABELS_MAX: Final = 32  # nodes accept no more
CALL_S: Final = 3.0  # the join, or the first start, waits for a call
_RENEWAL_S: Final = 86_400.0


class FileMarks(Protocol):
    """What an executor needs of `Marks`."""

    async def keep(self, mark: str | None = None, note: str = "") -> str:
        """Write a new mark that outlasts this call by weeks, or renew one. Return it."""

    async def has(self, mark: str) -> bool:
        """Return whether the database has this mark."""

    def are_from_same_place(self, mark: str, other: str) -> bool:
        """Return whether two marks were written to one file, or to its replacement."""


type OpenMarks = Callable[[], AbstractContextManager[FileMarks | None]]
"""Yields None unless the store is a file."""


class StateFile(FileVerdict, Participant):
    """One executor's check."""

    def __init__(
        self, open_marks: OpenMarks, components: Components, clock: Callable[[], float]
    ) -> None:
        super().__init__(Stage.UNDECIDED, _log, clock)
        self.on_change = components.heartbeats.send_now
        self._open_marks: Final = open_marks
        self._runner: Final = components.runner
        self._mark = ""
        self._peer_mark = ""
        self._is_tentative = False
        self._has_peer_mark: Final = asyncio.Event()

    async def begin(self, profile: ExecutorProfile) -> bool:
        """Before the first heartbeat, label the executor. Return whether it needs `run`."""
        if len(profile.labels) < LABELS_MAX:
            await self._write_mark()
        if self._mark:
            profile.labels = {**profile.labels, FILE_MARK_LABEL: self._mark}
            self._runner.participants.add(self)
        return bool(self._mark)

    async def run(self) -> None:
        """Look for the peers' marks, and keep its own, until cancelled."""
        while True:
            try:
                await asyncio.wait_for(self._has_peer_mark.wait(), _RENEWAL_S)
            except TimeoutError:
                await self._write_mark()
            else:
                answer = await self._look_for(self._peer_mark)
                self._has_peer_mark.clear()
                self._take(answer, is_complete=answer is not None)

    async def _write_mark(self, note: str = "") -> bool:
        """Renew the mark, or write a new one with this note. Return whether that has succeeded."""
        with contextlib.suppress(Exception), self._open_marks() as marks:  # a load reports it
            if marks is not None:
                keep = marks.keep(None if note else self._mark, note)
                self._mark = await asyncio.wait_for(keep, CALL_S)
                return True
        return False

    async def _look_for(self, mark: str) -> Answer | None:
        with contextlib.suppress(Exception), self._open_marks() as marks:  # a load reports it
            if marks is not None:
                has_mark = await asyncio.wait_for(marks.has(mark), CALL_S)
                # A peer whose file was in this one's place would open this one at its restart.
                is_same_place = marks.are_from_same_place(mark, self._mark)
                may_return = not (has_mark or self._is_tentative or is_same_place)
                return Answer(
                    Stage.SETTLED, has_mark, may_return=may_return, is_same_place=is_same_place
                )
        return None

    def _take(self, answer: Answer | None, *, is_complete: bool) -> None:
        if self._stage is not Stage.SETTLED:
            self._decide(answer, self._stage, has_asked_all=True, is_complete=is_complete)
            self._runner.feed(TimePassed())  # assigned shards may now start

    @override
    def may_start(self, _key: str, /) -> bool:
        return self.allows_keys

    @override
    def follow(self, heartbeat: Heartbeat, response: HeartbeatAnswer) -> None:
        # While it looks for a mark, that peer's exit must not let it pass.
        if self._stage is Stage.SETTLED or self._has_peer_mark.is_set():
            return
        if heartbeat.key_list is not UNSET and not heartbeat.key_list.digest:
            return  # its list of keys, which it is still reading, decides who its peers are
        if response.file_mark:
            self._peer_mark = response.file_mark
            self._is_tentative = response.file_mark_is_tentative
            self._has_peer_mark.set()
        elif heartbeat.status == "active" or self._stage is Stage.REFUSED:
            # The leader ranks only active executors, so two whose refusals end see each other.
            self._take(None, is_complete=True)
