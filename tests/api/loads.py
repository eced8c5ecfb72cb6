"""Creates namespaces whose simulated executors report known loads."""

from typing import Any

from tests.api.client import ApiClient
from tests.waiting import until


async def create_uneven_namespace(api: ApiClient, **balancer: Any) -> str:
    """Create a namespace in which e1 owns k0 to k5, and e2 and e3 own one shard each.

    Every shard has a load of 1. The balancer is off unless `balancer` sets another mode.
    """
    ns_path = await api.create_namespace(balancer={"mode": "off", **balancer}, join_ramp_ratio=1.0)
    await api.join(ns_path, "e1", host="h1")
    for number in range(6):
        await api.look_up_owner(ns_path, f"k{number}")
    for name, host in (("e2", "h2"), ("e3", "h3")):
        await api.join(ns_path, name, host=host)
        await api.look_up_owner(ns_path, f"only-{name}")
    for name in ("e1", "e2", "e3"):
        await report_unit_loads(api, ns_path, name)
    return ns_path


async def report_unit_loads(
    api: ApiClient, ns_path: str, name: str, sequence: int = 2, **process: float
) -> None:
    """Send a heartbeat with a load of 1 for each of the executor's shards, and process signals."""
    listed = (await api.get(f"{ns_path}/shards?executor={name}")).body["shards"]
    shards = {item["key"]: {"epoch": item["epoch"], "load": 1.0} for item in listed}
    response = await api.heartbeat(
        ns_path, name, sequence, host=f"h{name[1]}", shards=shards, process=process or None
    )
    assert response.status == 200, response.raw


async def create_namespace_with_loads(
    api: ApiClient,
    loads: dict[str, dict[str, float]],
    capacity: float | None = None,
    **balancer: Any,
) -> str:
    """Create a namespace with the given shards and loads pinned to each executor."""
    ns_path = await api.create_namespace(lease_ttl_s=300, balancer={"mode": "off", **balancer})
    fields = {} if capacity is None else {"capacity": capacity}
    await api.join(ns_path, *loads, **fields)
    rows = [{"key": key, "pin": executor} for executor, keys in loads.items() for key in keys]
    assert (await api.post(f"{ns_path}/import", {"shards": rows})).status == 200

    async def assigned() -> Any:
        shards = (await api.get(f"{ns_path}/shards")).body["shards"]
        return all(shard["executor"] for shard in shards) and shards

    epochs = {shard["key"]: shard["epoch"] for shard in await until(assigned)}
    for executor, keys in loads.items():
        shards = {key: {"epoch": epochs[key], "load": load} for key, load in keys.items()}
        assert (
            await api.heartbeat(ns_path, executor, sequence=2, shards=shards, **fields)
        ).status == 200
    return ns_path
