"""Random sequences of executor, router, operator and forged requests to three real nodes.

This is a Hypothesis state machine. Each rule sends requests to a random node and compares the
responses with the `Model`, which it then updates. After each rule, the invariant checks a
linearizable read of the whole routing table. A rule that does not apply in the current state
returns without a request.

The model has the running executors in `alive`, the cause of each closed incarnation in `closed`,
and the shards that exist in `keys`. A shard stays in `retired` until its owner has stopped it.

Executors that are alive and neither drained nor cordoned are in the model's `open_executors`. A
*forged* request is one that no correct client would send.
"""

import time
from collections import Counter
from collections.abc import Callable
from typing import Any, ClassVar
from urllib.parse import quote

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from tests.api.responses import ApiResponse
from tests.hostile.model import ExecutorProcess, Model, RoutingTable
from tests.hostile.strategies import (
    ROUTES_WITH_A_BODY,
    epochs,
    executor_names,
    invalid_bodies,
    node_indexes,
    shard_keys,
)
from tests.hostile.threaded_cluster import ThreadedCluster

WAIT_TIMEOUT_S = 30.0


class RequestMachine(RuleBasedStateMachine):
    """One namespace, from creation to deletion."""

    cluster: ClassVar[ThreadedCluster]
    counts: ClassVar[Counter[str]] = Counter()
    """The numbers of "sequences" and "requests", and of responses by error reason or status."""
    on_progress: ClassVar[Callable[[int], None]] = staticmethod(lambda _: None)
    """Called with the number of completed sequences."""

    def __init__(self) -> None:
        super().__init__()
        self.model = Model()
        self.incarnations_started = 0
        self.namespace_path = ""
        self.router_table = RoutingTable()

    @initialize(
        keys=st.lists(shard_keys, min_size=1, max_size=6),
        executors=st.sets(executor_names, min_size=1),
    )
    def create_namespace(self, keys: list[str], executors: set[str]) -> None:
        """Create a namespace with some shards and executors."""
        self.namespace_path = self.cluster.create_namespace()
        self.declare_shards(node=0, keys=keys)
        for name in sorted(executors):
            self.start_executor(node=0, name=name)

    def teardown(self) -> None:
        if self.namespace_path:
            self.cluster.delete_namespace(self.namespace_path)
        self.counts["sequences"] += 1
        type(self).on_progress(self.counts["sequences"])

    # Requests.

    def request(
        self, node: int, method: str, subpath: str, body: Any = None, **options: Any
    ) -> ApiResponse:
        response = self.cluster.request(
            node, method, self.namespace_path + subpath, body, **options
        )
        self.counts["requests"] += 1
        self.counts[response.reason or str(response.status)] += 1
        return response

    def read_table(self, node: int = 0) -> RoutingTable:
        response = self.request(node, "GET", "/routing?consistency=linearizable")
        assert response.status == 200, response.raw
        return RoutingTable().updated_by(response.body)

    def wait_until(self, condition: Callable[[], bool], description: str) -> None:
        """Wait for the leader's background work: milliseconds, or longer on a busy machine."""
        ends_at = time.monotonic() + WAIT_TIMEOUT_S
        while not condition():
            assert time.monotonic() < ends_at, description
            time.sleep(0.002)

    def send_heartbeat(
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

    @rule(node=node_indexes, name=executor_names)
    def start_executor(self, node: int, name: str) -> None:
        """Start an executor. Any previous process of that name is dead."""
        before = self.model.alive.get(name)
        self.incarnations_started += 1
        process = ExecutorProcess(f"i-{self.incarnations_started}")
        # With `predecessor_dead`, the new process need not wait for the old one's lease.
        predecessor = {} if before is None else {"predecessor_dead": before.incarnation}
        response = self.send_heartbeat(node, name, process, joining=True, **predecessor)
        assert response.status == 200, response.raw
        if before is not None:
            self.model.close_incarnation(name, "superseded")
        process.term = response.body["term"]
        self.model.alive[name] = process
        self.check_executor_status(name, response)

    @rule(node=node_indexes, name=executor_names)
    def heartbeat_again(self, node: int, name: str) -> None:
        """Send the next heartbeat of a running executor."""
        process = self.model.alive.get(name)
        if process is None:
            return
        process.sequence += 1
        response = self.send_heartbeat(node, name, process)
        assert response.status == 200, response.raw
        process.term = response.body["term"]
        self.check_executor_status(name, response)

    def check_executor_status(self, name: str, response: ApiResponse) -> None:
        status = response.body["status"]
        if name in self.model.drained:
            assert status in {"draining", "drained"}
        else:
            assert status == ("cordoned" if name in self.model.cordoned else "active")
        assert response.body["not_renewed"] == []  # no shard is left out of the lease renewal

    @rule(node=node_indexes, name=executor_names)
    def follow_assignments(self, node: int, name: str) -> None:
        """Start and stop shards as assigned, and report it."""
        process = self.model.alive.get(name)
        if process is None:
            return
        entries = self.read_assignments(node, name, process)
        stopped = [entry for entry in entries if entry["state"] == "release"]
        process.held = {
            entry["key"]: entry["epoch"] for entry in entries if entry["state"] == "run"
        }
        response = self.acknowledge(node, name, process, released=stopped)
        assert response.status == 200, response.raw
        for entry in stopped:
            if entry["key"] in self.model.retired:
                assert self.shard_is_deleted(entry["key"]), "a retired shard stays after its stop"

    def shard_is_deleted(self, key: str) -> bool:
        return (
            self.request(0, "GET", f"{self.shard_path(key)}?consistency=linearizable").status == 404
        )

    def read_assignments(
        self, node: int, name: str, process: ExecutorProcess
    ) -> list[dict[str, Any]]:
        response = self.request(
            node,
            "GET",
            f"/executors/{name}/assignments?incarnation={process.incarnation}&consistency=linearizable",
        )
        assert response.status == 200, response.raw
        entries: list[dict[str, Any]] = response.body["assignments"]
        return entries

    def acknowledge(
        self, node: int, name: str, process: ExecutorProcess, **entries_by_kind: Any
    ) -> ApiResponse:
        """Acknowledge assignments. Each keyword, such as `released`, takes a list of them."""
        acks = {
            kind: [{"key": entry["key"], "epoch": entry["epoch"]} for entry in entries]
            for kind, entries in entries_by_kind.items()
        }
        body = {"incarnation": process.incarnation, **acks}
        return self.request(node, "POST", f"/executors/{name}/acks", body)

    @rule(node=node_indexes, name=executor_names)
    def leave(self, node: int, name: str) -> None:
        process = self.model.alive.get(name)
        incarnation = "nobody" if process is None else process.incarnation
        response = self.request(node, "DELETE", f"/executors/{name}?incarnation={incarnation}")
        if process is None:
            assert response.status in {404, 409}
            return
        assert response.status == 204, response.raw
        self.model.close_incarnation(name, "left")

    # Forged requests.

    @rule(node=node_indexes, name=executor_names)
    def replay_an_old_heartbeat(self, node: int, name: str) -> None:
        process = self.model.alive.get(name)
        if process is None or process.sequence < 2:
            return
        response = self.send_heartbeat(
            node, name, ExecutorProcess(process.incarnation, process.sequence - 1)
        )
        if response.status == 200:  # a new leader has seen no sequence number yet
            assert response.body["term"] != process.term
            process.term = response.body["term"]
        else:
            assert response.reason == "stale_sequence"

    @rule(
        node=node_indexes,
        index=st.integers(0, 20),
        action=st.sampled_from(["heartbeat", "join", "ack", "poll", "leave"]),
    )
    def send_from_a_closed_incarnation(self, node: int, index: int, action: str) -> None:
        """Every request from a closed incarnation is rejected with its close cause."""
        if not self.model.closed:
            return
        closed = sorted(self.model.closed)
        name, incarnation = closed[index % len(closed)]
        process = ExecutorProcess(incarnation, sequence=9)
        match action:
            case "heartbeat" | "join":
                response = self.send_heartbeat(node, name, process, joining=action == "join")
            case "ack":
                response = self.acknowledge(node, name, process)
            case "poll":
                subpath = f"/executors/{name}/assignments?incarnation={incarnation}"
                response = self.request(node, "GET", f"{subpath}&consistency=linearizable")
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

    @rule(node=node_indexes, name=executor_names, key=shard_keys, epoch=epochs)
    def claim_an_invented_epoch(self, node: int, name: str, key: str, epoch: int) -> None:
        """Reporting a shard under an invented epoch changes no ownership."""
        process = self.model.alive.get(name)
        if process is None or process.held.get(key) == epoch:
            return
        before = self.read_table()
        process.sequence += 1
        # `last_held` reports the shards that an executor stopped when its lease expired.
        false_report = {"shards": {key: {"epoch": epoch, "load": 1e12}}, "last_held": {key: epoch}}
        response = self.send_heartbeat(node, name, process, **false_report)
        assert response.status in {200, 422}, response.raw
        self.assert_same_owners(before, self.read_table())

    @rule(
        node=node_indexes,
        name=executor_names,
        key=shard_keys,
        epoch=epochs,
        kind=st.sampled_from(["released", "prepared"]),
    )
    def acknowledge_an_invented_epoch(
        self, node: int, name: str, key: str, epoch: int, kind: str
    ) -> None:
        process = self.model.alive.get(name)
        before = self.read_table()
        is_real_epoch = key in before.owners and before.owners[key].epoch == epoch
        if process is None or is_real_epoch:
            return
        response = self.acknowledge(node, name, process, **{kind: [{"key": key, "epoch": epoch}]})
        assert response.status == 200, response.raw
        self.assert_same_owners(before, self.read_table())

    @rule(node=node_indexes, name=executor_names, key=shard_keys)
    def acknowledge_for_another(self, node: int, name: str, key: str) -> None:
        """Acknowledge with the correct epoch, but from an executor that is not the owner."""
        process = self.model.alive.get(name)
        before = self.read_table()
        owner = before.owners.get(key)
        if process is None or owner is None or owner.executor == name:
            return
        entry = {"key": key, "epoch": owner.epoch}
        response = self.acknowledge(node, name, process, released=[entry], prepared=[entry])
        assert response.status == 200, response.raw
        self.assert_same_owners(before, self.read_table())

    def assert_same_owners(self, before: RoutingTable, after: RoutingTable) -> None:
        """Check that no owner or epoch changed."""
        for key, owned in before.owners.items():
            assert after.owners.get(key) == owned, key

    @rule(
        node=node_indexes,
        route=st.sampled_from(ROUTES_WITH_A_BODY),
        data=invalid_bodies,
        # JSON is drawn most often.
        media=st.sampled_from(["application/json"] * 4 + ["application/msgpack", "text/plain"]),
    )
    def send_invalid_body(self, node: int, route: tuple[str, str], data: bytes, media: str) -> None:
        """It is rejected without a server error. `ApiClient` checks the response's schema."""
        method, subpath = route
        response = self.request(node, method, subpath, data=data, headers={"Content-Type": media})
        assert 400 <= response.status < 500, (method, subpath, data, response.raw)

    # Operators.

    @rule(node=node_indexes, keys=st.lists(shard_keys, min_size=1, max_size=4))
    def declare_shards(self, node: int, keys: list[str]) -> None:
        if self.model.retired & set(keys):
            return  # the shard exists until its owner has stopped it
        new_keys = set(keys) - self.model.keys
        response = self.request(node, "POST", "/shards", {"keys": keys})
        assert response.status == (201 if new_keys else 200), response.raw
        assert response.body["created"] == len(new_keys)
        assert response.body["existing"] == len(set(keys)) - len(new_keys)
        self.model.keys |= new_keys

    @rule(
        node=node_indexes,
        name=executor_names,
        verb=st.sampled_from(["cordon", "uncordon", "drain", "undrain"]),
    )
    def act_on_executor(self, node: int, name: str, verb: str) -> None:
        response = self.request(node, "POST", f"/executors/{name}/{verb}", {"reason": "model"})
        is_alive = name in self.model.alive
        # The executors that have the kind of mark, cordon or drain, which the verb sets or clears.
        marked = self.model.cordoned if "cordon" in verb else self.model.drained
        if not is_alive:
            # An absent executor gets no new cordon or drain, but an earlier one may remain.
            if verb in {"cordon", "drain"} and name not in marked:
                assert response.reason == "executor_not_found", response.raw
                return
            assert response.status in {200, 202, 404}, response.raw
        elif response.reason == "would_overload":
            assert verb == "drain"
            # The drain may be refused only if no other executor can take the shards.
            assert self.model.open_executors <= {name}
            return
        else:
            assert response.status in {200, 202}, response.raw
        if verb in {"cordon", "drain"}:
            marked.add(name)
        else:
            marked.discard(name)

    @rule(node=node_indexes, key=shard_keys, verb=st.sampled_from(["drain", "undrain", "unpin"]))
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

    @rule(node=node_indexes, key=shard_keys, name=executor_names)
    def pin(self, node: int, key: str, name: str) -> None:
        response = self.request(node, "POST", f"{self.shard_path(key)}/pin", {"executor": name})
        if key not in self.model.keys:
            assert response.reason == "shard_not_found", response.raw
        elif name not in self.model.alive:
            assert response.reason == "executor_not_found", response.raw
        else:
            assert response.status in {200, 202}, response.raw
            self.model.pins[key] = name

    @rule(node=node_indexes, key=shard_keys, name=executor_names)
    def move(self, node: int, key: str, name: str) -> None:
        response = self.request(node, "POST", f"{self.shard_path(key)}/move", {"to": name})
        if key not in self.model.keys:
            assert response.reason == "shard_not_found", response.raw
        elif key in self.model.parked | self.model.retired:
            assert response.reason == "shard_parked", response.raw
        elif name not in self.model.alive:
            assert response.reason == "executor_not_found", response.raw
        elif name in self.model.open_executors and self.model.pins.get(key, name) == name:
            assert response.status in {200, 202} or response.reason == "conflict", response.raw
        else:
            # The move is refused, unless the shard is already there.
            owner = self.read_table().owners.get(key)
            is_there = owner is not None and owner.executor == name
            assert response.reason == "conflict" or is_there, response.raw

    @rule(node=node_indexes, key=shard_keys)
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

    @rule(node=node_indexes, name=executor_names)
    def evict(self, node: int, name: str) -> None:
        response = self.request(node, "POST", f"/executors/{name}/evict", {"force": True})
        if name not in self.model.alive:
            assert response.reason == "executor_not_found", response.raw
            return
        assert response.status == 200, response.raw
        assert response.body["evicted"]
        self.model.close_incarnation(name, "evicted")

    @rule(node=node_indexes, other=node_indexes, key=shard_keys, number=st.integers(0, 3))
    def repeat_with_idempotency_key(self, node: int, other: int, key: str, number: int) -> None:
        """A retry with the same idempotency key returns the first result, on any node."""
        if key in self.model.retired:
            return
        # A later step with the same `number` and shard uses this idempotency key again.
        idempotency_key = f"{self.namespace_path} {number} {key}".encode().hex()[:128]
        headers = {"Idempotency-Key": idempotency_key}
        first = self.request(node, "POST", "/shards", {"keys": [key]}, headers=headers)
        repeated = self.request(other, "POST", "/shards", {"keys": [key]}, headers=headers)
        assert first.status in {200, 201}, first.raw
        assert repeated.status == first.status, repeated.raw
        reused = self.request(other, "POST", "/shards", {"keys": ["x"]}, headers=headers)
        assert reused.reason == "idempotency_key_reused", reused.raw
        response = self.request(other, "GET", f"{self.shard_path(key)}?consistency=linearizable")
        if response.status == 200:  # else it was retired since the key was first used
            self.model.keys.add(key)

    @rule(node=node_indexes, name=executor_names, key=shard_keys, data=st.data())
    def dry_run_an_action(self, node: int, name: str, key: str, data: st.DataObject) -> None:
        """A dry run causes no server error. The model is not updated, so it must change nothing."""
        actions = (
            (f"/executors/{name}/drain", {}),
            (f"/executors/{name}/evict", {"force": True}),
            (f"{self.shard_path(key)}/drain", {}),
            (f"{self.shard_path(key)}/pin", {"executor": name}),
            ("/shards", {"keys": [key]}),
            (f"{self.shard_path(key)}/move", {"to": name}),
        )
        subpath, body = data.draw(st.sampled_from(actions))
        response = self.request(node, "POST", f"{subpath}?dry_run=true", body)
        assert response.status == 200 or 400 <= response.status < 500, response.raw

    # Routers.

    @rule(node=node_indexes, key=shard_keys)
    def look_up(self, node: int, key: str) -> None:
        # `create=false` keeps the lookup from creating a missing shard.
        subpath = f"{self.shard_path(key)}/owner?create=false&consistency=linearizable"
        is_runnable = key in self.model.keys - self.model.parked - self.model.retired
        if is_runnable and not self.model.open_executors:
            return  # the lookup would wait two seconds for an owner
        if key in self.model.keys_pinned_to_closed_executors:
            return  # the lookup would wait here too
        response = self.request(node, "GET", subpath)
        if key not in self.model.keys:
            assert response.reason == "shard_not_found", response.raw
        elif key in self.model.parked:
            assert response.reason == "shard_parked" or response.status == 200, response.raw
        elif key not in self.model.retired:
            assert response.status == 200, response.raw
            assert response.body["key"] == key
            assert response.body["executor"] in self.model.alive

    @rule(node=node_indexes)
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
        snapshot = self.read_table(node)
        if snapshot.cursor == self.router_table.cursor:
            assert snapshot == self.router_table

    # Invariants.

    @invariant()
    def check_table_against_model(self) -> None:
        """Drop the retired shards that are gone, then check the routing table against the model."""
        if not self.namespace_path:
            return
        for key in sorted(self.model.retired):
            if self.shard_is_deleted(key):
                self.model.keys.discard(key)
                self.model.retired.discard(key)
        self.model.check_and_record(self.read_table())

    @rule(node=node_indexes)
    def wait_until_runnable_shards_have_owners(self, node: int) -> None:
        """Every runnable shard soon has an owner, and assignments match ownership."""
        if not self.model.open_executors:
            return
        runnable = self.model.keys - self.model.parked - self.model.retired
        runnable -= self.model.keys_pinned_to_closed_executors
        self.wait_until(
            lambda: runnable <= self.read_table().owners.keys(), "a shard stays without an owner"
        )
        self.wait_until(
            lambda: self.assignments_match_table(node), "assignments and routing table differ"
        )

    def assignments_match_table(self, node: int) -> bool:
        before = self.read_table(node)
        owners = {
            entry["key"]: (name, entry["epoch"])
            for name, process in self.model.alive.items()
            for entry in self.read_assignments(node, name, process)
            if entry["state"] != "prepare"
        }
        ending = self.model.parked | self.model.retired  # still stopping, but no longer routed
        return {key: owner for key, owner in owners.items() if key not in ending} == before.owners

    @rule(node=node_indexes, name=executor_names)
    def empty_a_drained_executor(self, node: int, name: str) -> None:
        """A drained executor that follows its assignments soon owns no shard."""
        is_draining = name in self.model.drained and name in self.model.alive
        if not is_draining or not self.model.open_executors or name in self.model.pins.values():
            return

        def is_empty() -> bool:
            self.follow_assignments(node, name)
            return all(owner != name for owner, _ in self.read_table().owners.values())

        if not self.model.keys_pinned_to_closed_executors:
            self.wait_until(is_empty, "a drained executor keeps shards")
