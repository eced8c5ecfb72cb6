"""Builders for API requests.

Each function returns a `Call` and performs no I/O. `Connection` selects a node and sends it.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, TypedDict, Unpack
from urllib.parse import quote, urlencode

from shard_coordinator import errors, views
from shard_coordinator._support.parsing.keys import Key, as_list, key_text, optional_key_text
from shard_coordinator._support.parsing.values import (
    normalize_choice,
)
from shard_coordinator.wire import protocol
from shard_coordinator.wire.ports import RouterReport


@dataclass(frozen=True, slots=True, kw_only=True)
class Call[T]:
    """An API request. `answer` is the type that its response body decodes to."""

    method: str
    path: str
    answer: type[T]
    query: tuple[tuple[str, str], ...] = ()
    body: bytes | None = None
    needs_leader: bool = False  # sent to the leader if it is known, otherwise to any node
    is_mutation: bool = False  # sent with an idempotency key
    if_match: str = ""
    prefer: str = ""
    is_optional: bool = False  # not retried if a proxy, which may not allow it, does not forward it
    may_be_missing: bool = False  # not retried after a proxy's 404, which the caller checks

    @property
    def target(self) -> str:
        """The URL path with its query string."""
        return f"{self.path}?{urlencode(self.query)}" if self.query else self.path

    def with_query(self, **query: str | int | None) -> Call[T]:
        """Return a copy with extra query parameters, omitting None and empty values."""
        extra = tuple(
            (name, str(value)) for name, value in query.items() if value not in {None, ""}
        )
        return replace(self, query=self.query + extra)


def quote_segment(text: str) -> str:
    """Percent-encode a name as one path segment. Raises TypeError if it is not a string."""
    if not isinstance(text, str | bytes):
        raise TypeError(f"a name or ID must be a str, got {type(text).__name__} {text!r:.80}")
    # URL normalization would remove "." and ".." segments.
    return text.replace(".", "%2E") if text in {".", ".."} else quote(text, safe="")


def namespace_path(namespace: str) -> str:
    """Return the URL path of a namespace."""
    return f"/v1/namespaces/{quote_segment(namespace)}"


def shard_path(namespace: str, key: Key) -> str:
    """Return the URL path of a shard. Raises `Invalid` for an empty key."""
    if not (text := key_text(key)):
        raise errors.Invalid("the shard key is empty", reason="invalid")
    return f"{namespace_path(namespace)}/shards/{quote_segment(text)}"


def read[T](path: str, answer: type[T]) -> Call[T]:
    """Build a GET request that any node can serve."""
    return Call(method="GET", path=path, answer=answer)


def read_from_leader[T](path: str, answer: type[T]) -> Call[T]:
    """Build a GET request for the leader, which has the load data and the latest writes."""
    return replace(read(path, answer), needs_leader=True)


def mutation[T](
    method: str, path: str, answer: type[T], body: Mapping[str, object] | None = None
) -> Call[T]:
    """Build a request that changes state. None values are omitted from the body."""
    fields = None if body is None else {k: v for k, v in body.items() if v is not None}
    return Call(
        method=method,
        path=path,
        answer=answer,
        body=None if fields is None else protocol.encoded(fields),
        needs_leader=True,
        is_mutation=True,
    )


Verb = Literal["undrain", "cordon", "uncordon"]


def dry_run[T](call: Call[T]) -> Call[views.DryRunAnswer]:
    """Turn a mutation into a request that only validates and previews it."""
    return Call(
        method=call.method,
        path=call.path,
        answer=views.DryRunAnswer,
        query=(*call.query, ("dry_run", "true")),
        body=call.body,
        needs_leader=call.needs_leader,
        if_match=call.if_match,
    )


# Executors


def heartbeat(
    namespace: str, executor: str, report: protocol.Heartbeat
) -> Call[protocol.HeartbeatAnswer]:
    """Renew a lease."""
    return Call(
        method="POST",
        path=f"{namespace_path(namespace)}/executors/{quote_segment(executor)}/heartbeat",
        answer=protocol.HeartbeatAnswer,
        body=protocol.encoded(report),
        needs_leader=True,
    )


def assignments(
    namespace: str, executor: str, incarnation: str, *, after: str | None, wait_s: float
) -> Call[protocol.AssignmentsAnswer]:
    """Get an executor's assignments. With `after`, long-poll for a change."""
    path = f"{namespace_path(namespace)}/executors/{quote_segment(executor)}/assignments"
    query = (("incarnation", incarnation), *_long_poll(after, wait_s))
    return replace(read(path, protocol.AssignmentsAnswer), query=query)


def acks(namespace: str, executor: str, done: protocol.Acks) -> Call[protocol.AcksAnswer]:
    """Acknowledge the steps that an executor has completed."""
    return Call(
        method="POST",
        path=f"{namespace_path(namespace)}/executors/{quote_segment(executor)}/acks",
        answer=protocol.AcksAnswer,
        body=protocol.encoded(done),
        needs_leader=True,
    )


def offer_idle(
    namespace: str, executor: str, offer: protocol.IdleOffer
) -> Call[protocol.IdleOfferAnswer]:
    """Offer the places of idle shards, and wait a moment for a shard that needs one."""
    return Call(
        method="POST",
        path=f"{namespace_path(namespace)}/executors/{quote_segment(executor)}/idle",
        answer=protocol.IdleOfferAnswer,
        body=protocol.encoded(offer),
        needs_leader=True,
    )


def jobs(namespace: str, executor: str, request: protocol.JobsRequest) -> Call[protocol.JobsAnswer]:
    """Write and read the records of scheduled jobs."""
    return Call(
        method="POST",
        path=f"{namespace_path(namespace)}/executors/{quote_segment(executor)}/jobs",
        answer=protocol.JobsAnswer,
        body=protocol.encoded(request),
        needs_leader=True,
    )


def deregister(namespace: str, executor: str, incarnation: str) -> Call[None]:
    """Deregister an executor."""
    return Call(
        method="DELETE",
        path=f"{namespace_path(namespace)}/executors/{quote_segment(executor)}",
        answer=type(None),
        query=(("incarnation", incarnation),),
        needs_leader=True,
    )


# Routers


def owner(namespace: str, key: Key) -> Call[protocol.OwnerAnswer]:
    """Look up a shard's owner. An open namespace creates a missing shard."""
    return read(f"{shard_path(namespace, key)}/owner", protocol.OwnerAnswer)


def owners(namespace: str, keys: Sequence[str]) -> Call[protocol.OwnersAnswer]:
    """Look up several shards, like `owner`."""
    return Call(
        method="POST",
        path=f"{namespace_path(namespace)}/owners",
        answer=protocol.OwnersAnswer,
        body=protocol.encoded({"keys": keys}),
        needs_leader=True,
    )


def routing(namespace: str, *, after: str | None, wait_s: float) -> Call[protocol.RoutingAnswer]:
    """Get the routing table. With `after`, long-poll for a change."""
    call = read(f"{namespace_path(namespace)}/routing", protocol.RoutingAnswer)
    return replace(call, query=_long_poll(after, wait_s))


def departed(namespace: str, executor: str) -> Call[protocol.DepartedAnswer]:
    """Get the addresses of an executor that has recently left."""
    call = read(f"{namespace_path(namespace)}/routing/departed", protocol.DepartedAnswer)
    return call.with_query(executor=executor)


def call_keys(namespace: str) -> Call[protocol.CallKeysAnswer]:
    """Get the keys for calls to executors."""
    return read(f"{namespace_path(namespace)}/routing/call-keys", protocol.CallKeysAnswer)


def report_unreachable(namespace: str, report: RouterReport) -> Call[None]:
    """Tell the leader which ports for calls a router cannot reach."""
    return Call(
        method="POST",
        path=f"{namespace_path(namespace)}/routing/unreachable",
        answer=type(None),
        body=protocol.encoded(report),
        needs_leader=True,
        is_optional=True,
    )


def _long_poll(after: str | None, wait_s: float) -> tuple[tuple[str, str], ...]:
    if after is None:
        return ()
    return (("after", after), ("wait", f"{wait_s:g}s"))


# Operators


def create_namespace(
    namespace: str,
    kind: Literal["fixed", "open"],
    shard_count: int | None,
    policy: Mapping[str, object] | None,
) -> Call[views.NamespaceView]:
    """Create a namespace if it does not exist."""
    body = {"kind": kind, "shard_count": shard_count, "policy": policy}
    return mutation("PUT", namespace_path(namespace), views.NamespaceView, body)


def namespaces() -> Call[views.NamespacesPage]:
    """List all namespaces."""
    return read_from_leader("/v1/namespaces", views.NamespacesPage)


def namespace(name: str) -> Call[views.NamespaceView]:
    """Get a namespace and its policy."""
    return read_from_leader(namespace_path(name), views.NamespaceView)


def change_policy(
    name: str, policy: Mapping[str, object], if_match: str, reason: str = ""
) -> Call[views.NamespaceView]:
    """Update the given policy fields, for example `{"balancer": {"mode": "off"}}`."""
    body = {"policy": policy, "reason": reason}
    call = mutation("PATCH", namespace_path(name), views.NamespaceView, body)
    return replace(call, if_match=if_match)


def pools(namespace: str) -> Call[views.PoolsPage]:
    """List the pools of a namespace."""
    return read_from_leader(f"{namespace_path(namespace)}/pools", views.PoolsPage)


def set_pool(
    current: views.NamespaceView, pool: views.Pool, reason: str
) -> Call[views.NamespaceView]:
    """Add or replace one pool, unless the policy has changed since `current` was read."""
    rules = {other.name: other for other in (*current.policy.pools, pool)}
    return change_policy(
        current.namespace, {"pools": [*rules.values()]}, f'"{current.policy_version}"', reason
    )


def delete_pool(current: views.NamespaceView, name: str, reason: str) -> Call[views.NamespaceView]:
    """Remove one pool, unless the policy has changed since `current` was read."""
    rules = [*current.policy.pools]
    rules.remove(find_pool(current, name))
    return change_policy(current.namespace, {"pools": rules}, f'"{current.policy_version}"', reason)


def find_pool(current: views.NamespaceView, name: str) -> views.Pool:
    """Return a pool's rule. Raises `NotFound` if there is none."""
    for pool in current.policy.pools:
        if pool.name == name:
            return pool
    raise errors.NotFound(f"namespace {current.namespace!r} has no rule for pool {name!r}")


def delete_namespace(name: str, *, force: bool) -> Call[None]:
    """Delete a namespace and its shards. Requires `force` if it has live executors."""
    call = mutation("DELETE", namespace_path(name), type(None)).with_query(confirm=name)
    return call.with_query(force="true") if force else call


def executors(namespace: str, *, host: str | None, status: str | None) -> Call[views.ExecutorsPage]:
    """List executors, optionally filtered by host and status."""
    call = read_from_leader(f"{namespace_path(namespace)}/executors", views.ExecutorsPage)
    return call.with_query(host=host, status=status and normalize_choice(status))


def executor(namespace: str, name: str) -> Call[views.ExecutorView]:
    """Get an executor."""
    return read_from_leader(
        f"{namespace_path(namespace)}/executors/{quote_segment(name)}", views.ExecutorView
    )


def drain_executor(
    namespace: str,
    name: str,
    reason: str,
    *,
    force: bool = False,
    expires_in_s: float | None = None,
) -> Call[views.DrainView]:
    """Hand off all shards of an executor and stop assigning shards to it."""
    path = f"{namespace_path(namespace)}/executors/{quote_segment(name)}/drain"
    return _drain(path, reason, force=force, expires_in_s=expires_in_s)


def executor_verb(
    namespace: str, name: str, verb: Verb, reason: str, *, expires_in_s: float | None = None
) -> Call[views.ExecutorView]:
    """Undrain, cordon or uncordon an executor. `expires_in_s` applies only to a cordon."""
    path = f"{namespace_path(namespace)}/executors/{quote_segment(name)}/{verb}"
    body = {"reason": reason, "expires_in_s": expires_in_s}
    return mutation("POST", path, views.ExecutorView, body)


def evict_executor(
    namespace: str, name: str, reason: str, *, force: bool, incarnation: str | None = None
) -> Call[views.ExecutorView]:
    """End an executor's incarnation. With `force`, do not wait for its lease to expire."""
    path = f"{namespace_path(namespace)}/executors/{quote_segment(name)}/evict"
    body = {"reason": reason, "force": force or None, "incarnation": incarnation}
    return mutation("POST", path, views.ExecutorView, body)


def _drain(
    path: str, reason: str, *, force: bool, expires_in_s: float | None
) -> Call[views.DrainView]:
    body = {"reason": reason, "force": force or None, "expires_in_s": expires_in_s}
    return mutation("POST", path, views.DrainView, body)


def drain_host(
    namespace: str,
    host: str,
    reason: str,
    *,
    force: bool = False,
    expires_in_s: float | None = None,
) -> Call[views.DrainView]:
    """Drain all executors on a host, including those that join later."""
    path = f"{namespace_path(namespace)}/hosts/{quote_segment(host)}/drain"
    return _drain(path, reason, force=force, expires_in_s=expires_in_s)


def host_verb(
    namespace: str, host: str, verb: Verb, reason: str, *, expires_in_s: float | None = None
) -> Call[views.HostView]:
    """Undrain, cordon or uncordon every executor on a host, present and future."""
    path = f"{namespace_path(namespace)}/hosts/{quote_segment(host)}/{verb}"
    body = {"reason": reason, "expires_in_s": expires_in_s}
    return mutation("POST", path, views.HostView, body)


def drain_zone(
    namespace: str,
    zone: str,
    reason: str,
    *,
    force: bool = False,
    expires_in_s: float | None = None,
) -> Call[views.DrainView]:
    """Drain all executors in a zone, including those that join later."""
    path = f"{namespace_path(namespace)}/zones/{quote_segment(zone)}/drain"
    return _drain(path, reason, force=force, expires_in_s=expires_in_s)


def zone_verb(
    namespace: str, zone: str, verb: Verb, reason: str, *, expires_in_s: float | None = None
) -> Call[views.ZoneView]:
    """Undrain, cordon or uncordon every executor in a zone, present and future."""
    path = f"{namespace_path(namespace)}/zones/{quote_segment(zone)}/{verb}"
    body = {"reason": reason, "expires_in_s": expires_in_s}
    return mutation("POST", path, views.ZoneView, body)


def drains(namespace: str) -> Call[views.DrainsPage]:
    """List the drains of a namespace."""
    return read_from_leader(f"{namespace_path(namespace)}/drains", views.DrainsPage)


def drain(namespace: str, drain_id: str) -> Call[views.DrainView]:
    """Get a drain and its progress."""
    return read_from_leader(
        f"{namespace_path(namespace)}/drains/{quote_segment(drain_id)}", views.DrainView
    )


def shards(
    namespace: str,
    *,
    executor: str | None,
    state: str | None,
    sort: str | None,
    limit: int | None,
    page: str | None,
    health: str | None = None,
) -> Call[views.ShardsPage]:
    """Get one page of shards."""
    call = read_from_leader(f"{namespace_path(namespace)}/shards", views.ShardsPage)
    return call.with_query(
        executor=executor,
        state=state and normalize_choice(state),
        health=health and normalize_choice(health),
        sort=sort,
        limit=limit,
        page=page,
    )


def wakes(
    namespace: str, *, limit: int, page: str | None = None, key: str | None = None
) -> Call[views.WakesPage]:
    """Get one page of sleeping keys. With `key`, it has at most that one."""
    call = read_from_leader(f"{namespace_path(namespace)}/wakes", views.WakesPage)
    return call.with_query(limit=limit, page=page, shard=key)


def shard(namespace: str, key: Key, at: str | None = None) -> Call[views.ShardView]:
    """Get a shard and the reasons for its placement, without creating it.

    With `at` (RFC 3339), the result's `then` field gives the owner at that time.
    """
    return read_from_leader(shard_path(namespace, key), views.ShardView).with_query(at=at)


def shard_verb(
    namespace: str,
    key: Key,
    verb: Literal["drain", "undrain", "pin", "unpin", "move"],
    body: Mapping[str, object],
) -> Call[views.ShardView]:
    """Park, unpark, pin, unpin or move a shard."""
    path = f"{shard_path(namespace, key)}/{verb}"
    return mutation("POST", path, views.ShardView, body)


def park_shard(
    namespace: str, key: Key, reason: str, *, expires_in_s: float | None, create: bool
) -> Call[views.ShardView]:
    """Park a shard."""
    body = {"reason": reason, "expires_in_s": expires_in_s, "create": create or None}
    return shard_verb(namespace, key, "drain", body)


def declare_shards(namespace: str, keys: Sequence[Key]) -> Call[views.DeclareAnswer]:
    """Create shards in an open namespace."""
    return mutation(
        "POST",
        f"{namespace_path(namespace)}/shards",
        views.DeclareAnswer,
        {"keys": [key_text(key) for key in as_list(keys, "keys")]},
    )


def retire_shard(namespace: str, key: Key) -> Call[None]:
    """Remove a shard from an open namespace."""
    return mutation("DELETE", shard_path(namespace, key), type(None))


def balance(namespace: str) -> Call[views.BalanceView]:
    """Get the current and the best possible load distribution."""
    return read_from_leader(f"{namespace_path(namespace)}/balance", views.BalanceView)


def balance_verb(
    namespace: str,
    verb: Literal["pause", "resume"],
    *,
    reason: str,
    expires_in_s: float | None,
) -> Call[views.BalanceView]:
    """Pause or resume balancing."""
    body = {"reason": reason, "expires_in_s": expires_in_s}
    return mutation("POST", f"{namespace_path(namespace)}/balance/{verb}", views.BalanceView, body)


def balance_now(namespace: str) -> Call[views.BalanceView]:
    """Start an urgent rebalance."""
    return mutation("POST", f"{namespace_path(namespace)}/balance/now", views.BalanceView)


def holds() -> Call[views.HoldsPage]:
    """List the conditions that delay placement or balancing, in all namespaces."""
    return read_from_leader("/v1/cluster/holds", views.HoldsPage)


def balance_plan(
    namespace: str, level: Literal["default", "level", "tight"]
) -> Call[views.PlanView]:
    """Preview the next balancing pass without moving shards."""
    path = f"{namespace_path(namespace)}/balance/plan"
    return read_from_leader(path, views.PlanView).with_query(level=level)


def what_if(
    namespace: str,
    *,
    executors: int | None = None,
    without_hosts: Sequence[str] = (),
    without_executors: Sequence[str] = (),
    policy: Mapping[str, object] | None = None,
) -> Call[views.WhatIfView]:
    """Simulate balancing with different executors or policy settings."""
    body = {
        "executors": executors,
        "without_hosts": as_list(without_hosts, "without_hosts"),
        "without_executors": as_list(without_executors, "without_executors"),
        "policy": policy,
    }
    call = mutation("POST", f"{namespace_path(namespace)}/balance/what-if", views.WhatIfView, body)
    return replace(call, is_mutation=False)


def capacity(namespace: str, executors: str | None) -> Call[views.CapacityView]:
    """Estimate how many executors are needed. `executors` is a count or a range like `8-16`."""
    path = f"{namespace_path(namespace)}/balance/capacity"
    return read_from_leader(path, views.CapacityView).with_query(executors=executors)


def balance_history(namespace: str) -> Call[views.HistoryView]:
    """List the current leader's balancing passes and decisions."""
    return read_from_leader(f"{namespace_path(namespace)}/balance/history", views.HistoryView)


def decision(namespace: str, decision_id: str) -> Call[views.DecisionDetails]:
    """Get a balancing decision, its inputs and the result of replaying it."""
    path = f"{namespace_path(namespace)}/balance/decisions/{quote_segment(decision_id)}"
    return read_from_leader(path, views.DecisionDetails)


class EventFilters(TypedDict, total=False):
    """Event filters. An event must match all that are given."""

    kinds: Sequence[str]
    shard: Key | None
    executor: str | None  # the affected executor, or the one receiving the shard
    host: str | None  # includes events of the executors currently on the host
    since: str | None  # in RFC 3339
    until: str | None
    orders: bool  # only operator actions


def events(
    namespace: str,
    *,
    after: str | None = None,
    wait_s: float = 0.0,
    limit: int | None = None,
    **filters: Unpack[EventFilters],
) -> Call[views.EventsPage]:
    """Get the latest events, or wait up to `wait_s` for events after the cursor `after`."""
    call = read(f"{namespace_path(namespace)}/events", views.EventsPage)
    call = replace(call, query=_long_poll(after, wait_s))
    return call.with_query(
        kind=",".join(map(normalize_choice, as_list(filters.get("kinds", ()), "kinds"))),
        shard=optional_key_text(filters.get("shard")),
        executor=filters.get("executor"),
        host=filters.get("host"),
        since=filters.get("since"),
        until=filters.get("until"),
        orders="true" if filters.get("orders") else None,
        limit=limit,
    )


def undo(namespace: str, event: int, reason: str, *, force: bool = False) -> Call[views.EventView]:
    """Undo the operator action recorded by an event."""
    path = f"{namespace_path(namespace)}/events/{event}/undo"
    return mutation("POST", path, views.EventView, {"reason": reason, "force": force or None})


def mass_failure(namespace: str) -> Call[views.MassFailureView]:
    """Get the mass-failure state of a namespace."""
    return read_from_leader(f"{namespace_path(namespace)}/mass-failure", views.MassFailureView)


def proceed_mass_failure(namespace: str, reason: str) -> Call[views.MassFailureView]:
    """Fail over the currently unresponsive executors as their leases expire."""
    path = f"{namespace_path(namespace)}/mass-failure/proceed"
    return mutation("POST", path, views.MassFailureView, {"reason": reason})


def cluster() -> Call[views.ClusterView]:
    """Get the cluster's nodes, roles, term and storage status."""
    return read("/v1/cluster", views.ClusterView)


def transfer_leadership(to: str | None) -> Call[views.ClusterView]:
    """Transfer leadership to another node."""
    return mutation("POST", "/v1/cluster/transfer-leadership", views.ClusterView, {"to": to})


def raise_epoch_floor(above: int, reason: str) -> Call[views.EpochFloor]:
    """Raise all epochs above the given one. Running shards get new epochs without stopping."""
    body = {"above": above, "reason": reason}
    return mutation("POST", "/v1/cluster/epoch-floor", views.EpochFloor, body)


def remove_member(node: str) -> Call[None]:
    """Remove a node from the cluster."""
    return mutation("DELETE", f"/v1/cluster/members/{quote_segment(node)}", type(None))


def move_member(node: str, api: str, raft: str | None) -> Call[views.ClusterView]:
    """Register the addresses of a new or stopped node. Do this before starting it."""
    body = {"node": node, "api": api} | ({} if raft is None else {"raft": raft})
    return mutation("POST", "/v1/cluster/members", views.ClusterView, body)


# Scheduled jobs


def _job_segment(job: str) -> str:
    if not job:
        raise errors.Invalid("the job's name is empty", reason="invalid")
    return quote_segment(job)


def list_jobs(namespace: str) -> Call[views.JobList]:
    """List the scheduled jobs."""
    return read_from_leader(f"{namespace_path(namespace)}/jobs", views.JobList)


def job_shards(
    namespace: str, job: str, *, state: str | None, limit: int | None
) -> Call[views.JobShards]:
    """List a job's shards, worst first."""
    path = f"{namespace_path(namespace)}/jobs/{_job_segment(job)}/shards"
    call = read_from_leader(path, views.JobShards)
    return call.with_query(state=state and normalize_choice(state), limit=limit)


def run_job(namespace: str, job: str, key: Key) -> Call[views.JobRunView]:
    """Request a run of a shard's job."""
    path = f"{shard_path(namespace, key)}/jobs/{_job_segment(job)}/run"
    return mutation("POST", path, views.JobRunView)


def job_run(namespace: str, run_id: str) -> Call[views.JobRunView]:
    """Get a requested run."""
    path = f"{namespace_path(namespace)}/job-runs/{quote_segment(run_id)}"
    return read_from_leader(path, views.JobRunView)
