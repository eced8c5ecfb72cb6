"""Typed client for the administrative API."""

import asyncio
import functools
import os
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace as replaced
from pathlib import Path
from types import TracebackType
from typing import Final, Literal, Self, Unpack

import msgspec

from shard_coordinator import errors, views
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.forks import new_rng
from shard_coordinator._support.parsing.keys import Key, as_list
from shard_coordinator._support.parsing.values import expand_home
from shard_coordinator._support.plurals import counted
from shard_coordinator.admin import members
from shard_coordinator.admin.shard_list import each_shard
from shard_coordinator.admin.transfer import backup_file, operations
from shard_coordinator.admin.transfer.records import (
    BackupSummary,
    Difference,
    ImportReport,
    Progress,
    ShardRecord,
)
from shard_coordinator.network import calls, proxies
from shard_coordinator.network.calls import Call, EventFilters
from shard_coordinator.network.connection import (
    ATTEMPT_TIMEOUT_S,
    NOT_MODIFIED,
    Access,
    Connection,
    decoded_answer,
)
from shard_coordinator.network.consistency import linearizable_reads
from shard_coordinator.network.retry import full_jitter_s, poll_wait_s
from shard_coordinator.network.transport import Transport

CALCULATION_TIMEOUT_S: Final = 60.0  # simulating ten fleets of 100,000 shards takes about 10 s
POLL_WAIT_S: Final = 30.0  # long-poll duration, below the idle timeout of common proxies
RETRY_AFTER_MAX_S: Final = 5.0  # caps Retry-After while watching events
TIMEOUT_S: Final = 10.0  # request timeout, longer than an election (1-2 s)
WAIT_TIMEOUT_S: Final = 600.0  # a move can wait 5 minutes for running work, and drains are paced
_POLL_S: Final = 0.5  # poll interval, short enough for a progress display


class Operator:
    """Inspects and manages namespaces, executors, shards and the cluster.

    Use it as an async context manager, or call `close`. Failed requests raise a subclass of
    `ShardCoordinatorError`.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        timeout_s: float = TIMEOUT_S,
        transport: Transport | None = None,
        rng: random.Random | None = None,
        monotonic: Callable[[], float] = lease_now_s,
        sleep: Callable[[float], Awaitable[object]] = asyncio.sleep,
        **access: Unpack[Access],
    ) -> None:
        self.connection: Final = Connection(
            endpoints, transport=transport, rng=rng, monotonic=monotonic, sleep=sleep, **access
        )
        self._timeout_s: Final = timeout_s
        self._rng: Final = rng or new_rng()
        self._monotonic: Final = monotonic
        self._sleep: Final = sleep

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections."""
        await self.connection.close()

    async def _send[T](self, call: Call[T], timeout_s: float | None = None) -> T:
        return await self.connection.send(call, timeout_s=timeout_s or self._timeout_s)

    # Namespaces

    async def create_namespace(
        self,
        namespace: str,
        *,
        kind: Literal["fixed", "open"] = "open",
        shard_count: int | None = None,
        policy: Mapping[str, object] | None = None,
    ) -> views.NamespaceView:
        """Create a namespace if it does not exist.

        Raises `Conflict` if it exists with another kind or shard count.
        """
        return await self._send(calls.create_namespace(namespace, kind, shard_count, policy))

    async def namespaces(self) -> list[views.NamespaceView]:
        """List all namespaces."""
        return (await self._send(calls.namespaces())).namespaces

    async def namespace(self, namespace: str) -> views.NamespaceView:
        """Get a namespace and its policy."""
        return await self._send(calls.namespace(namespace))

    async def change_policy(
        self,
        namespace: str,
        policy: Mapping[str, object],
        *,
        if_match: str = "",
        reason: str = "",
    ) -> views.NamespaceView:
        """Update the given policy fields, for example `{"balancer": {"mode": "off"}}`."""
        return await self._send(calls.change_policy(namespace, policy, if_match, reason))

    async def delete_namespace(self, namespace: str, *, force: bool = False) -> None:
        """Delete a namespace and its shards. Requires `force` if it has live executors."""
        await self._send(calls.delete_namespace(namespace, force=force))

    # Pools

    async def pools(self, namespace: str) -> list[views.PoolView]:
        """List the pools, with their waiting shards."""
        return (await self._send(calls.pools(namespace))).pools

    async def set_pool(
        self, namespace: str, pool: views.Pool, *, reason: str = ""
    ) -> views.NamespaceView:
        """Create or replace a pool. Fails if the policy is changed at the same time."""
        return await self._send(calls.set_pool(await self.namespace(namespace), pool, reason))

    async def delete_pool(
        self, namespace: str, name: str, *, reason: str = ""
    ) -> views.NamespaceView:
        """Delete a pool's rule. Its shards keep running."""
        return await self._send(calls.delete_pool(await self.namespace(namespace), name, reason))

    # Executors

    async def executors(
        self, namespace: str, *, host: str | None = None, status: str | None = None
    ) -> list[views.ExecutorView]:
        """List executors, optionally filtered by host and status."""
        call = calls.executors(namespace, host=host, status=status)
        return (await self._send(call)).executors

    async def executor(self, namespace: str, executor: str) -> views.ExecutorView:
        """Get an executor."""
        return await self._send(calls.executor(namespace, executor))

    async def drain_executor(
        self,
        namespace: str,
        executor: str,
        *,
        reason: str,
        force: bool = False,
        expires_in_s: float | None = None,
    ) -> views.DrainView:
        """Hand off all shards of an executor and stop assigning shards to it.

        Raises `Conflict` (`would_overload`) if the other executors lack capacity, unless `force` is
        set.
        """
        return await self._send(
            calls.drain_executor(
                namespace, executor, reason, force=force, expires_in_s=expires_in_s
            )
        )

    async def undrain_executor(
        self, namespace: str, executor: str, *, reason: str = ""
    ) -> views.ExecutorView:
        """End a drain, so that the executor can receive shards again."""
        return await self._send(calls.executor_verb(namespace, executor, "undrain", reason))

    async def cordon_executor(
        self,
        namespace: str,
        executor: str,
        *,
        reason: str = "",
        expires_in_s: float | None = None,
    ) -> views.ExecutorView:
        """Stop assigning shards to an executor. It keeps its current shards."""
        return await self._send(
            calls.executor_verb(namespace, executor, "cordon", reason, expires_in_s=expires_in_s)
        )

    async def uncordon_executor(
        self, namespace: str, executor: str, *, reason: str = ""
    ) -> views.ExecutorView:
        """Let a cordoned executor receive shards again."""
        return await self._send(calls.executor_verb(namespace, executor, "uncordon", reason))

    async def evict_executor(
        self,
        namespace: str,
        executor: str,
        *,
        reason: str,
        force: bool = False,
        incarnation: str | None = None,
    ) -> views.ExecutorView:
        """End an executor's incarnation. With `force`, do not wait for its lease to expire.

        If `incarnation` is given and the executor has since restarted, raises `Conflict`.
        """
        return await self._send(
            calls.evict_executor(namespace, executor, reason, force=force, incarnation=incarnation)
        )

    # Hosts

    async def drain_host(
        self,
        namespace: str,
        host: str,
        *,
        reason: str,
        force: bool = False,
        expires_in_s: float | None = None,
    ) -> views.DrainView:
        """Drain all current and future executors on a host. Raises like `drain_executor`."""
        return await self._send(
            calls.drain_host(namespace, host, reason, force=force, expires_in_s=expires_in_s)
        )

    async def undrain_host(self, namespace: str, host: str, *, reason: str = "") -> views.HostView:
        """End the drain of a host."""
        return await self._send(calls.host_verb(namespace, host, "undrain", reason))

    async def cordon_host(
        self, namespace: str, host: str, *, reason: str = "", expires_in_s: float | None = None
    ) -> views.HostView:
        """Stop assigning shards to the executors on a host."""
        return await self._send(
            calls.host_verb(namespace, host, "cordon", reason, expires_in_s=expires_in_s)
        )

    async def uncordon_host(self, namespace: str, host: str, *, reason: str = "") -> views.HostView:
        """Let a cordoned host receive shards again."""
        return await self._send(calls.host_verb(namespace, host, "uncordon", reason))

    # Zones

    async def drain_zone(
        self,
        namespace: str,
        zone: str,
        *,
        reason: str,
        force: bool = False,
        expires_in_s: float | None = None,
    ) -> views.DrainView:
        """Drain all current and future executors in a zone. Raises like `drain_executor`."""
        return await self._send(
            calls.drain_zone(namespace, zone, reason, force=force, expires_in_s=expires_in_s)
        )

    async def undrain_zone(self, namespace: str, zone: str, *, reason: str = "") -> views.ZoneView:
        """End the drain of a zone."""
        return await self._send(calls.zone_verb(namespace, zone, "undrain", reason))

    async def cordon_zone(
        self, namespace: str, zone: str, *, reason: str = "", expires_in_s: float | None = None
    ) -> views.ZoneView:
        """Stop assigning shards to the executors in a zone."""
        return await self._send(
            calls.zone_verb(namespace, zone, "cordon", reason, expires_in_s=expires_in_s)
        )

    async def uncordon_zone(self, namespace: str, zone: str, *, reason: str = "") -> views.ZoneView:
        """Let a cordoned zone receive shards again."""
        return await self._send(calls.zone_verb(namespace, zone, "uncordon", reason))

    # Drains

    async def drains(self, namespace: str) -> list[views.DrainView]:
        """List the drains of a namespace."""
        return (await self._send(calls.drains(namespace))).drains

    async def drain(self, namespace: str, drain_id: str) -> views.DrainView:
        """Get a drain and its progress."""
        return await self._send(calls.drain(namespace, drain_id))

    async def wait_drained(
        self,
        namespace: str,
        drain_id: str,
        *,
        timeout_s: float = WAIT_TIMEOUT_S,
        on_progress: Callable[[views.DrainView], object] | None = None,
    ) -> views.DrainView:
        """Wait until a drain completes, retrying during elections.

        Raises `TimedOut` with the last known progress. The drain itself continues.
        """
        deadline = self._monotonic() + timeout_s
        previous: views.DrainView | None = None
        while (remaining_s := deadline - self._monotonic()) > 0.0:
            call = calls.drain(namespace, drain_id)
            try:
                with linearizable_reads():
                    view = await self._send(call, min(remaining_s, self._timeout_s))
            except errors.Unavailable:
                await self._sleep(min(_POLL_S, remaining_s))
                continue
            if view != previous and on_progress is not None:
                on_progress(view)
            previous = view
            if view.state == "drained":
                return view
            await self._sleep(min(_POLL_S, remaining_s))
        progress = "progress unknown"
        if previous is not None:
            progress = f"{counted(previous.shards_left, 'shard')} left, {previous.state}"
            progress += ", waiting for running work" if previous.waiting else ""
        raise errors.TimedOut(f"drain {drain_id} did not finish within {timeout_s:g} s: {progress}")

    # Scheduled jobs

    async def jobs(self, namespace: str) -> list[views.JobSummary]:
        """List the scheduled jobs, with counts of their running, late and failing shards."""
        return (await self._send(calls.list_jobs(namespace))).jobs

    async def job_shards(
        self, namespace: str, job: str, *, state: str | None = None, limit: int | None = None
    ) -> views.JobShards:
        """List a job's shards, worst first: 100 by default, and at most 10,000."""
        return await self._send(calls.job_shards(namespace, job, state=state, limit=limit))

    async def run_job(self, namespace: str, job: str, key: Key) -> views.JobRunView:
        """Ask a shard's owner to run a job once, and return without waiting for it.

        Raises `NotFound` for an unknown job or shard, `ShardParked` or `Unassigned` without an
        owner, and `Conflict` if the job is off for the shard or the owner's kit is too old.
        """
        return await self._send(calls.run_job(namespace, job, key))

    async def job_run(self, namespace: str, run_id: str) -> views.JobRunView:
        """Get a requested run. Raises `NotFound` if the leader no longer knows it."""
        return await self._send(calls.job_run(namespace, run_id))

    async def wait_job_run(
        self, namespace: str, run: views.JobRunView, *, timeout_s: float = WAIT_TIMEOUT_S
    ) -> views.JobRunView:
        """Wait until a run from `run_job` has the state `succeeded`, `failed` or `lost`.

        Retries during elections. Raises `TimedOut`, which does not cancel the run.
        """
        if not isinstance(run, views.JobRunView):
            raise TypeError(f"`run` must be the result of `run_job` or `job_run`, got {run!r}")
        deadline = self._monotonic() + timeout_s
        while (remaining_s := deadline - self._monotonic()) > 0.0:
            try:
                run = await self._read_job_run(namespace, run.id, min(remaining_s, self._timeout_s))
            except errors.Unavailable, errors.RateLimited:
                pass
            except errors.NotFound as error:
                if error.reason == "namespace_not_found":
                    raise
                why = "the leader no longer knows the request, as can happen after an election"
                return msgspec.structs.replace(run, state="lost", error=why)
            if run.state not in {"waiting", "running"}:
                return run
            await self._sleep(min(_POLL_S, remaining_s))
        raise errors.TimedOut(
            f"job {run.job} of shard {run.key} did not end within {timeout_s:g} s;"
            f" it was last seen {run.state}, and is not cancelled"
        )

    async def _read_job_run(
        self, namespace: str, run_id: str, timeout_s: float
    ) -> views.JobRunView:
        """Like `job_run`, but also raise `NotFound` if a proxy replaces that error with its page.

        No list has the requested runs. So the 404 must last after another request has succeeded.
        """
        call = calls.job_run(namespace, run_id)
        try:
            return await self._send(replaced(call, may_be_missing=True), timeout_s)
        except errors.Unreachable as error:
            may_be_lost = proxies.may_be_not_found(error)
            if not (may_be_lost and await self._confirm_namespace(namespace, timeout_s)):
                raise
        try:
            return await self._send(call, min(timeout_s, ATTEMPT_TIMEOUT_S))
        except errors.Unreachable as error:
            if not proxies.may_be_not_found(error):
                raise
            raise errors.NotFound(error.detail, status=error.status) from error

    async def _confirm_namespace(self, namespace: str, timeout_s: float) -> bool:
        """Return whether a node has shown the namespace. Raise `NotFound` if it does not exist."""
        try:
            send = functools.partial(self._send, timeout_s=timeout_s)
            view = await operations.find_namespace(send, namespace)
        except errors.ShardCoordinatorError:
            return False
        if view is None:
            detail = f"namespace {namespace!r} does not exist"
            raise errors.NotFound(detail, reason="namespace_not_found", status=404)
        return True

    # Balance

    async def balance(self, namespace: str) -> views.BalanceView:
        """Get the current and the best possible load distribution."""
        return await self._send(calls.balance(namespace))

    async def holds(self) -> list[views.HoldView]:
        """List the conditions that delay placement or balancing, in all namespaces."""
        return (await self._send(calls.holds())).holds

    async def pause_balance(
        self, namespace: str, *, reason: str, expires_in_s: float | None = None
    ) -> views.BalanceView:
        """Pause balancing. Failover and drains continue."""
        return await self._send(
            calls.balance_verb(namespace, "pause", reason=reason, expires_in_s=expires_in_s)
        )

    async def resume_balance(self, namespace: str, *, reason: str = "") -> views.BalanceView:
        """Resume balancing."""
        return await self._send(
            calls.balance_verb(namespace, "resume", reason=reason, expires_in_s=None)
        )

    async def balance_plan(
        self, namespace: str, *, level: Literal["default", "level", "tight"] = "default"
    ) -> views.PlanView:
        """Preview the next balancing pass without moving shards."""
        return await self._send(calls.balance_plan(namespace, level))

    async def what_if(
        self,
        namespace: str,
        *,
        executors: int | None = None,
        without_hosts: Sequence[str] = (),
        without_executors: Sequence[str] = (),
        policy: Mapping[str, object] | None = None,
    ) -> views.WhatIfView:
        """Simulate balancing with different executors or policy settings."""
        return await self._send(
            calls.what_if(
                namespace,
                executors=executors,
                without_hosts=without_hosts,
                without_executors=without_executors,
                policy=policy,
            ),
            CALCULATION_TIMEOUT_S,
        )

    async def capacity(self, namespace: str, *, executors: str | None = None) -> views.CapacityView:
        """Estimate how many executors are needed. `executors` is a count or a range like `8-16`."""
        return await self._send(calls.capacity(namespace, executors), CALCULATION_TIMEOUT_S)

    async def balance_history(self, namespace: str) -> views.HistoryView:
        """List the current leader's balancing passes and decisions."""
        return await self._send(calls.balance_history(namespace))

    async def decision(self, namespace: str, decision: str) -> views.DecisionDetails:
        """Get a balancing decision, its inputs and the result of replaying it."""
        return await self._send(calls.decision(namespace, decision))

    async def balance_now(
        self, namespace: str, *, wait: bool = False, timeout_s: float = WAIT_TIMEOUT_S
    ) -> views.BalanceView:
        """Start an urgent rebalance; raises `Conflict` if the balancer is stopped.

        With `wait`, returns when it has finished, and repeats the request after an election.
        The rebalance continues after `TimedOut`.
        """
        deadline = self._monotonic() + timeout_s
        view = await self._send(calls.balance_now(namespace))
        term = view.term
        while wait and (view.urgent is not None or view.term != term):
            remaining_s = deadline - self._monotonic()
            if remaining_s <= 0.0:
                state = view.skipped_why or f"{view.in_flight} handoffs in flight"
                raise errors.TimedOut(
                    f"the rebalance of {namespace} did not finish within {timeout_s:g} s: {state}"
                )
            await self._sleep(min(_POLL_S, remaining_s))
            # Resend the request if a new leader does not know it, or if the balancer has stopped. A
            # stopped balancer refuses it, and the error gives the reason.
            must_resend = (
                (view.term != term and view.skipped != "suspect_executor")
                or view.paused
                or view.mode != "on"
            )
            call = calls.balance_now(namespace) if must_resend else calls.balance(namespace)
            try:
                view = await self._send(call, min(remaining_s, self._timeout_s))
            except errors.Unavailable:
                continue
            term = view.term if must_resend else term
        return view

    # Shards

    async def shards(
        self,
        namespace: str,
        *,
        executor: str | None = None,
        state: str | None = None,
        sort: str | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[views.ShardView]:
        """Iterate over at most `limit` shards, fetching pages as needed.

        A shard that exists throughout comes exactly once. `sort` is `key`, `load`, `latency` or
        `errors`.
        """

        async def read(size: int, page: str | None) -> tuple[Sequence[views.ShardView], str | None]:
            response = await self._send(
                calls.shards(
                    namespace, executor=executor, state=state, sort=sort, limit=size, page=page
                )
            )
            return response.shards, response.next_page

        async for view in each_shard(read, lambda view: view.key, sort=sort, limit=limit):
            yield view

    async def wakes(
        self, namespace: str, *, limit: int | None = None
    ) -> AsyncIterator[views.WakeView]:
        """Iterate over at most `limit` sleeping keys, earliest first, fetching pages as needed.

        A key that sleeps throughout comes exactly once. One that wakes meanwhile may come again,
        with its next time.
        """

        async def read(size: int, page: str | None) -> tuple[Sequence[views.WakeView], str | None]:
            response = await self._send(calls.wakes(namespace, limit=size, page=page))
            return response.wakes, response.next_page

        async for view in each_shard(read, lambda view: view.key, sort=None, limit=limit):
            yield view

    async def shard(self, namespace: str, key: Key, *, at: str | None = None) -> views.ShardView:
        """Get a shard and the reasons for its placement, without creating it.

        With `at` (RFC 3339), the result's `then` field gives the owner at that time.
        """
        return await self._send(calls.shard(namespace, key, at))

    async def drain_shard(
        self,
        namespace: str,
        key: Key,
        *,
        reason: str,
        expires_in_s: float | None = None,
        create: bool = False,
    ) -> views.ShardView:
        """Park a shard: stop it and leave it unassigned. A repeated park replaces the expiry.

        Raises `NotFound` for a key without a shard, such as one that has ended as idle. In an open
        namespace, `create=True` parks that key too.
        """
        call = calls.park_shard(namespace, key, reason, expires_in_s=expires_in_s, create=create)
        return await self._send(call)

    async def undrain_shard(self, namespace: str, key: Key, *, reason: str = "") -> views.ShardView:
        """Let a parked shard run again."""
        return await self._send(calls.shard_verb(namespace, key, "undrain", {"reason": reason}))

    async def pin_shard(
        self,
        namespace: str,
        key: Key,
        executor: str,
        *,
        reason: str,
        expires_in_s: float | None = None,
    ) -> views.ShardView:
        """Keep a shard on an executor and exclude it from balancing."""
        body = {"executor": executor, "reason": reason, "expires_in_s": expires_in_s}
        return await self._send(calls.shard_verb(namespace, key, "pin", body))

    async def unpin_shard(self, namespace: str, key: Key, *, reason: str = "") -> views.ShardView:
        """Let the balancer move a shard again."""
        return await self._send(calls.shard_verb(namespace, key, "unpin", {"reason": reason}))

    async def move_shard(
        self, namespace: str, key: Key, to: str, *, reason: str
    ) -> views.ShardView:
        """Move a shard now, by handoff."""
        body = {"to": to, "reason": reason}
        return await self._send(calls.shard_verb(namespace, key, "move", body))

    async def declare_shards(self, namespace: str, keys: Sequence[Key]) -> views.DeclareAnswer:
        """Create shards in an open namespace."""
        return await self._send(calls.declare_shards(namespace, keys))

    async def retire_shard(self, namespace: str, key: Key) -> None:
        """Remove a shard from an open namespace."""
        await self._send(calls.retire_shard(namespace, key))

    # Imports and backups

    async def import_shards(
        self,
        namespace: str,
        shards: Iterable[ShardRecord],
        *,
        join_timeout_s: float = operations.JOIN_TIMEOUT_S,
        dry_run: bool = False,
        on_progress: Callable[[Progress], object] | None = None,
    ) -> ImportReport:
        """Create shards with preferred owners, loads and pins. Safe to repeat.

        An unassigned shard waits up to `join_timeout_s` for its executor to join. `on_progress` is
        called before and after each batch is written.
        """
        return await operations.import_shards(
            self._send,
            namespace,
            shards,
            join_timeout_s=join_timeout_s,
            dry_run=dry_run,
            on_progress=on_progress,
        )

    async def export_shards(self, namespace: str) -> list[ShardRecord]:
        """List all shards as they were at one point in time, for `import_shards`."""
        return await operations.export_shards(self._send, namespace)

    async def save_backup(
        self, path: str | os.PathLike[str], *, force: bool = False
    ) -> BackupSummary:
        """Save all namespaces to a file, which is replaced atomically.

        Without `force`, raises `BadFile` if the file exists and is not a backup of this cluster.
        """
        backup = await operations.fetch_backup(self._send)
        return await asyncio.to_thread(
            backup_file.write_backup, Path(expand_home(path)), backup, force=force
        )

    async def restore_backup(
        self,
        path: str | os.PathLike[str],
        *,
        namespaces: Sequence[str] = (),
        dry_run: bool = False,
        replace: bool = False,
        require_standby: bool = False,
        review: Callable[[list[Difference]], object] | None = None,
        on_progress: Callable[[Progress], object] | None = None,
    ) -> BackupSummary:
        """Restore the given namespaces of a backup, or all. Repeat it after an interruption.

        With `replace`, also remove the operator actions that the backup lacks, and such shards if
        their namespace has no executors. `review` gets the differences before any change, and may
        raise to prevent them. Raises `BadFile` before any change if the file is damaged. With
        `require_standby`, raises `Conflict` unless every namespace becomes a standby.
        """
        only = as_list(namespaces, "namespaces")
        backup, summary = await asyncio.to_thread(
            backup_file.read_backup, Path(expand_home(path)), only
        )
        differences = await operations.restore(
            self._send,
            backup,
            dry_run=dry_run,
            replace=replace,
            require_standby=require_standby,
            review=review,
            on_progress=on_progress,
        )
        return msgspec.structs.replace(summary, differences=differences)

    # Events and mass failures

    async def events(
        self,
        namespace: str,
        *,
        after: str | None = None,
        wait_s: float = 0.0,
        limit: int | None = None,
        **filters: Unpack[EventFilters],
    ) -> views.EventsPage:
        """Get the latest events, or those after the cursor `after`.

        Returns an empty page if no event arrives within `wait_s`.
        """
        call = calls.events(namespace, after=after, wait_s=wait_s, limit=limit, **filters)
        if wait_s > 0.0:
            try:
                response = await self.connection.once(call, timeout_s=wait_s + self._timeout_s)
            except errors.Refused as error:
                if not proxies.is_denial(error):
                    raise
                await self.events(namespace, limit=1)  # retries, and raises if the denial lasts
                response = await self.connection.once(call, timeout_s=wait_s + self._timeout_s)
        else:
            response = await self.connection.fetch(call, timeout_s=self._timeout_s)
        if response.status == NOT_MODIFIED:
            return views.EventsPage(cursor=after or "")
        return decoded_answer(call, response)

    async def watch_events(
        self,
        namespace: str,
        *,
        after: str | None = None,
        limit: int | None = None,
        **filters: Unpack[EventFilters],
    ) -> AsyncIterator[views.EventsPage]:
        """Yield pages of events indefinitely, retrying during elections and node failures.

        Without `after`, starts with the latest retained events. Each event is yielded once. A page
        has `missed` set if events were discarded before they could be read.
        """
        failures = 0
        while True:
            wait_s = 0.0 if after is None else poll_wait_s(POLL_WAIT_S, self._rng)
            try:
                page = await self.events(
                    namespace, after=after, wait_s=wait_s, limit=limit, **filters
                )
            except (errors.Unavailable, errors.RateLimited) as error:
                if proxies.may_be_not_found(error):
                    await self._confirm_namespace(namespace, self._timeout_s)
                failures += 1
                pause_s = full_jitter_s(failures, self._rng)
                await self._sleep(max(pause_s, min(error.retry_after_s or 0.0, RETRY_AFTER_MAX_S)))
                continue
            failures = 0
            after = page.cursor
            if page.events or page.missed:
                yield page

    async def undo(
        self, namespace: str, event: int, *, reason: str = "", force: bool = False
    ) -> views.EventView:
        """Undo the operator action recorded by `event`, and return the resulting event.

        Raises `Conflict` if the affected state has since changed. Restoring a drain that would
        overload the other executors (`would_overload`) requires `force`.
        """
        return await self._send(calls.undo(namespace, event, reason, force=force))

    async def mass_failure(self, namespace: str) -> views.MassFailureView:
        """Get the mass-failure state of a namespace."""
        return await self._send(calls.mass_failure(namespace))

    async def proceed_mass_failure(self, namespace: str, *, reason: str) -> views.MassFailureView:
        """Fail over the currently unresponsive executors as their leases expire."""
        return await self._send(calls.proceed_mass_failure(namespace, reason))

    # Cluster

    async def cluster(self) -> views.ClusterView:
        """Get the cluster's nodes, roles, term and storage status."""
        return await self._send(calls.cluster())

    async def transfer_leadership(self, to: str | None = None) -> views.ClusterView:
        """Transfer leadership to another node."""
        return await self._send(calls.transfer_leadership(to))

    async def raise_epoch_floor(self, above: int, *, reason: str = "") -> views.EpochFloor:
        """Raise all epochs above the given one. Running shards get new epochs without stopping."""
        return await self._send(calls.raise_epoch_floor(above, reason))

    async def add_member(self, node: str, *, api: str, raft: str) -> views.ClusterView:
        """Add a node. Its role is `learner` until it has started and caught up."""
        await members.check_add(self.connection, node, raft, self._timeout_s)
        return await self._send(calls.move_member(node, api, raft))

    async def remove_member(self, node: str) -> None:
        """Remove a node, which may be the leader or may be down. A running node exits."""
        await self._send(calls.remove_member(node))

    async def move_member(
        self, node: str, *, api: str, raft: str | None = None
    ) -> views.ClusterView:
        """Register new addresses for a stopped node. Do this before restarting it."""
        await members.check_move(self.connection, node, self._timeout_s)
        return await self._send(calls.move_member(node, api, raft))
