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


class ReportingFleet:
    """Executors with 15 tenants each, such as "e1-00", whose requests take 6 ms unless stated."""

    def __init__(self, api, path, hosts):
        self.api, self.path, self.hosts, self._sequence = api, path, hosts, 10

    @classmethod
    async def create(cls, api, hosts=None):
        hosts = hosts or {"e1": "h1", "e2": "h2", "e3": "h3"}
        path = await api.create_namespace(lease_ttl_s=300, balancer={"mode": "off"})
        for name, host in hosts.items():
            await api.join(path, name, host=host)
        pins = [{"key": key, "pin": name} for name in hosts for key in tenants(name)]
        assert (await api.post(f"{path}/import", {"shards": pins})).status == 200
        return cls(api, path, hosts)

    async def report(self, figures=None):
        """`figures` has those of some keys, or of all other keys of an executor."""
        self._sequence += 1
        figures = figures or {}
        for name, host in self.hosts.items():
            usual = figures.get(name, recent(60, 0.006))
            requests = report_of({key: figures.get(key, usual) for key in tenants(name)})
            shards = await build_shard_report(
                self.api, self.path, dict.fromkeys(tenants(name), 0.1)
            )
            response = await self.api.heartbeat(
                self.path, name, self._sequence, host=host, shards=shards, requests=requests
            )
            assert response.status == 200, response.raw


def tenants(executor):
    return [f"{executor}-{number:02}" for number in range(15)]


def report_of(by_key):
    means = {key: one["total_s"] / one["timed"] for key, one in by_key.items()}
    errors = {key: one["errors"] for key, one in by_key.items() if one.get("errors")}
    listed = [key for each in (means, errors) for key in sorted(each, key=each.get)[-10:]]
    fields = {field for one in by_key.values() for field in one} - {"error", "max_s"}
    total = {field: sum(one.get(field, 0) for one in by_key.values()) for field in fields}
    return {
        "window_s": 60,
        "recent": total | {"max_s": max(one["max_s"] for one in by_key.values())},
        "median_shard_s": sorted(means.values())[len(means) // 2],
        "shards": {key: by_key[key] for key in listed},
    }
