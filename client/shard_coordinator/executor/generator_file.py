"""The check of `state_file.py` for a `state` generator, in an executor or a web worker.

The kit learns which stores a generator opens only by running it. So the check begins at the first
`yield`, before anything has used the state, and a refusal fails that start. It applies while all
shards have opened one SQLite file and no other store. A file beside a database may be a cache.

One shard does not show whether its file serves all shards, or only its tenant. A mark therefore has
digests of its file's path, and of the first shards that have used that file. It is evidence only
for the same path, or for one of those shards. Once they are many, it is also evidence for a shard
that has moved here, and that no owner has used in this file. A new shard proves nothing, because
one tenant may have many.

A tenant's file may be deleted or moved away. The check then ends, or its mark would refuse the next
owner, and its renewal would create the file again.

The leader prefers the mark of the oldest executor, but that one may be the last to get a shard. So
an executor asks twice. With an empty label, it gets the mark of a peer that already serves. With
its own mark, it also notices the peers that have begun at the same time.
"""

import asyncio
import contextlib
import contextvars
import hashlib
import re
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, Final, override

from shard_coordinator.errors import Misdirected
from shard_coordinator.executor.components import Components
from shard_coordinator.executor.file_verdict import Answer, Stage
from shard_coordinator.executor.session.profile import ExecutorProfile
from shard_coordinator.executor.state_file import CALL_S, LABELS_MAX, FileMarks, StateFile
from shard_coordinator.ownership.participants import OpenedStore
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.wire.protocol import FILE_MARK_LABEL, Heartbeat, HeartbeatAnswer

MANY_SHARDS: Final = 16
_DIGEST: Final = re.compile(r"\.[0-9a-f]{8}")


def digest_of(text: str) -> str:
    """Return the part of a mark that stands for a path or a shard."""
    return f".{hashlib.sha256(text.encode(errors='replace')).hexdigest()[:8]}"


def is_evidence(mark: str, path: str, shards: Sequence[str], *, lacks_shard: bool) -> bool:
    """Whether a peer's mark must be in the file with these digests of its path and its shards."""
    if not (digests := _DIGEST.findall(mark)):  # that peer's `state` is the store itself
        return True
    peer_path, *peer_shards = digests
    is_for_all = lacks_shard and len(peer_shards) >= MANY_SHARDS
    return is_for_all or peer_path == path or not set(shards).isdisjoint(peer_shards)


async def _has_moved_without_trace(shard: Shard, stores: Sequence[OpenedStore]) -> bool:
    if shard.last_stop_was_clean:
        with contextlib.suppress(Exception):  # a load reports it
            async with asyncio.timeout(CALL_S):
                return any([await store.lacks_shard() for store in stores])
    return False


def _identity_of(file: str) -> tuple[int, int] | None:
    try:
        return Path(file).stat().st_ino, Path(file).parent.stat().st_ino
    except OSError:
        return None


class GeneratorFile(StateFile):
    """One executor's check. It does nothing until a generator has opened a SQLite file."""

    def __init__(
        self,
        profile: ExecutorProfile,
        components: Components,
        clock: Callable[[], float],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        super().__init__(self._marks, components, clock)
        self._profile: Final = profile
        self._spawn: Final = spawn
        self._context: Final = contextvars.copy_context()  # a shard's stop must not end its tasks
        self._path = ""  # a digest, like the shards
        self._shards: Final[list[str]] = []
        self._store: OpenedStore | None = None
        self._identity: tuple[int, int] | None = None  # of its file, once that has a mark
        self._lacks_shard = False
        self._applies = len(profile.labels) < LABELS_MAX
        self._must_publish: Final = asyncio.Event()
        self._is_decided: Final = asyncio.Event()

    async def admit(self, shard: Shard, stores: Sequence[OpenedStore]) -> None:
        """Raise `Misdirected` if the shard must not use the stores of its generator."""
        if not self._applies:
            return
        paths = {store.file and digest_of(store.file) for store in stores}
        path = paths.pop()
        if paths or path is None or self._path not in ("", path):
            self._give_up()
            return
        self._add_shard(key := digest_of(shard.key))
        if not self._path:
            self._path, self._store = path, stores[0]
            self._context.run(self._spawn, self._begin_and_run())
        is_lacking = self._stage is not Stage.SETTLED and await _has_moved_without_trace(
            shard, stores
        )
        self._lacks_shard |= is_lacking
        try:
            await asyncio.wait_for(self._is_decided.wait(), 2 * CALL_S)
        except TimeoutError:
            if self._stage is Stage.UNDECIDED:
                super()._take(None, is_complete=False)
        is_of_peer = key in self._peer_mark
        if self._stage is Stage.SERVING and self._peer_mark and (is_of_peer or is_lacking):
            if is_of_peer and key not in self._shards:
                self._shards.append(key)
            self._take(await self._look_for(self._peer_mark), is_complete=False)
        if refusal := self.refusal():
            raise Misdirected(refusal)

    def _add_shard(self, shard: str) -> None:
        if len(self._shards) < MANY_SHARDS and shard not in self._shards:
            self._shards.append(shard)
            if self._label:
                self._must_publish.set()

    def _marks(self) -> contextlib.AbstractContextManager[FileMarks | None]:
        self._give_up_if_file_is_gone()
        return contextlib.nullcontext() if self._store is None else self._store.open_marks()

    def _give_up_if_file_is_gone(self) -> None:
        if self._store is None or self._identity is None or self._stage is Stage.REFUSED:
            return
        if _identity_of(self._store.file or "") != self._identity:
            self._give_up()

    def _is_evidence(self, mark: str) -> bool:
        return is_evidence(mark, self._path, self._shards, lacks_shard=self._lacks_shard)

    def _give_up(self) -> None:
        self._applies, self._store = False, None
        if self._path:
            self._set_label(None)
            super()._take(Answer(Stage.SETTLED, has_mark=True), is_complete=True)

    @property
    def _label(self) -> str | None:
        return self._profile.labels.get(FILE_MARK_LABEL)

    def _set_label(self, mark: str | None) -> None:
        labels = dict(self._profile.labels)
        labels.pop(FILE_MARK_LABEL, None)
        if mark is not None and self._applies:
            labels[FILE_MARK_LABEL] = mark
        self._profile.labels = labels
        self.on_change()

    async def _begin_and_run(self) -> None:
        if await self._write_mark() and self._store is not None:  # it names the file's place
            self._identity = _identity_of(self._store.file or "")
        self._runner.participants.add(self)
        self._set_label("")
        self._spawn(self.run())
        while True:
            await self._must_publish.wait()
            self._must_publish.clear()
            if await self._write_mark(self._path + "".join(self._shards[:MANY_SHARDS])):
                self._set_label(self._mark)
            elif self._stage is Stage.UNDECIDED:
                super()._take(None, is_complete=False)

    @override
    async def _look_for(self, mark: str) -> Answer | None:
        if not self._is_evidence(mark):
            return None
        answer = await super()._look_for(mark)
        # In the same place, the program has replaced the file, as it may when it deletes a tenant.
        return None if answer and answer.is_same_place and not answer.has_mark else answer

    @override
    def _take(self, answer: Answer | None, *, is_complete: bool) -> None:
        if self._stage is Stage.REFUSED:
            is_complete |= not self._is_evidence(self._peer_mark)
        elif not self._label and (answer is None or answer.has_mark):
            self._must_publish.set()  # the response to its own mark decides
            return
        super()._take(answer, is_complete=is_complete)

    @override
    def _set_stage(self, stage: Stage) -> None:
        super()._set_stage(stage)
        if stage is Stage.UNDECIDED:
            self._is_decided.clear()
        else:
            self._is_decided.set()

    @override
    def follow(self, heartbeat: Heartbeat, response: HeartbeatAnswer) -> None:
        self._give_up_if_file_is_gone()
        sent = heartbeat.labels.get(FILE_MARK_LABEL)
        if sent is not None and bool(sent) == bool(self._label):
            super().follow(heartbeat, response)
