"""A namespace whose simulated executors report requests."""

from tests.api.namespaces import build_shard_report, create_namespace_with_pinned_loads

LOADS = {"e1": {"acme": 0.1, "bolt": 0.1, "core": 0.1}, "e2": {"dyna": 0.1}, "e3": {"idle": 0.1}}


def recent(count, mean_s, **fields):
    return {"count": count, "timed": count, "total_s": count * mean_s, "max_s": mean_s, **fields}


REPORTS = {
    "e1": {
        "recent": recent(600, 0.1, errors=30),
        "median_shard_s": 0.002,
        "shards": {
            "acme": recent(60, 0.8),
            "bolt": recent(60, 0.001, errors=30, error="LookupError:\n<b>no table</b>"),
            "dyna": recent(60, 9.0, errors=60),  # it has moved to e2
        },
        "methods": {"POST": {"count": 900, "errors": 31, "timed": 900, "total_s": 90.0}},
    },
    "e2": {"recent": recent(60, 0.3), "median_shard_s": 0.3, "shards": {"dyna": recent(60, 0.3)}},
}


async def create_namespace_with_requests(api):
    """The shard "acme" is slow, "bolt" fails, all of e2 is slow, and e3 has no requests."""
    path = await create_namespace_with_pinned_loads(api, LOADS)
    for name, report in REPORTS.items():
        shards = await build_shard_report(api, path, LOADS[name])
        requests = {"window_s": 60, **report}
        response = await api.heartbeat(path, name, 3, shards=shards, requests=requests)
        assert response.status == 200, response.raw
    return path
