"""Chooses the peer whose SQLite file an executor must share, if both keep their `state` in one."""

from typing import Final, NamedTuple

from coordinator.core.model.types import Executor, ExecutorStatus
from coordinator.core.ownership.trackers.key_lists import KeyLists
from coordinator.core.state.namespace import NamespaceState

FILE_MARK_LABEL: Final = "shard-coordinator.file-mark"


class PeerMark(NamedTuple):
    """The mark that an executor must find in its file."""

    mark: str = ""
    is_tentative: bool = False
    """That peer may have another list: it has not yet reported one to this leader."""


def deciding_file_mark(
    namespace: NamespaceState, name: str, lists: KeyLists, digest: str
) -> PeerMark:
    """Return the mark of the oldest peer that has shards, or else of the oldest active executor.

    The mark is "" if that is the executor itself. Its own shards do not count, because they are
    assigned before it has decided. `digest` is that of its list of keys, if it has one. A peer with
    another list does not count: each site may run its own keys, from a file of its own.
    """
    own = namespace.executors[name]
    _, own_group = _mark_and_group(namespace, own)
    ranks = []
    for position, other in enumerate(namespace.executors.values()):
        mark, group = _mark_and_group(namespace, other)
        has_shards = other is not own and bool(namespace.owned(other.id))
        is_active = other.profile.status is not ExecutorStatus.LEAVING
        others_digest = digest and lists.digest_of(other.id)
        is_peer = group == own_group and others_digest in (digest, "")
        if mark and is_peer and (has_shards or is_active):
            found = PeerMark() if other is own else PeerMark(mark, others_digest != digest)
            ranks.append((not has_shards, other.joined_at_ms, position, found))
    return min(ranks)[-1] if ranks else PeerMark()


def _mark_and_group(namespace: NamespaceState, executor: Executor) -> tuple[str, object]:
    """Another pool, or an executor with other labels, may have a file of its own."""
    labels = dict(executor.profile.labels)
    return labels.pop(FILE_MARK_LABEL, ""), (namespace.pool_of(executor), labels)
