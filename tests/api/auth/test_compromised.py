"""What an attacker cannot do with the stolen token of one executor.

The executors `bad` and `good` share eight shards of the namespace `mine`. Each has a token of the
same name, limited to its own name and host and to a capacity of 2; `boss` is an operator's token.
The attacker has the token of `bad` and knows all names, keys and epochs. A heartbeat reports
running shards in `shards`, and stopped ones to recover in `last_held`.
"""

import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import pytest_asyncio

from coordinator.api.app import APP_CONTEXT
from coordinator.api.dispatch.route import Route
from coordinator.api.routes import ROUTES
from coordinator.core.model.types import EPOCH_MAX
from coordinator.core.ownership.trackers.strays import STRAYS_MAX
from coordinator.node import Node
from tests.api.client import ApiClient, api_client
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.responses import ApiResponse
from tests.api.tokens_file import TokensFile, write_tokens_file
from tests.claim_window import close_claim_window
from tests.waiting import until

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.long]

MINE = "/v1/namespaces/mine"
NAMESPACE_SETTINGS = """
[namespaces.mine]
kind = "open"
[namespaces.mine.policy]
initial_hold_s = 0.0
lease_ttl_s = 60.0
heartbeat_interval_s = 0.05
balancer = { mode = "off" }
[namespaces.other]
kind = "open"
"""


class Ownership(NamedTuple):
    executor: str | None
    epoch: int


@dataclass(slots=True)
class CompromisedCluster:
    """A namespace in which an honest executor and one with a stolen token each own shards."""

    node: Node
    api: ApiClient
    tokens: TokensFile
    sequence: int = 1

    async def request(self, label: str, method: str, path: str, body: Any = None) -> ApiResponse:
        return await self.api.request(method, path, body, headers=self.tokens.bearer(label))

    async def heartbeat(self, label: str, *, executor: str = "", **fields: Any) -> ApiResponse:
        """Send a heartbeat with the token `label`, by default for the executor of that name."""
        self.sequence += 1
        body = {"incarnation": f"{label}-1", "sequence": self.sequence, "host": label, **fields}
        return await self.request(
            label, "POST", f"{MINE}/executors/{executor or label}/heartbeat", body
        )

    async def ack(self, label: str, *, executor: str = "", **fields: Any) -> ApiResponse:
        """Send acknowledgements with the token `label`, by default for its own executor."""
        body = {"incarnation": f"{label}-1", **fields}
        return await self.request(label, "POST", f"{MINE}/executors/{executor or label}/acks", body)

    def owners(self) -> dict[str, Ownership]:
        shards = self.node.store.state.namespaces["mine"].shards
        return {key: Ownership(shard.executor, shard.epoch) for key, shard in shards.items()}

    def epochs_of_shards_on(self, executor: str) -> dict[str, int]:
        return {key: epoch for key, (owner, epoch) in self.owners().items() if owner == executor}


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(tmp_path: Path) -> AsyncIterator[CompromisedCluster]:
    tokens = write_tokens_file(tmp_path, boss={"role": "operator"})
    for name in ("bad", "good"):
        tokens.add(
            name, role="executor", namespaces=["mine"], executors=[name], hosts=[name],
            capacity_max=2.0,
        )  # fmt: skip
    async with contextlib.AsyncExitStack() as stack:
        (node,) = await stack.enter_async_context(
            running_nodes(*cluster_settings(extra_toml=tokens.settings_toml + NAMESPACE_SETTINGS))
        )
        api = await stack.enter_async_context(api_client(node))
        await until(lambda: "mine" in node.store.state.namespaces)
        await close_claim_window([node], "mine")
        cluster = CompromisedCluster(node, api, tokens)
        for name in ("bad", "good"):
            assert (await cluster.heartbeat(name, joining=True)).status == 200
        for key in range(8):
            path = f"{MINE}/shards/k{key}/owner"
            assert (await cluster.request("boss", "GET", path)).status == 200
        assert cluster.epochs_of_shards_on("bad")
        assert cluster.epochs_of_shards_on("good")
        yield cluster


def sample_path(route: Route, namespace: str) -> str:
    names = dict.fromkeys(route.variables, "k0") | {"namespace": namespace, "executor": "bad"}
    return route.path.format_map(names)


async def test_stolen_token_can_read_only_its_own_assignments(cluster: CompromisedCluster):
    executor_routes = {"heartbeat", "assignments", "acks"}
    for route in ROUTES:
        if "namespace" not in route.variables:
            continue
        other = await cluster.request("bad", route.method, sample_path(route, "other"))
        absent = await cluster.request("bad", route.method, sample_path(route, "absent"))
        assert other.status == absent.status == 403, route.path
        if route.method == "GET" and route.path.rpartition("/")[2] not in executor_routes:
            assert (await cluster.request("bad", "GET", sample_path(route, "mine"))).status == 403
    response = await cluster.request(
        "bad", "GET", f"{MINE}/executors/bad/assignments?incarnation=bad-1"
    )
    assert {assignment["key"] for assignment in response.body["assignments"]} == set(
        cluster.epochs_of_shards_on("bad")
    )
    # The attacker's own assignments reveal nothing about the other executor.
    assert "good" not in response.text


async def test_stolen_token_cannot_take_shards(cluster: CompromisedCluster):
    before = cluster.owners()
    good_shards = cluster.epochs_of_shards_on("good")
    with_higher_epochs = {key: epoch + 5 for key, epoch in good_shards.items()}

    # Claiming the shards of `good` is accepted as a report, but must change no owner.
    for held in (good_shards, with_higher_epochs):
        claims = {key: {"epoch": epoch, "load": 1.0} for key, epoch in held.items()}
        assert (await cluster.heartbeat("bad", shards=claims)).status == 200
        assert (await cluster.heartbeat("bad", last_held=held)).status == 200

    # Nor may acknowledgements for them: released, prepared for a handoff, or failed to start.
    stolen = [{"key": key, "epoch": epoch} for key, epoch in good_shards.items()]
    for kind in ("released", "prepared", "failed"):
        assert (await cluster.ack("bad", **{kind: stolen})).status < 500
        assert (await cluster.ack("bad", executor="good", **{kind: stolen})).reason == "forbidden"
    # Using another executor's name, or an unused one, fails too.
    for name in ("good", "fresh"):
        assert (await cluster.heartbeat("bad", executor=name, joining=True)).reason == "forbidden"
        path = f"{MINE}/executors/{name}?incarnation=good-1"
        assert (await cluster.request("bad", "DELETE", path)).reason == "forbidden"
    # Reporting that the other executor's incarnation has crashed frees none of its shards.
    false_crash_report = {"incarnation": "bad-2", "predecessor_dead": "good-1", "joining": True}
    assert (await cluster.heartbeat("bad", **false_crash_report)).status == 200
    after = cluster.owners()
    for key in good_shards:
        assert after[key] == before[key]


async def test_false_ownership_report_is_detected(cluster: CompromisedCluster):
    key, epoch = next(iter(cluster.epochs_of_shards_on("good").items()))
    held = {**cluster.epochs_of_shards_on("bad"), key: epoch}
    claims = {held_key: {"epoch": held_epoch} for held_key, held_epoch in held.items()}

    async def heartbeat_and_check_for_stray_event() -> bool:
        await cluster.heartbeat("bad", shards=claims)
        events = (await cluster.request("boss", "GET", f"{MINE}/events?limit=50")).body["events"]
        # The leader records a stray, a shard reported by a non-owner, as "held astray".
        return any(event["shard"] == key and "held_astray" in event["kind"] for event in events)

    await until(heartbeat_and_check_for_stray_event)


async def test_stolen_token_cannot_lower_or_exhaust_epochs(cluster: CompromisedCluster):
    before, next_epoch_before = cluster.owners(), cluster.node.store.state.next_epoch
    for epoch in (0, 1, EPOCH_MAX):
        claims = {key: {"epoch": epoch} for key in before}
        assert (await cluster.heartbeat("bad", shards=claims)).status < 500
        assert (await cluster.heartbeat("bad", last_held=dict.fromkeys(before, epoch))).status < 500
        acks = [{"key": key, "epoch": epoch} for key in before]
        await cluster.ack("bad", released=acks, prepared=acks, failed=acks)
    beyond = {"k0": {"epoch": EPOCH_MAX + 1}}
    assert (await cluster.heartbeat("bad", shards=beyond)).reason == "invalid"
    assert (await cluster.heartbeat("bad", shards={"k0": {"epoch": -1}})).reason == "invalid"
    for key, after in cluster.owners().items():
        assert after.epoch >= before[key].epoch
    # At most one new assignment per shard: no reported epoch has advanced the counter.
    assert cluster.node.store.state.next_epoch - next_epoch_before <= len(before)


async def test_stolen_token_cannot_exhaust_memory_with_invented_shards(cluster: CompromisedCluster):
    state = cluster.node.store.state.namespaces["mine"]
    shards = len(state.shards)

    # Reports of more invented shards than the leader tracks create nothing and stay bounded.
    for batch in range(2):
        names = [f"stray-{batch}-{number}" for number in range(STRAYS_MAX + 2_000)]
        strays = {key: {"epoch": 1, "load": 1.0} for key in names}
        assert (await cluster.heartbeat("bad", shards=strays)).status == 200
        last = dict.fromkeys(names, 1)
        assert (await cluster.heartbeat("bad", last_held=last)).status == 200
    _, soft = cluster.node.app[APP_CONTEXT].leader.view("mine")
    assert len(soft.strays) <= STRAYS_MAX
    assert soft.claims.last_held == {}, "last_held counts only during a claim window"
    assert set(soft.loads.means()) <= set(state.shards), "loads of invented shards are ignored"
    assert len(cluster.node.store.state.namespaces["mine"].shards) == shards


async def test_stolen_token_cannot_store_more_than_32_labels_or_a_long_one(
    cluster: CompromisedCluster,
):
    too_many_labels = {f"l{number}": "x" for number in range(33)}
    assert (await cluster.heartbeat("bad", labels=too_many_labels)).reason == "invalid"
    assert (await cluster.heartbeat("bad", labels={"l": "x" * 2_000})).reason == "invalid"


async def test_stolen_token_cannot_grow_the_history_of_ended_incarnations(
    cluster: CompromisedCluster, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("coordinator.core.state.namespace.CLOSED_MAX", 10)
    # Each new incarnation ends the previous one. The namespace lists ended ones in `closed`.
    for number in range(2, 40):
        await cluster.heartbeat(
            "bad", incarnation=f"bad-{number}", joining=True, predecessor_dead=f"bad-{number - 1}"
        )
    assert len(cluster.node.store.state.namespaces["mine"].closed) == 10
    assert len(cluster.node.store.state.namespaces["mine"].executors) == 2


async def test_stolen_token_cannot_hide_load(cluster: CompromisedCluster):
    owned = cluster.epochs_of_shards_on("bad")
    good_shards = {
        key: {"epoch": epoch, "load": 0.5}
        for key, epoch in cluster.epochs_of_shards_on("good").items()
    }
    await cluster.heartbeat("good", shards=good_shards)

    # `bad` omits its shard loads. They count as unmeasured, and its CPU use stays visible.
    without_loads = {key: {"epoch": epoch} for key, epoch in owned.items()}
    response = await cluster.heartbeat("bad", shards=without_loads, process={"cpu_cores": 1.9})
    assert response.status == 200
    body = (await cluster.request("boss", "GET", f"{MINE}/balance")).body
    assert body["unmeasured"] == len(owned), "a missing report is shown as unknown, not as zero"
    record = (await cluster.request("boss", "GET", f"{MINE}/executors/bad")).body
    assert record["process"]["cpu_cores"] == pytest.approx(1.9)
    assert record["shards"] == len(owned)

    # An inflated capacity or an invalid load cannot make it look idle. The token allows a capacity
    # of at most 2.
    assert (await cluster.heartbeat("bad", capacity=2.5)).reason == "forbidden"
    for capacity in (0, -1):
        assert (await cluster.heartbeat("bad", capacity=capacity)).reason == "invalid"
    key, epoch = next(iter(owned.items()))
    for load in (-1.0, 1e13):  # negative, and absurdly large
        invalid_report = {key: {"epoch": epoch, "load": load}}
        assert (await cluster.heartbeat("bad", shards=invalid_report)).reason == "invalid"
    # Shards omitted from a report are still assigned to it.
    assert (await cluster.heartbeat("bad", shards={})).status == 200
    assert set(cluster.epochs_of_shards_on("bad")) == set(owned)
