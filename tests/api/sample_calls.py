"""`SAMPLES` has example requests for every function of the kit's `calls` module, by its name.

The kit and the node define the API separately. `test_client_agreement.py` uses these requests to
check that the two definitions match.

The values are arbitrary: only their types and formats matter. "e" is an executor, "i" an
incarnation, "h" a host, "z" a zone, "a" a shard key, "c:1" a cursor and "why" an operator's reason.
A `*_verb` function sends the action that its argument names, such as cordon or pin.
"""

from typing import Any, get_args

from shard_coordinator import views
from shard_coordinator.network import calls
from shard_coordinator.network.calls import Call
from shard_coordinator.wire import protocol
from shard_coordinator.wire.ports import RouterReport

SHARD_EPOCH = protocol.EpochRef(key="a", epoch=1)
NS = "ns"
PAGE_TOKEN = "Mg"
"""An opaque position in a list of shards, as a node returns it in `next_page`."""
POOL = views.Pool("europe", prefixes=("eu/",), zones=("eu-west",))
NAMESPACE_WITH_POOL = views.NamespaceView(
    namespace=NS, kind="open", policy=views.Policy(pools=(POOL,))
)

SAMPLES: dict[str, list[Call[Any]]] = {
    "heartbeat": [
        calls.heartbeat(
            NS,
            "e",
            protocol.Heartbeat(
                incarnation="i",
                sequence=1,
                shards={
                    "a": protocol.HeldShard(epoch=1, load=0.5),
                    "b": protocol.HeldShard(epoch=2),
                },
                status="leaving",
                joining=True,
                host="h",
                address="host:1",
                zone="z",
                capacity=2.0,
                version="v",
                labels={"k": "v"},
                process=protocol.ProcessSignals(cpu_cores=0.1, event_loop_lag_s=0.2, backlog=3),
            ),
        )
    ],
    "assignments": [calls.assignments(NS, "e", "i", after="c:1", wait_s=30.0)],
    "offer_idle": [calls.offer_idle("jobs", "e1", protocol.IdleOffer("i1", 1, [2.5]))],
    "jobs": [
        calls.jobs(
            NS,
            "e",
            protocol.JobsRequest("i", ["j"], [protocol.JobProgress("k", "j", 1)], ["k"], 1.0),
        )
    ],
    "acks": [
        calls.acks(
            NS,
            "e",
            protocol.Acks(
                incarnation="i",
                released=[SHARD_EPOCH],
                prepared=[SHARD_EPOCH],
                failed=[protocol.FailedStart(key="a", epoch=1, error="boom")],
            ),
        )
    ],
    "deregister": [calls.deregister(NS, "e", "i")],
    "owner": [calls.owner(NS, "a/b")],
    "owners": [calls.owners(NS, ["a/b", "c"])],
    "call_keys": [calls.call_keys(NS)],
    "report_unreachable": [calls.report_unreachable(NS, RouterReport("r", "h", {"e": "x"}, ["f"]))],
    "departed": [calls.departed(NS, "e1")],
    "routing": [
        calls.routing(NS, after=None, wait_s=0.0),
        calls.routing(NS, after="c:1", wait_s=0.25),
    ],
    "create_namespace": [
        calls.create_namespace(NS, "fixed", shard_count=8, policy={"balancer": {"mode": "off"}}),
        calls.create_namespace(NS, "open", shard_count=None, policy=None),
    ],
    "namespaces": [calls.namespaces()],
    "namespace": [calls.namespace(NS)],
    "change_policy": [calls.change_policy(NS, {"lease_ttl_s": 9.0}, if_match='"1"')],
    "delete_namespace": [calls.delete_namespace(NS, force=True)],
    "executors": [calls.executors(NS, host="h", status="drained")],
    "executor": [calls.executor(NS, "e")],
    "drain_executor": [
        calls.drain_executor(NS, "e", "why"),
        calls.drain_executor(NS, "e", "why", force=True, expires_in_s=60.0),
    ],
    "executor_verb": [
        *(calls.executor_verb(NS, "e", verb, "why") for verb in get_args(calls.Verb)),
        calls.executor_verb(NS, "e", "cordon", "why", expires_in_s=60.0),
    ],
    "evict_executor": [calls.evict_executor(NS, "e", "why", force=True, incarnation="i")],
    "drain_host": [
        calls.drain_host(NS, "h", "why"),
        calls.drain_host(NS, "h", "why", force=True, expires_in_s=60.0),
    ],
    "host_verb": [
        *(calls.host_verb(NS, "h", verb, "why") for verb in get_args(calls.Verb)),
        calls.host_verb(NS, "h", "cordon", "why", expires_in_s=60.0),
    ],
    "drain_zone": [calls.drain_zone(NS, "z", "why", force=True, expires_in_s=60.0)],
    "zone_verb": [calls.zone_verb(NS, "z", verb, "why") for verb in get_args(calls.Verb)],
    "pools": [calls.pools(NS)],
    "set_pool": [calls.set_pool(NAMESPACE_WITH_POOL, POOL, "why")],
    "delete_pool": [calls.delete_pool(NAMESPACE_WITH_POOL, "europe", "why")],
    "drains": [calls.drains(NS)],
    "drain": [calls.drain(NS, drain_id="d-1")],
    "shards": [
        calls.shards(NS, executor="e", state="owned", sort="load", limit=5, page=PAGE_TOKEN),
    ],
    "wakes": [calls.wakes(NS, limit=5, page=PAGE_TOKEN)],
    "shard": [calls.shard(NS, "a/b"), calls.shard(NS, "a", at="2026-11-30T03:10:00Z")],
    "shard_verb": [
        calls.shard_verb(NS, "a", "drain", {"reason": "why"}),
        calls.shard_verb(NS, "a", "undrain", {"reason": "why"}),
        calls.shard_verb(NS, "a", "pin", {"executor": "e", "reason": "why", "expires_in_s": 5.0}),
        calls.shard_verb(NS, "a", "unpin", {"reason": "why"}),
        calls.shard_verb(NS, "a", "move", {"to": "e", "reason": "why"}),
    ],
    "park_shard": [
        calls.park_shard(NS, "a", "why", expires_in_s=None, create=False),
        calls.park_shard(NS, "a", "why", expires_in_s=5.0, create=True),
    ],
    "declare_shards": [calls.declare_shards(NS, ["a", "b"])],
    "retire_shard": [calls.retire_shard(NS, "a")],
    "list_jobs": [calls.list_jobs(NS)],
    "job_shards": [calls.job_shards(NS, "j", state="late", limit=5)],
    "run_job": [calls.run_job(NS, "j", "a/b")],
    "job_run": [calls.job_run(NS, "1f")],
    "balance": [calls.balance(NS)],
    "balance_now": [calls.balance_now(NS)],
    "holds": [calls.holds()],
    "balance_verb": [
        calls.balance_verb(NS, "pause", reason="why", expires_in_s=5.0),
        calls.balance_verb(NS, "resume", reason="why", expires_in_s=None),
    ],
    # The level "tight" previews the moves that would correct even a tiny imbalance.
    "balance_plan": [calls.balance_plan(NS, level="tight")],
    "what_if": [
        calls.what_if(NS),
        calls.what_if(
            NS,
            executors=8,
            without_hosts=["h"],
            without_executors=["e"],
            policy={"balancer": {"stop_gap": 0.05}},
        ),
    ],
    "capacity": [calls.capacity(NS, executors="8-16"), calls.capacity(NS, executors=None)],
    "balance_history": [calls.balance_history(NS)],
    "decision": [calls.decision(NS, decision_id="17")],
    "events": [
        calls.events(NS),
        calls.events(
            NS,
            after="c:1",
            wait_s=5.0,
            kinds=("executor_lost", "shard_parked"),
            shard="a/b",
            executor="e",
            host="h",
            since="2026-11-30T03:10:00Z",
            until="2026-11-30T04:10:00.5Z",
            orders=True,  # only the events of operator actions
            limit=5,
        ),
    ],
    "undo": [calls.undo(NS, event=4097, reason="why")],
    "mass_failure": [calls.mass_failure(NS)],
    "proceed_mass_failure": [calls.proceed_mass_failure(NS, "why")],
    "cluster": [calls.cluster()],
    "transfer_leadership": [calls.transfer_leadership("n2"), calls.transfer_leadership(None)],
    "raise_epoch_floor": [calls.raise_epoch_floor(above=7, reason="why")],
    "remove_member": [calls.remove_member("n2")],
    "move_member": [
        calls.move_member("n2", api="http://h", raft="h:1"),
        calls.move_member("n2", api="http://h", raft=None),
    ],
    "dry_run": [calls.dry_run(calls.retire_shard(NS, "a"))],
}
