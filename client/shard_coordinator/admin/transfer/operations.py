"""The request sequences of backups, imports and exports.

Every write can be repeated and has no idempotency key: thousands of batches would displace the keys
of other operators.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace as replaced
from itertools import batched
from math import inf
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from shard_coordinator import errors, views
from shard_coordinator._support.outcomes import outcome_of
from shard_coordinator._support.parsing.keys import key_text
from shard_coordinator.admin.transfer import standby
from shard_coordinator.admin.transfer.differences import Contents, Removals, differences, removals
from shard_coordinator.admin.transfer.records import (
    Backup,
    Difference,
    ImportReport,
    Page,
    Part,
    Progress,
    Records,
    ShardRecord,
)
from shard_coordinator.network import calls, proxies
from shard_coordinator.network.calls import Call
from shard_coordinator.wire.protocol import decoded, encoded

JOIN_TIMEOUT_S: Final = 600.0  # long enough for a rolling deploy
BATCH_RECORDS: Final = 500  # the API's limit
BATCH_BYTES: Final = 128 << 10
CONCURRENT_REMOVALS: Final = 16
COMPARED_IN_RECOVERY_MAX: Final = 10_000
"""A larger namespace in its claim window is restored without reading its shards first. After a
total loss, its parked shards would start meanwhile."""
READ_ATTEMPTS: Final = 3  # a leader change ends a paged read
EPOCH_TIMEOUT_S: Final = 120.0  # raising the floor may give every running shard a new epoch
BEGIN_TIMEOUT_S: Final = 120.0  # a standby first frees the shards of its former executors
BEGIN_PAUSE_S: Final = 2.0
EPOCHS_PER_SECOND: Final = 1 << 20
EPOCH_MARGIN: Final = 1 << 26  # as in a recovery of the nodes
_JOBS_REPEAT: Final = (
    "restore the records of jobs; a run since the backup repeats unless this cluster has recorded"
    " it, or its worker joins in time without a restart"
)


class Send(Protocol):
    """Sends a request, with retries."""

    async def __call__[T](self, call: Call[T], timeout_s: float | None = None) -> T:
        """Return the decoded response."""
        ...


class _Preview(ImportReport, frozen=True):
    pinned: dict[str, msgspec.Raw] = {}  # noqa: RUF012 - msgspec copies it


class _SavedJobs(msgspec.Struct, frozen=True):
    jobs: list[msgspec.Raw] = []


class _Plan(NamedTuple):
    """How to restore one namespace."""

    copy: Backup
    begin: Call[None]
    removals: Removals
    differences: list[Difference]
    lease_s: float = 0.0  # before the restore
    why_no_standby: str = ""


async def fetch_backup(send: Send, path: str = "/v1/backup", **query: str) -> Backup:
    """Read all pages of one consistent copy, starting again after a leader change."""
    call = calls.read_from_leader(path, Page).with_query(**query)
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


async def restore(
    send: Send,
    backup: Backup,
    *,
    dry_run: bool,
    replace: bool = False,
    require_standby: bool = False,
    review: Callable[[list[Difference]], object] | None = None,
    on_progress: Callable[[Progress], object] | None = None,
) -> list[Difference]:
    """Check that the cluster accepts every namespace, restore them, and return what changed."""
    cluster = await send(calls.cluster())
    is_same = cluster.cluster_id == backup.cluster_id
    plans: dict[str, _Plan] = {}
    for name, copy in backup.by_namespace().items():
        plans[name] = await _plan(send, name, copy, cluster, replace=replace, dry_run=dry_run)
        if require_standby and (why := plans[name].why_no_standby):
            raise errors.Conflict(f"{name} cannot become a standby: {why}", reason="conflict")
    changes = [difference for plan in plans.values() for difference in plan.differences]
    if not is_same:
        changes.append(_only("*", "raise all epochs above those of the saved cluster"))
    reason = f"restore of the backup from {backup.saved_at}"
    await send(calls.dry_run(calls.raise_epoch_floor(backup.next_epoch - 1, reason)))
    if review is not None:
        review(changes)
    if dry_run:
        return changes
    report, applied, total = on_progress or _ignore, 0, backup.summary().shards
    report(Progress(0, 0, total))
    # In the cluster that was saved, the floor would only give running shards needless new epochs.
    current = await send(calls.raise_epoch_floor(1, reason))  # changes nothing
    if not is_same or current.next_epoch < backup.next_epoch:
        above = _highest_issued(backup.next_epoch, current.clock_epoch)
        await send(calls.raise_epoch_floor(above, reason), EPOCH_TIMEOUT_S)
    # All namespaces come first: running executors cannot renew their leases until theirs exists.
    for name, plan in plans.items():
        if plan.removals.pauses:  # otherwise the saved pause would not apply
            await send(calls.balance_verb(name, "resume", reason=reason, expires_in_s=None))
        await _send_begin(send, plan.begin, plan.lease_s)
    for name, plan in plans.items():
        await _remove(send, name, plan.removals, reason)
        for body in (bytes(part.records) for part in plan.copy.parts if part.records):
            count = len(decoded(body, Records).shards)
            report(Progress(applied, count, total))
            await send(_restore_call("POST", name, body))
            applied += count
            report(Progress(applied, 0, total))
        await send(end_restore(name))
    if require_standby:
        await _require_no_executors(send, plans)
    return changes


async def _require_no_executors(send: Send, names: Iterable[str]) -> None:
    """An executor may have responded, or a node may have stopped, since the dry run."""
    for name in names:
        if (await send(calls.namespace(name))).executors:
            detail = f"{name} was restored, but has executors and may be no standby"
            raise errors.Conflict(f"{detail}; repeat the restore", reason="conflict")


async def _plan(
    send: Send, name: str, copy: Backup, cluster: views.ClusterView, *, replace: bool, dry_run: bool
) -> _Plan:
    """Check that the cluster accepts a namespace, and compare it with the existing one."""
    is_same = cluster.cluster_id == copy.cluster_id
    why_stay, lease_s = "", 0.0
    kept_fields: list[str] = []
    if (view := await find_namespace(send, name)) is not None:
        lease_s = view.policy.lease_ttl_s
        if is_same:
            why_stay = standby.why_executors_stay(view, copy, replace=replace)
            copy, kept_fields = standby.preserve_hold(view, copy)
    begin = _restore_call("PUT", name, bytes(copy.parts[0].settings))
    begin, check = await _check_begin(
        send, begin, lease_s, replace=replace, keeps_executors=bool(why_stay)
    )
    if check.creates:
        changes = [_only(name, "create the namespace"), *_jobs(name, copy)]
        return _Plan(copy, begin, Removals(), changes)
    becomes_standby = check.shards is not None
    why_not = "" if becomes_standby else why_stay or standby.EXECUTORS_RESPOND
    view = await send(calls.namespace(name))  # the check may have taken half a lease
    keeps_shards = bool(view.executors) and (is_same or not becomes_standby)
    removed, changes = await _compare(
        send, view, copy, replace=replace, dry_run=dry_run, keeps_shards=keeps_shards
    )
    if view.executors and not (view.recovering or becomes_standby):
        changes = [msgspec.structs.replace(one, is_in_service=True) for one in changes]
    if kept_fields:
        change = "keep these policy fields, because failover is paused; restore again afterwards"
        changes.append(
            Difference(name, change, len(kept_fields), kept_fields, is_destructive=False)
        )
    if view.executors and becomes_standby:
        change = "forget the unresponsive executors, and wait as a standby"
        changes.append(Difference(name, change, view.executors, [], is_destructive=True))
    elif view.executors and (not is_same or (replace and standby.is_held(view))):
        change = "keep the executors that have joined, so this is no standby"
        changes.append(Difference(name, change, 0, [why_not], is_destructive=False))
    if not is_same:
        changes += _jobs(name, copy)
    return _Plan(copy, begin, removed, changes, lease_s, why_not)


async def find_namespace(send: Send, name: str) -> views.NamespaceView | None:
    """Return None if it does not exist, also if a proxy replaces that 404 with its own page."""
    try:
        return await send(replaced(calls.namespace(name), may_be_missing=True))
    except errors.NotFound:
        return None
    except errors.Unreachable as error:
        if not proxies.may_be_not_found(error):
            raise
    listed = (await send(calls.namespaces())).namespaces
    return next((view for view in listed if view.namespace == name), None)


async def _check_begin(
    send: Send, begin: Call[None], lease_s: float, *, replace: bool, keeps_executors: bool
) -> tuple[Call[None], views.DryRunAnswer]:
    """Return `begin` with the parameters that it needs, and the response to its dry run."""
    if keeps_executors:
        begin = begin.with_query(keep_executors="true")
    try:
        return begin, await _send_begin(send, calls.dry_run(begin), lease_s)
    except errors.Conflict as error:
        if not replace or error.reason != "conflict":
            raise
    begin = begin.with_query(unpin="true")
    return begin, await _send_begin(send, calls.dry_run(begin), lease_s)


async def _send_begin[T](send: Send, call: Call[T], lease_s: float) -> T:
    """Wait for a new leader, which needs half a lease to tell that the executors are silent.

    A longer timeout would not be enough, because the connection's retry budget ends first.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + lease_s
    while now() < deadline:
        with contextlib.suppress(errors.Recovering):
            return await send(call, BEGIN_TIMEOUT_S)
        await asyncio.sleep(BEGIN_PAUSE_S)
    return await send(call, BEGIN_TIMEOUT_S)


async def _compare(
    send: Send,
    view: views.NamespaceView,
    copy: Backup,
    *,
    replace: bool,
    dry_run: bool,
    keeps_shards: bool,
) -> tuple[Removals, list[Difference]]:
    name = view.namespace
    if view.recovering and view.shards > COMPARED_IN_RECOVERY_MAX and not (replace or dry_run):
        settings = Part(name, msgspec.Raw(encoded({"policy": view.policy})))
        saved, live = (
            Contents.of(msgspec.structs.replace(copy, parts=[part]), copy.saved_at)
            for part in (copy.parts[0], settings)
        )
        rest = _only(name, "add the saved shards and actions")
        return Removals(), [*differences(view, saved, live, Removals()), rest]
    path = f"{calls.namespace_path(name)}/export"
    current = await fetch_backup(send, path, partial="true")
    saved, live = (Contents.of(one, current.saved_at) for one in (copy, current))
    removed = removals(saved, live, has_executors=keeps_shards) if replace else Removals()
    return removed, differences(view, saved, live, removed)


def _jobs(name: str, copy: Backup) -> list[Difference]:
    """Say when jobs repeat, if the namespace has any. Their records are in its last parts."""
    last = copy.parts[-1].records
    return [_only(name, _JOBS_REPEAT)] if last and decoded(bytes(last), _SavedJobs).jobs else []


def _only(namespace: str, change: str) -> Difference:
    return Difference(namespace, change, 0, [], is_destructive=False)


async def _remove(send: Send, name: str, removed: Removals, reason: str) -> None:
    """After a proxy's 404, repeat the removals of whatever the namespace still has."""
    if await _send_removals(send, name, removed, reason, may_be_missing=True):
        return
    current = await fetch_backup(send, f"{calls.namespace_path(name)}/export", partial="true")
    remaining = removed.within(Contents.of(current, current.saved_at))
    await _send_removals(send, name, remaining, reason, may_be_missing=False)


async def _send_removals(
    send: Send, name: str, removed: Removals, reason: str, *, may_be_missing: bool
) -> bool:
    """Return whether all responses came from a node."""
    is_confirmed = True

    async def send_one(call: Call[Any]) -> None:
        nonlocal is_confirmed
        try:
            await send(replaced(call, is_mutation=False, may_be_missing=may_be_missing))
        except errors.NotFound:
            pass  # it is gone already
        except errors.Unreachable as error:
            if not (may_be_missing and proxies.may_be_not_found(error)):
                raise
            is_confirmed = False

    if removed.shards and (await send(calls.namespace(name))).executors:
        raise errors.Conflict(f"executors have joined {name} meanwhile", reason="conflict")
    verbs: dict[str, Callable[..., Call[Any]]] = {
        "executor": calls.executor_verb,
        "host": calls.host_verb,
        "zone": calls.zone_verb,
    }
    requests: list[Call[Any]] = [
        *(calls.retire_shard(name, key) for key in removed.shards),
        *(
            _restore_call("POST", name, encoded({"saved_at_ms": 0, "shards": batch}))
            for batch in _batches(removed.pins)
            if batch
        ),
        *(verbs[kind](name, target, "undrain", reason) for kind, target in removed.drains),
        *(verbs[kind](name, target, "uncordon", reason) for kind, target in removed.cordons),
        *(calls.shard_verb(name, key, "undrain", {"reason": reason}) for key in removed.parks),
    ]
    for batch in batched(requests, CONCURRENT_REMOVALS):
        sent = [outcome_of(send_one, one) for one in batch]
        for error in filter(None, await asyncio.gather(*sent)):
            raise error
    return is_confirmed


def _highest_issued(saved: int, clock_epoch: int) -> int:
    """Return a bound on the epochs that the saved cluster issued after the backup.

    A counter stays behind the clock, unless a clock was set back.
    """
    if saved > clock_epoch + 2 * EPOCHS_PER_SECOND:
        return saved + EPOCH_MARGIN
    return max(clock_epoch, saved + EPOCHS_PER_SECOND)


def end_restore(namespace: str) -> Call[None]:
    """Let a namespace that is being restored start its shards."""
    return _restore_call("DELETE", namespace, None)


async def export_shards(send: Send, namespace: str) -> list[ShardRecord]:
    """Read a namespace's shards and sleeping keys. Numbered keys come first, in numeric order."""
    copy = await fetch_backup(send, f"{calls.namespace_path(namespace)}/export")
    shards: dict[str, ShardRecord] = {}
    for records in copy.records():  # the wakes follow the shards
        shards.update((shard.key, shard) for shard in records.shards)
        for wake in records.wakes:
            shards.setdefault(wake.key, ShardRecord(wake.key, asleep_until_ms=wake.at_ms))
    return sorted(shards.values(), key=lambda s: (len(s.key) if s.key.isdigit() else inf, s.key))


async def import_shards(
    send: Send,
    namespace: str,
    shards: Iterable[ShardRecord],
    *,
    join_timeout_s: float,
    dry_run: bool,
    on_progress: Callable[[Progress], object] | None = None,
) -> ImportReport:
    """Check the shards as a whole, and only then import them."""
    path = f"{calls.namespace_path(namespace)}/import"
    records = [msgspec.structs.replace(shard, key=key_text(shard.key)) for shard in shards]
    # Pins go first. Otherwise the leader could fill their executors with the other shards.
    pinned_keys = {record.key for record in records if record.pin}
    records.sort(key=lambda record: record.key not in pinned_keys)
    batches = [*_batches(records)]
    previews: list[_Preview] = []
    totals: dict[str, msgspec.Raw] = {}
    for batch in batches:
        body = {"shards": batch, "join_timeout_s": join_timeout_s}
        if pinned := {record.pin: totals[record.pin] for record in batch if record.pin in totals}:
            body["pinned"] = pinned
        previews.append(await send(_call("POST", f"{path}/preview", _Preview, encoded(body))))
        totals |= previews[-1].pinned
    result = ImportReport(
        created=sum(preview.created for preview in previews),
        preferred=sum(preview.preferred for preview in previews),
        owned_elsewhere=sum(preview.owned_elsewhere for preview in previews),
        absent_executors=sorted({name for p in previews for name in p.absent_executors}),
        room=previews[-1].room,
        expired_pins=sum(preview.expired_pins for preview in previews),
        expired_parks=sum(preview.expired_parks for preview in previews),
        earlier_wakes=sum(preview.earlier_wakes for preview in previews),
    )
    if result.created > result.room:
        detail = f"{result.created} new shards, but max_shards leaves room for {result.room}"
        raise errors.RateLimited(detail, reason="quota_exceeded")
    report, applied = on_progress or _ignore, 0
    for batch in () if dry_run else batches:
        report(Progress(applied, len(batch), len(records)))
        body = {"shards": batch, "join_timeout_s": join_timeout_s}
        await send(_call("POST", path, ImportReport, encoded(body)))
        applied += len(batch)
        report(Progress(applied, 0, len(records)))
    return result


def _batches(shards: Iterable[ShardRecord]) -> Iterator[list[ShardRecord]]:
    """Yield at least one batch."""
    batch: list[ShardRecord] = []
    size = 0
    for shard in shards:
        if len(batch) == BATCH_RECORDS or size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
        batch.append(shard)
        size += len(encoded(shard))
    yield batch


def _ignore(_: Progress) -> None:
    pass


def _restore_call(method: str, namespace: str, body: bytes | None) -> Call[None]:
    return _call(method, f"{calls.namespace_path(namespace)}/restore", type(None), body)


def _call[T](method: str, path: str, answer: type[T], body: bytes | None) -> Call[T]:
    return Call(method=method, path=path, answer=answer, body=body, needs_leader=True)
