"""Derives requests from the route table, so that a new route is measured without being listed.

A path variable, parameter or body field gets the value that has its name. Each route is also called
with each choice and upper limit of its parameters, as a dry run, and with mistyped names.
"""

from urllib.parse import urlencode

from coordinator.api.routes import ROUTES
from tests.core.command_builders import AT_MS, NS
from tests.growth.world import host_of

VALUES = {
    "namespace": NS,
    "confirm": NS,
    "executor": "worker-0",
    "incarnation": "worker-0-1",
    "sequence": 1_000,
    "to": "worker-1",
    "host": "shared",
    "zone": "a",
    "key": "job-0",
    "keys": ["key-0", "key-2"],
    "job": "report",
    "drain": "drain-drained",
    "kind": "open",
    "policy": {"balancer": {"stop_gap": 0.05}},
    "shards": [{"key": "imported"}],
    "saved_at_ms": AT_MS,
    "above": (AT_MS // 1000 + 3600) << 20,
    "reason": "conflict",
    "force": True,
    "executors": 2,
    "asset": "main.js",
    "node": "n2",
    "api": "http://127.0.0.1:1",
}

OTHER_VALUES = {
    "executors.heartbeat": {"shards": {}},
    "executors.idle": {"count": 0},
    "routers.unreachable": {"router": "r", "unreachable": {"worker-1": "h:1"}, "reached": []},
    "executors.evict": {"executor": "worker-2", "incarnation": "worker-2-1"},
    "executors.deregister": {"executor": "worker-3", "incarnation": "worker-3-1"},
    "backup.begin_restore": {"namespace": "restored"},
    "backup.restore_records": {"namespace": "restored"},
    "backup.end_restore": {"namespace": "restored"},
}

MISTYPED = {"namespace": "servcie-1", "executor": "wroker-1", "host": host_of("snigle-1")}

MAY_BE_REFUSED = {
    "balance.now",
    "cluster.move_member",
    "cluster.remove_member",
    "cluster.transfer",
    "outages.proceed",
    "outlook.decision",
}
"""These need a healthy fleet, other nodes, a mass failure or a decision. The rest must succeed."""


def _turn(route):
    """Reads come first, while the state is as it was built, and deletions last."""
    return (
        route.method == "DELETE",
        route.operation_id == "namespaces.delete",
        route.method != "GET",
    )


def _variants(route):
    """Yield the changes to the values and to the query."""
    limits = {one.name: one.upper for one in route.parameters if one.upper}
    for parameter in route.parameters:
        if parameter.name == "dry_run":
            yield {}, {"dry_run": "true"}
            yield {"force": False}, {"dry_run": "true"}
        elif parameter.name != "consistency":
            yield from (({}, {parameter.name: choice, **limits}) for choice in parameter.choices)
    for name in route.variables[-1:]:
        yield {name: MISTYPED.get(name, "9999999")}, {}
    yield {}, limits


async def request_every_route(world):
    succeeded, responses = set(), {}
    values = VALUES | {"run": "1", "decision": "1"}
    routes = sorted(ROUTES, key=_turn)
    routes.insert(0, next(route for route in ROUTES if route.operation_id == "jobs.run"))
    for route in routes:
        name = route.operation_id
        values["event"] = max(event.id for event in world.namespace.events.kept() if event.by)
        for changes, query in _variants(route):
            given = values | OTHER_VALUES.get(name, {}) | changes
            needed = {
                one.name: str(given[one.name]).lower()
                for one in route.parameters
                if one.is_required or one.name in ("force", "executors")
            }
            fields = getattr(route.body, "__struct_fields__", ())
            body = {field: given[field] for field in fields if field in given} or None
            url = world.api.base_url + route.path.format_map(given)
            with world.meter.measure(f"{name} {urlencode(changes | query)}".strip()):
                async with world.api.session.request(
                    route.method, url, params=needed | query, json=body
                ) as response:
                    responses[name] = await response.read()
            assert response.status != 500, responses[name]
            if response.ok:
                succeeded.add(name)
        if name == "jobs.run" and response.ok:
            values["run"] = (await response.json())["id"]
    refused = {name: responses[name] for name in responses.keys() - succeeded - MAY_BE_REFUSED}
    assert not refused, f"these routes need other values: {refused}"
