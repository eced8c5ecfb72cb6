"""Sets up namespaces with executors and shards on a real node, for the tests of the HTTP API.

Each `create_` function returns the namespace's URL path. The executors are simulated by the
requests that they would send. Their heartbeats have rising `sequence` numbers, of which the join
takes the first. Looking up a new key creates its shard and assigns it.
"""

from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import quote

from coordinator.node import Node
from tests.api.client import ApiClient, namespace_name


async def create_namespace_with_e1_and_e2(api: ApiClient, keys_on_e1: Iterable[str] = ()) -> str:
    """Create e1 on the host h1 with these shards, and e2 on h2 with none. Nothing balances them."""
    ns_path = await api.create_namespace(balancer={"mode": "off"})
    await api.join(ns_path, "e1", host="h1")
    for key in keys_on_e1:
        await api.look_up_owner(ns_path, key)
    await api.join(ns_path, "e2", host="h2")
    return ns_path


async def create_uneven_namespace(api: ApiClient, **balancer_policy: Any) -> str:
    """Create e1 to e3 on the hosts h1 to h3. e1 owns k0 to k5, and the others one shard each.

    Every shard has a load of 1. The balancer is off unless `balancer_policy` sets another mode.
    A `join_ramp_ratio` of 1 lets the new executors receive their full share at once.
    """
    balancer = {"mode": "off", **balancer_policy}
    ns_path = await api.create_namespace(balancer=balancer, join_ramp_ratio=1.0)
    await api.join(ns_path, "e1", host="h1")
    for number in range(6):
        await api.look_up_owner(ns_path, f"k{number}")
    for executor in ("e2", "e3"):
        await api.join(ns_path, executor, host=_host_of(executor))
        await api.look_up_owner(ns_path, f"only-{executor}")
    for executor in ("e1", "e2", "e3"):
        await _report_unit_loads(api, ns_path, executor, sequence=2)
    return ns_path


async def report_lasting_event_loop_lag(api: ApiClient, ns_path: str, executor: str) -> None:
    """Make an executor of `create_uneven_namespace` report a lag of 0.5 s in three heartbeats.

    After three such reports in a row, the leader counts the executor as saturated: its process is
    overloaded, whatever load it reports.
    """
    lag = {"event_loop_lag_s": 0.5}
    for sequence in (3, 4, 5):
        await _report_unit_loads(api, ns_path, executor, sequence, process=lag)


async def _report_unit_loads(
    api: ApiClient, ns_path: str, executor: str, sequence: int, process: Any = None
) -> None:
    """Send a heartbeat with a load of 1 for each shard, and the signs of overload in `process`."""
    owned = (await api.get(f"{ns_path}/shards?executor={executor}")).body["shards"]
    shards = {shard["key"]: {"epoch": shard["epoch"], "load": 1.0} for shard in owned}
    response = await api.heartbeat(
        ns_path, executor, sequence, host=_host_of(executor), shards=shards, process=process
    )
    assert response.status == 200, response.raw


def _host_of(executor: str) -> str:
    """Return "h1" for "e1", and so on."""
    return executor.replace("e", "h")


async def create_namespace_with_pinned_loads(
    api: ApiClient,
    loads: Mapping[str, Mapping[str, float]],
    capacity: float | None = None,
    **balancer_policy: Any,
) -> str:
    """Pin shards to executors, which report their loads. `loads` is `{executor: {key: load}}`."""
    balancer = {"mode": "off", **balancer_policy}
    ns_path = await api.create_namespace(lease_ttl_s=300, balancer=balancer)
    fields = {} if capacity is None else {"capacity": capacity}
    await api.join(ns_path, *loads, **fields)
    pins = [{"key": key, "pin": executor} for executor, keys in loads.items() for key in keys]
    # An import creates the shards together with their pins.
    assert (await api.post(f"{ns_path}/import", {"shards": pins})).status == 200
    for executor, load_by_key in loads.items():
        shards = await build_shard_report(api, ns_path, load_by_key)
        response = await api.heartbeat(ns_path, executor, sequence=2, shards=shards, **fields)
        assert response.status == 200, response.raw
    return ns_path


async def build_shard_report(
    api: ApiClient, ns_path: str, load_by_key: Mapping[str, float]
) -> dict[str, dict[str, float]]:
    """Return a heartbeat's `shards` with these loads.

    Each shard is looked up to learn its epoch, which creates it if it is new.
    """
    report = {}
    for key, load in load_by_key.items():
        owner = await api.look_up_owner(ns_path, quote(key, safe=""))
        report[key] = {"epoch": owner["epoch"], "load": load}
    return report


def skip_balancer_warm_up(leader: Node, ns_path: str) -> None:
    """Make a pass due now. A leader would first collect loads for at least one lease."""
    namespace = leader.store.state.namespaces[namespace_name(ns_path)]
    # `current()` is the node's controller. It uses `now` only if it must create the soft state.
    balancer = leader.leader.current().soft_state(namespace, now=0.0).balancer
    # `tuning_from` is the time from which the leader trusts its loads enough for small corrections.
    balancer.next_pass_at = balancer.tuning_from = 0.0
    leader.leader.wake(namespace.info.name)


async def create_namespace_with_owned_shard(api: ApiClient) -> str:
    """Create a namespace in which e1 owns the shard "7", and return its URL path."""
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.look_up_owner(ns_path, "7")
    # The fast path accepts only a Host header that the ordinary path has seen. Prepare it for the
    # header that the requests of raw_http.py send.
    await api.get(ns_path, Host="127.0.0.1")
    return ns_path
