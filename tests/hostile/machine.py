"""Random sequences of executor, router, operator and forged requests to three real nodes.

This is a Hypothesis state machine. Each rule sends requests to a random node and compares the
responses with the `Model`, which it then updates. After each rule, the invariant checks a
linearizable read of the whole routing table. A rule that does not apply in the current state
returns without a request. `model.open` is the set of executors that may be given shards: those that
are alive and neither cordoned nor drained.
"""

import time
from collections import Counter
from collections.abc import Callable
from typing import Any, ClassVar
from urllib.parse import quote

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from coordinator.core.model.types import EPOCH_MAX
from tests.api.responses import ApiResponse
from tests.hostile.model import ExecutorProcess, Model, Table
from tests.hostile.world import NODES, World

SETTLED_S = 30.0
NAMES = ("e1", "e2", "e.3:x@y")
KEYS = (
    "0",
    "orders",
    "a/b",
    "..",
    "%2F",
    "a b?c#d",
    "\u043a\u043b\u044e\u0447",
    "\u202ertl",
    "\u00e9" * 128,
)
"""Keys that incorrect escaping in a path, header or log would corrupt."""

names = st.sampled_from(NAMES)
keys = st.sampled_from(KEYS)
nodes = st.integers(0, NODES - 1)
epochs = st.integers(0, EPOCH_MAX)
JUNK = st.one_of(
    st.binary(min_size=1, max_size=40).filter(lambda data: b"{" not in data),  # {} is valid
    st.sampled_from(
        [
            b"null",
            b"[]",
            b'{"incarnation":"x"}',
            b'{"incarnation":"x","sequence":1e999,"joining":true}',
            b'{"incarnation":"x","sequence":1,"joining":true,"capacity":NaN}',
            b'{"incarnation":"x","sequence":1,"joining":true,"capacity":0}',
            b'{"incarnation":"x","sequence":-1,"joining":true}',
            b'{"incarnation":"x","sequence":1,"joining":true,"shards":{"a":{"epoch":1,"load":-1}}}',
            b'{"incarnation":"x","sequence":1,"joining":true,"host":"a\\nb"}',
            b'{"incarnation":"x","sequence":1,"joining":true,"zone":"\\ud800"}',
            b'{"incarnation":"x","sequence":1,"joining":1}',
            b'{"incarnation":"x\\n","sequence":1,"joining":true}',
            b"[" * 5_000,
            b'{"keys":[1]}',
            b'{"keys":["a"],"keys":["b"]}',
            b'{"keys":["' + b"a" * 257 + b'"]}',
            b'{"reason":"a","reason":"b"}',
            b'{"to":"nobody","force":true}',
        ]
    ),
)

BODY_ROUTES = (
    ("PATCH", ""),
    ("PUT", ""),
    ("POST", "/shards"),
    ("POST", "/executors/e1/heartbeat"),
    ("POST", "/executors/e1/acks"),
    ("POST", "/executors/e1/evict"),
    ("POST", "/shards/0/pin"),
    ("POST", "/shards/0/move"),
    ("POST", "/hosts/h/cordon"),
    ("POST", "/balance/what-if"),
)


class Machine(RuleBasedStateMachine):
    """One namespace, from creation to deletion."""

    world: ClassVar[World]
    counts: ClassVar[Counter[str]] = Counter()
    on_progress: ClassVar[Callable[[int], None]] = staticmethod(lambda _: None)
    """Called with the number of completed sequences."""

    def __init__(self) -> None:
        super().__init__()
        self.model = Model()
        self.incarnations = 0
        self.path = ""
        self.router_table = Table()

    @initialize(chosen=st.lists(keys, min_size=1, max_size=6), first=st.sets(names, min_size=1))
    def begin(self, chosen: list[str], first: set[str]) -> None:
        """Create a namespace with some shards and executors."""
        self.path = self.world.namespace()
        self.declare(0, chosen)
        for name in sorted(first):
            self.start(0, name)

    def teardown(self) -> None:
        if self.path:
            self.world.forget(self.path)
        self.counts["sequences"] += 1
        type(self).on_progress(self.counts["sequences"])

    # Requests.

    def request(
        self, node: int, method: str, at: str, body: Any = None, **more: Any
    ) -> ApiResponse:
        response = self.world.request(node, method, self.path + at, body, **more)
        self.counts["requests"] += 1
        self.counts[response.reason or str(response.status)] += 1
        return response

    def table(self, node: int = 0) -> Table:
        response = self.request(node, "GET", "/routing?consistency=linearizable")
        assert response.status == 200, response.raw
        return Table().updated_by(response.body)

    def until(self, holds: Callable[[], bool], description: str) -> None:
        """Wait for the leader's background work: milliseconds, or longer on a busy machine."""
        ends_at = time.monotonic() + SETTLED_S
        while not holds():
            assert time.monotonic() < ends_at, description
            time.sleep(0.002)

    def heartbeat(
        self, node: int, name: str, process: ExecutorProcess, **fields: Any
    ) -> ApiResponse:
        body = {
            "incarnation": process.incarnation,
            "sequence": process.sequence,
            "host": f"h-{name[:2]}",
            "shards": {key: {"epoch": epoch} for key, epoch in process.held.items()},
            **fields,
        }
        return self.request(node, "POST", f"/executors/{name}/heartbeat", body)

    @staticmethod
    def shard_path(key: str) -> str:
        return f"/shards/{quote(key, safe='')}"

    # Executors.

    @rule(node=nodes, name=names)
    def start(self, node: int, name: str) -> None:
        """Start an executor. Any previous process of that name is dead."""
        before = self.model.alive.get(name)
        self.incarnations += 1
        process = ExecutorProcess(f"i-{self.incarnations}")
        proof = {} if before is None else {"predecessor_dead": before.incarnation}
        response = self.heartbeat(node, name, process, joining=True, **proof)
        assert response.status == 200, response.raw
        if before is not None:
            self.model.end(name, "superseded")
        process.term = response.body["term"]
        self.model.alive[name] = process
        self.check_status(name, response)

    @rule(node=nodes, name=names)
    def heartbeat_again(self, node: int, name: str) -> None:
        """Send the next heartbeat of a running executor."""
        process = self.model.alive.get(name)
        if process is None:
            return
        process.sequence += 1
        response = self.heartbeat(node, name, process)
        assert response.status == 200, response.raw
        process.term = response.body["term"]
        self.check_status(name, response)

    def check_status(self, name: str, response: ApiResponse) -> None:
        status = response.body["status"]
        if name in self.model.drained:
            assert status in {"draining", "drained"}
        else:
            assert status == ("cordoned" if name in self.model.cordoned else "active")
        assert response.body["not_renewed"] == []

    @rule(node=nodes, name=names)
    def follow_assignments(self, node: int, name: str) -> None:
        """Start and stop shards as assigned, and report it."""
        process = self.model.alive.get(name)
        if process is None:
            return
        entries = self.assignments(node, name, process)
        stopped = [entry for entry in entries if entry["state"] == "release"]
        process.held = {
            entry["key"]: entry["epoch"] for entry in entries if entry["state"] == "run"
        }
        response = self.acknowledge(node, name, process, released=stopped)
        assert response.status == 200, response.raw
        for entry in stopped:
            if entry["key"] in self.model.retired:
                assert self.is_gone(entry["key"]), "a retired shard stays after its stop"

    def is_gone(self, key: str) -> bool:
        return (
            self.request(0, "GET", f"{self.shard_path(key)}?consistency=linearizable").status == 404
        )

    def assignments(self, node: int, name: str, process: ExecutorProcess) -> list[dict[str, Any]]:
        response = self.request(
            node,
            "GET",
            f"/executors/{name}/assignments?incarnation={process.incarnation}&consistency=linearizable",
        )
        assert response.status == 200, response.raw
        entries: list[dict[str, Any]] = response.body["assignments"]
        return entries

    def acknowledge(
        self, node: int, name: str, process: ExecutorProcess, **fields: Any
    ) -> ApiResponse:
        claims = {
            kind: [{"key": entry["key"], "epoch": entry["epoch"]} for entry in entries]
            for kind, entries in fields.items()
        }
        body = {"incarnation": process.incarnation, **claims}
        return self.request(node, "POST", f"/executors/{name}/acks", body)

    @rule(node=nodes, name=names)
    def leave(self, node: int, name: str) -> None:
        process = self.model.alive.get(name)
        incarnation = "nobody" if process is None else process.incarnation
        response = self.request(node, "DELETE", f"/executors/{name}?incarnation={incarnation}")
        if process is None:
            assert response.status in {404, 409}
            return
        assert response.status == 204, response.raw
        self.model.end(name, "left")

    # Forged requests.

    @rule(node=nodes, name=names)
    def replay_an_old_heartbeat(self, node: int, name: str) -> None:
        process = self.model.alive.get(name)
        if process is None or process.sequence < 2:
            return
        response = self.heartbeat(
            node, name, ExecutorProcess(process.incarnation, process.sequence - 1)
        )
        if response.status == 200:  # a new leader has seen no sequence number yet
            assert response.body["term"] != process.term
            process.term = response.body["term"]
        else:
            assert response.reason == "stale_sequence"

    @rule(
        node=nodes,
        which=st.integers(0, 20),
        action=st.sampled_from(["heartbeat", "ack", "poll", "leave"]),
    )
    def send_from_a_closed_incarnation(self, node: int, which: int, action: str) -> None:
        """Every request from a closed incarnation is rejected with its close cause."""
        if not self.model.closed:
            return
        closed = sorted(self.model.closed)
        name, incarnation = closed[which % len(closed)]
        process = ExecutorProcess(incarnation, sequence=9)
        match action:
            case "heartbeat":
                response = self.heartbeat(node, name, process, joining=bool(which % 2))
            case "ack":
                response = self.acknowledge(node, name, process)
            case "poll":
                at = f"/executors/{name}/assignments?incarnation={incarnation}"
                response = self.request(node, "GET", f"{at}&consistency=linearizable")
            case _:
                if self.model.closed[name, incarnation] == "left":
                    return  # repeating this request is idempotent
                response = self.request(
                    node, "DELETE", f"/executors/{name}?incarnation={incarnation}"
                )
                assert response.reason in {"incarnation_closed", "executor_not_found"}
                return
        assert (response.status, response.reason) == (409, "incarnation_closed"), response.raw
        assert response.body["cause"] == self.model.closed[name, incarnation]

    @rule(node=nodes, name=names, key=keys, epoch=epochs)
    def claim_an_invented_epoch(self, node: int, name: str, key: str, epoch: int) -> None:
        """Reporting a shard under an invented epoch changes no ownership."""
        process = self.model.alive.get(name)
        if process is None or process.held.get(key) == epoch:
            return
        before = self.table()
        process.sequence += 1
        false_report = {"shards": {key: {"epoch": epoch, "load": 1e12}}, "last_held": {key: epoch}}
        response = self.heartbeat(node, name, process, **false_report)
        assert response.status in {200, 422}, response.raw
        self.assert_same_owners(before, self.table())

    @rule(
        node=nodes,
        name=names,
        key=keys,
        epoch=epochs,
        kind=st.sampled_from(["released", "prepared"]),
    )
    def acknowledge_an_invented_epoch(
        self, node: int, name: str, key: str, epoch: int, kind: str
    ) -> None:
        process = self.model.alive.get(name)
        before = self.table()
        if process is None or before.owners.get(key, ("", -1))[1] == epoch:
            return
        response = self.acknowledge(node, name, process, **{kind: [{"key": key, "epoch": epoch}]})
        assert response.status == 200, response.raw
        self.assert_same_owners(before, self.table())

    @rule(node=nodes, name=names, key=keys)
    def acknowledge_for_another(self, node: int, name: str, key: str) -> None:
        """Acknowledge with the correct epoch, but from an executor that is not the owner."""
        process = self.model.alive.get(name)
        before = self.table()
        owner, epoch = before.owners.get(key, (name, 0))
        if process is None or owner == name:
            return
        entry = {"key": key, "epoch": epoch}
        response = self.acknowledge(node, name, process, released=[entry], prepared=[entry])
        assert response.status == 200, response.raw
        self.assert_same_owners(before, self.table())

    def assert_same_owners(self, before: Table, after: Table) -> None:
        """Check that no owner or epoch changed."""
        for key, owned in before.owners.items():
            assert after.owners.get(key) == owned, key

    @rule(
        node=nodes,
        to=st.sampled_from(BODY_ROUTES),
        data=JUNK,
        media=st.sampled_from(["application/json"] * 4 + ["application/msgpack", "text/plain"]),
    )
    def send_junk(self, node: int, to: tuple[str, str], data: bytes, media: str) -> None:
        """Junk is rejected without a server error. `ApiClient` checks the response's schema."""
        method, at = to
        response = self.request(node, method, at, data=data, headers={"Content-Type": media})
        assert 400 <= response.status < 500, (method, at, data, response.raw)

    # Operators.

    @rule(node=nodes, chosen=st.lists(keys, min_size=1, max_size=4))
    def declare(self, node: int, chosen: list[str]) -> None:
        if self.model.retired & set(chosen):
            return  # the shard exists until its owner has stopped it
        fresh = set(chosen) - self.model.keys
        response = self.request(node, "POST", "/shards", {"keys": chosen})
        assert response.status == (201 if fresh else 200), response.raw
        assert response.body["created"] == len(fresh)
        assert response.body["existing"] == len(set(chosen)) - len(fresh)
        self.model.keys |= fresh

    @rule(node=nodes, name=names, verb=st.sampled_from(["cordon", "uncordon", "drain", "undrain"]))
    def act_on_executor(self, node: int, name: str, verb: str) -> None:
        response = self.request(node, "POST", f"/executors/{name}/{verb}", {"reason": "model"})
        is_alive = name in self.model.alive
        marked = self.model.cordoned if "cordon" in verb else self.model.drained
        if not is_alive:
            # An absent executor gets no new cordon or drain, but an earlier one may remain.
            if verb in {"cordon", "drain"} and name not in marked:
                assert response.reason == "executor_not_found", response.raw
                return
            assert response.status in {200, 202, 404}, response.raw
        elif response.reason == "would_overload":
            assert verb == "drain"
            assert not self.model.open - {name}, "others may be given its shards"
            return
        else:
            assert response.status in {200, 202}, response.raw
        if verb in {"cordon", "drain"}:
            marked.add(name)
        else:
            marked.discard(name)

    @rule(node=nodes, key=keys, verb=st.sampled_from(["drain", "undrain", "unpin"]))
    def act_on_shard(self, node: int, key: str, verb: str) -> None:
        response = self.request(node, "POST", f"{self.shard_path(key)}/{verb}", {})
        if key not in self.model.keys:
            assert response.reason == "shard_not_found", response.raw
            return
        if key in self.model.retired:
            assert response.status in {200, 202, 409}, response.raw
            return
        assert response.status in {200, 202}, response.raw
        match verb:
            case "drain":
                self.model.parked.add(key)
            case "undrain":
                self.model.parked.discard(key)
            case _:
                self.model.pins.pop(key, None)

    @rule(node=nodes, key=keys, name=names)
    def pin(self, node: int, key: str, name: str) -> None:
        response = self.request(node, "POST", f"{self.shard_path(key)}/pin", {"executor": name})
        if key not in self.model.keys:
            assert response.reason == "shard_not_found", response.raw
        elif name not in self.model.alive:
            assert response.reason == "executor_not_found", response.raw
        else:
            assert response.status in {200, 202}, response.raw
            self.model.pins[key] = name

    @rule(node=nodes, key=keys, name=names)
    def move(self, node: int, key: str, name: str) -> None:
        response = self.request(node, "POST", f"{self.shard_path(key)}/move", {"to": name})
        if key not in self.model.keys:
            assert response.reason == "shard_not_found", response.raw
        elif key in self.model.parked | self.model.retired:
            assert response.reason == "shard_parked", response.raw
        elif name not in self.model.alive:
            assert response.reason == "executor_not_found", response.raw
        elif name in self.model.open and self.model.pins.get(key, name) == name:
            assert response.status in {200, 202} or response.reason == "conflict", response.raw
        else:
            owner = self.table().owners.get(key, ("", 0))[0]
            assert response.reason == "conflict" or owner == name, response.raw

    @rule(node=nodes, key=keys)
    def retire(self, node: int, key: str) -> None:
        response = self.request(node, "DELETE", self.shard_path(key))
        if key not in self.model.keys:
            assert response.reason == "shard_not_found", response.raw
            return
        assert response.status in {202, 204}, response.raw
        self.model.parked.discard(key)
        self.model.pins.pop(key, None)
        if response.status == 204:
            self.model.keys.discard(key)
            self.model.retired.discard(key)
        else:
            self.model.retired.add(key)

    @rule(node=nodes, name=names)
    def evict(self, node: int, name: str) -> None:
        response = self.request(node, "POST", f"/executors/{name}/evict", {"force": True})
        if name not in self.model.alive:
            assert response.reason == "executor_not_found", response.raw
            return
        assert response.status == 200, response.raw
        assert response.body["evicted"]
        self.model.end(name, "evicted")

    @rule(node=nodes, other=nodes, key=keys, number=st.integers(0, 3))
    def repeat_with_idempotency_key(self, node: int, other: int, key: str, number: int) -> None:
        """A retry with the same idempotency key returns the first result, on any node."""
        if key in self.model.retired:
            return
        headers = {"Idempotency-Key": f"{self.path} {number} {key}".encode().hex()[:128]}
        first = self.request(node, "POST", "/shards", {"keys": [key]}, headers=headers)
        repeated = self.request(other, "POST", "/shards", {"keys": [key]}, headers=headers)
        assert first.status == repeated.status in {200, 201}, repeated.raw
        reused = self.request(other, "POST", "/shards", {"keys": ["x"]}, headers=headers)
        assert reused.reason == "idempotency_key_reused", reused.raw
        response = self.request(other, "GET", f"{self.shard_path(key)}?consistency=linearizable")
        if response.status == 200:  # else it was retired since the key was first used
            self.model.keys.add(key)

    @rule(node=nodes, name=names, key=keys, which=st.integers(0, 5))
    def dry_run_an_action(self, node: int, name: str, key: str, which: int) -> None:
        """A dry run causes no server error. The model is not updated, so it must change nothing."""
        at, body = (
            (f"/executors/{name}/drain", {}),
            (f"/executors/{name}/evict", {"force": True}),
            (f"{self.shard_path(key)}/drain", {}),
            (f"{self.shard_path(key)}/pin", {"executor": name}),
            ("/shards", {"keys": [key]}),
            (f"{self.shard_path(key)}/move", {"to": name}),
        )[which]
        response = self.request(node, "POST", f"{at}?dry_run=true", body)
        assert response.status == 200 or 400 <= response.status < 500, response.raw

    # Routers.

    @rule(node=nodes, key=keys)
    def look_up(self, node: int, key: str) -> None:
        at = f"{self.shard_path(key)}/owner?create=false&consistency=linearizable"
        if key in self.model.keys - self.model.parked - self.model.retired and not self.model.open:
            return  # the lookup would wait two seconds for an owner
        if self.model.pins.get(key) not in {None, *self.model.open}:
            return  # the lookup would wait here too
        response = self.request(node, "GET", at)
        if key not in self.model.keys:
            assert response.reason == "shard_not_found", response.raw
        elif key in self.model.parked:
            assert response.reason == "shard_parked" or response.status == 200, response.raw
        elif key not in self.model.retired:
            assert response.status == 200, response.raw
            assert response.body["key"] == key
            assert response.body["executor"] in self.model.alive

    @rule(node=nodes)
    def follow_routing_table(self, node: int) -> None:
        """Update a router's copy of the table. It never goes back, whichever node responds."""
        after = quote(self.router_table.cursor, safe="")
        response = self.request(node, "GET", f"/routing?after={after}")
        if response.status == 200:
            updated = self.router_table.updated_by(response.body)
            assert updated.revision >= self.router_table.revision
            self.router_table = updated
        else:
            assert response.status == 304, response.raw
        snapshot = self.table(node)
        if snapshot.cursor == self.router_table.cursor:
            assert snapshot == self.router_table

    # Invariants.

    @invariant()
    def check_table_against_model(self) -> None:
        """Drop the retired shards that are gone, then check the routing table against the model."""
        if not self.path:
            return
        for key in sorted(self.model.retired):
            if self.is_gone(key):
                self.model.keys.discard(key)
                self.model.retired.discard(key)
        self.model.check(self.table())

    @rule(node=nodes)
    def wait_until_runnable_shards_have_owners(self, node: int) -> None:
        """Every runnable shard soon has an owner, and assignments match ownership."""
        if not self.model.open:
            return
        pinned_to_closed = {
            key for key, name in self.model.pins.items() if name not in self.model.open
        }
        runnable = self.model.keys - self.model.parked - self.model.retired - pinned_to_closed
        self.until(lambda: runnable <= self.table().owners.keys(), "a shard stays without an owner")
        self.until(lambda: self.assignments_match_table(node), "sets and table differ")

    def assignments_match_table(self, node: int) -> bool:
        before = self.table(node)
        owners = {
            entry["key"]: (name, entry["epoch"])
            for name, process in self.model.alive.items()
            for entry in self.assignments(node, name, process)
            if entry["state"] != "prepare"
        }
        ending = self.model.parked | self.model.retired  # still stopping, but no longer routed
        return {key: at for key, at in owners.items() if key not in ending} == before.owners

    @rule(node=nodes, name=names)
    def empty_a_drained_executor(self, node: int, name: str) -> None:
        """A drained executor that follows its assignments soon owns no shard."""
        can_drain = name in self.model.drained and name in self.model.alive and self.model.open
        if not can_drain or name in self.model.pins.values():
            return

        def is_empty() -> bool:
            self.follow_assignments(node, name)
            return all(owner != name for owner, _ in self.table().owners.values())

        pinned_to_closed = [
            key for key, target in self.model.pins.items() if target not in self.model.open
        ]
        if not pinned_to_closed:
            self.until(is_empty, "a drained executor keeps shards")
