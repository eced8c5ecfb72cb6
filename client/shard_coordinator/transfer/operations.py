"""The request sequences of backups, imports and exports.

Every write can be repeated and has no idempotency key: thousands of batches would displace the keys
of other operators.
"""

from collections.abc import Iterable, Iterator
from math import inf
from typing import Final, Protocol, TypeVar

import msgspec

from shard_coordinator import calls, errors
from shard_coordinator._support.keys import key_text
from shard_coordinator.calls import Call
from shard_coordinator.protocol import encoded
from shard_coordinator.transfer.records import Backup, ImportReport, Page, ShardRecord

T = TypeVar("T")

JOIN_TIMEOUT_S: Final = 600.0  # long enough for a rolling deploy
BATCH_RECORDS: Final = 500  # the API's limit
BATCH_BYTES: Final = 128 << 10
READ_ATTEMPTS: Final = 3  # a leader change ends a paged read
EPOCH_TIMEOUT_S: Final = 120.0  # raising the floor may give every running shard a new epoch


class Send(Protocol):
    """Sends a request, with retries."""

    async def __call__(self, call: Call[T], timeout_s: float | None = None) -> T:
        """Return the decoded response."""
        ...


async def fetch_backup(send: Send, path: str = "/v1/backup") -> Backup:
    """Read all pages of one consistent copy, starting again after a leader change."""
    call = calls.read_from_leader(path, Page)
    attempts = 0
    while True:
        attempts += 1
        page = await send(call)
        backup = Backup(page.cluster_id, page.saved_at, page.next_epoch, [])
        try:
            while page.part is not None:
                backup.parts.append(page.part)
                page = await send(call.with_query(page=page.next_page))
        except errors.Conflict:
            if attempts == READ_ATTEMPTS:
                raise
        else:
            return backup


async def restore(send: Send, backup: Backup, *, dry_run: bool) -> None:
    """Check that the cluster accepts every namespace, and then restore them."""
    begins = {
        part.namespace: _restore_call("PUT", part.namespace, bytes(part.settings))
        for part in backup.parts
        if part.settings
    }
    reason = f"restore of the backup from {backup.saved_at}"
    floor = calls.raise_epoch_floor(backup.next_epoch - 1, reason)
    for check in (calls.dry_run(floor), *map(calls.dry_run, begins.values())):
        await send(check)
    if dry_run:
        return
    # In the cluster that was saved, the floor would only give running shards needless new epochs.
    is_same = (await send(calls.cluster())).cluster_id == backup.cluster_id
    next_epoch = (await send(calls.raise_epoch_floor(1, reason))).next_epoch  # changes nothing
    if not is_same or next_epoch < backup.next_epoch:
        await send(floor, EPOCH_TIMEOUT_S)
    # All namespaces come first: running executors cannot renew their leases until theirs exists.
    for begin in begins.values():
        await send(begin)
    for name in begins:
        for part in backup.parts:
            if part.namespace == name and part.records:
                await send(_restore_call("POST", name, bytes(part.records)))
        await send(end_restore(name))


def end_restore(namespace: str) -> Call[None]:
    """Let a namespace that is being restored start its shards."""
    return _restore_call("DELETE", namespace, None)


async def export_shards(send: Send, namespace: str) -> list[ShardRecord]:
    """Read the shards of a namespace. Numbered keys come first, in numeric order."""
    copy = await fetch_backup(send, f"{calls.namespace_path(namespace)}/export")
    shards = (shard for records in copy.records() for shard in records.shards)
    return sorted(shards, key=lambda s: (len(s.key) if s.key.isdigit() else inf, s.key))


async def import_shards(
    send: Send,
    namespace: str,
    shards: Iterable[ShardRecord],
    *,
    join_timeout_s: float,
    dry_run: bool,
) -> ImportReport:
    """Check every batch, and only then import them."""
    path = f"{calls.namespace_path(namespace)}/import"
    bodies = [
        encoded({"shards": batch, "join_timeout_s": join_timeout_s}) for batch in _batches(shards)
    ]
    previews = [await send(_call("POST", f"{path}/preview", ImportReport, b)) for b in bodies]
    report = ImportReport(
        created=sum(preview.created for preview in previews),
        preferred=sum(preview.preferred for preview in previews),
        owned_elsewhere=sum(preview.owned_elsewhere for preview in previews),
        absent_executors=sorted({name for p in previews for name in p.absent_executors}),
        room=previews[-1].room,
    )
    if report.created > report.room:
        detail = f"{report.created} new shards, but max_shards leaves room for {report.room}"
        raise errors.RateLimited(detail, reason="quota_exceeded")
    if not dry_run:
        for body in bodies:
            await send(_call("POST", path, ImportReport, body))
    return report


def _batches(shards: Iterable[ShardRecord]) -> Iterator[list[msgspec.Raw]]:
    """Yield at least one batch of encoded shards."""
    batch: list[msgspec.Raw] = []
    size = 0
    for shard in shards:
        if len(batch) == BATCH_RECORDS or size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
        record = msgspec.structs.replace(shard, key=key_text(shard.key))
        batch.append(msgspec.Raw(encoded(record)))
        size += len(batch[-1])
    yield batch


def _restore_call(method: str, namespace: str, body: bytes | None) -> Call[None]:
    return _call(method, f"{calls.namespace_path(namespace)}/restore", type(None), body)


def _call(method: str, path: str, answer: type[T], body: bytes | None) -> Call[T]:
    return Call(method=method, path=path, answer=answer, body=body, needs_leader=True)
