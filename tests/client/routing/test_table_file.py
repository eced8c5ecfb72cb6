"""Two ways for a router to work without the coordinator: a saved table, and static hashing.

With `table_file`, a router saves its table and loads it at the next start. With `fallback_fleet`, a
map of executor names to addresses, it hashes keys that have no usable entry over those executors.
Such an owner has epoch 0.

In `TABLE`, `owners` maps a key to its executor and epoch, and `moving` to the target of its
handoff. `hashed(key, names)` is the executor that hashing picks. `cluster` is one real node that
the tests share, `namespace` is an empty open namespace of the test's own, and `operator` is a
client of that node. `router.is_stale` means that no node has recently confirmed the table.
"""

import logging
import stat

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shard_coordinator import Router
from shard_coordinator.routing.router import SAVE_EVERY_S
from shard_coordinator.routing.table import RoutingTable
from shard_coordinator.routing.table_file import read_table, write_table
from shard_coordinator.testing import LocalCluster
from shard_coordinator.wire.hashing import hashed
from shard_coordinator.wire.protocol import RoutedExecutor, RoutingAnswer
from tests.client.callback_log import CallbackLog, noop
from tests.client.transports import url_without_server
from tests.waiting import until

TABLE = RoutingAnswer(
    kind="snapshot",
    cursor="c1:7",
    executors={"e1": RoutedExecutor("10.0.0.1:1", "h1", "z1"), "e2": RoutedExecutor("10.0.0.2:1")},
    owners={"a": ("e1", 5), "b": ("e2", 6)},
    moving={"a": "e2"},
    parked=["bad"],
)
FALLBACK_FLEET = {"e1": "10.0.0.1:1", "e2": "10.0.0.2:1", "e3": "10.0.0.3:1"}


def loaded_table(**options):
    routing_table = RoutingTable(**options)
    routing_table.apply(TABLE)
    return routing_table


def test_a_table_round_trips(tmp_path):
    write_table(tmp_path / "t", "jobs", loaded_table().snapshot())
    assert read_table(tmp_path / "t", "jobs") == TABLE
    assert stat.S_IMODE((tmp_path / "t").stat().st_mode) == 0o600
    assert [path.name for path in tmp_path.iterdir()] == ["t"]


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (b"", "truncated"),
        (b"[]", "Expected `object`"),
        (b'{"format": 2, "namespace": "jobs", "table": {"kind": "snapshot", "cursor": "c:1"}}',
         "format 2"),
        (b'{"format": 1, "namespace": "mail", "table": {"kind": "snapshot", "cursor": "c:1"}}',
         "expected a snapshot of 'jobs'"),
        (b'{"format": 1, "namespace": "jobs", "table": {"kind": "delta", "cursor": "c:1"}}',
         "expected a snapshot of 'jobs'"),
        (b"[" * 100_000, "path="),  # deep nesting; any logged reason will do
    ],
)  # fmt: skip
def test_an_invalid_file_is_ignored_and_logged(tmp_path, caplog, body, reason):
    (tmp_path / "t").write_bytes(body)
    with caplog.at_level(logging.WARNING):
        assert read_table(tmp_path / "t", "jobs") is None
    assert reason in caplog.text


def test_a_missing_file_is_ignored_silently(tmp_path, caplog):
    assert read_table(tmp_path / "t", "jobs") is None
    assert caplog.text == ""


def test_a_file_that_is_too_large_is_not_read(tmp_path, monkeypatch, caplog):
    write_table(tmp_path / "t", "jobs", TABLE)
    monkeypatch.setattr("shard_coordinator.routing.table_file.BYTES_MAX", 20)
    assert read_table(tmp_path / "t", "jobs") is None
    assert "more than 20 bytes" in caplog.text


def test_a_write_that_fails_leaves_the_older_table_and_no_other_file(tmp_path):
    write_table(tmp_path / "t", "jobs", TABLE)
    # The first write cannot encode its table. The second cannot replace a folder with a file.
    with pytest.raises(TypeError):
        write_table(tmp_path / "t", "jobs", object())
    (tmp_path / "folder").mkdir()
    with pytest.raises(OSError, match="folder"):
        write_table(tmp_path / "folder", "jobs", TABLE)
    assert read_table(tmp_path / "t", "jobs") == TABLE
    assert sorted(path.name for path in tmp_path.iterdir()) == ["folder", "t"]


# Fallback fleet


def test_only_unknown_keys_fall_back_to_hashing():
    table = loaded_table(fallback_fleet=FALLBACK_FLEET)
    assert (table.owner("a").executor, table.owner("a").epoch) == ("e1", 5)
    owner = table.owner("unknown")
    expected = hashed("unknown", sorted(FALLBACK_FLEET))
    assert (owner.executor, owner.epoch, owner.address) == (expected, 0, FALLBACK_FLEET[expected])
    assert table.owner("bad") is None  # parked shards have no fallback


def test_a_key_whose_owner_is_not_in_the_fallback_fleet_is_hashed():
    # The table gives "b" to e2, which this fleet lacks. "a" is on e1 and keeps its entry.
    table = loaded_table(fallback_fleet={"e1": "10.0.0.1:1"})
    assert table.owner("b").executor == "e1"
    assert table.owner("b").epoch == 0
    assert table.owner("a").executor == "e1"
    assert table.owner("a").epoch == 5


@given(st.text(st.characters(codec="utf-8"), max_size=20), st.integers(1, 9))
def test_without_a_table_the_router_hashes_every_key(key, count):
    fleet = {f"e{number}": f"at-{number}" for number in range(count)}
    assert RoutingTable(fallback_fleet=fleet).owner(key).executor == hashed(key, sorted(fleet))


def test_an_empty_fleet_is_refused():
    with pytest.raises(ValueError, match="at least one"):
        RoutingTable(fallback_fleet={})


# With a router


@pytest.mark.asyncio(loop_scope="session")
async def test_a_router_that_starts_in_an_outage_routes_by_the_last_table(
    cluster, namespace, operator, tmp_path
):
    callback_log, path = CallbackLog(), tmp_path / "routes"
    await operator.declare_shards(namespace, ["a", "b"])
    async with (
        callback_log.new_executor(cluster.endpoints, namespace, "e1"),
        Router(cluster.endpoints, namespace=namespace, table_file=path) as router,
    ):
        await until(lambda: len(router) == 2)
        expected = router.owners()
    dead_endpoints = [url_without_server()]
    async with Router(dead_endpoints, namespace=namespace, table_file=path) as restarted:
        await restarted.ready(timeout_s=5)
        assert restarted.is_stale
        assert restarted.owners() == expected
        assert restarted.owner("a").address == "e1:80"  # the address that `new_executor` gave e1
    # When the nodes return, the table continues from its cursor and is confirmed.
    async with Router(cluster.endpoints, namespace=namespace, table_file=path) as reconnected:
        await until(lambda: not reconnected.is_stale)
        await until(lambda: len(reconnected) == 0)  # e1 left meanwhile


async def test_the_file_is_updated_and_write_errors_do_not_affect_routing(tmp_path, caplog):
    path = tmp_path / "routes"

    def is_saved():  # "test" is the default namespace of `LocalCluster`, an in-process coordinator
        return path.exists() and "a" in read_table(path, "test").owners

    async with (
        LocalCluster() as cluster,
        cluster.router(table_file=path),
        cluster.router(table_file=tmp_path / "no" / "such") as unwritable,
        cluster.executor("e1", on_start=noop, on_stop=noop),
    ):
        await cluster.declare("a")
        await cluster.until(lambda: unwritable.owner("a"))
        await cluster.until(is_saved, within_s=SAVE_EVERY_S + 1.0)
        await cluster.until(lambda: "table_file_not_written" in caplog.text)
        assert unwritable.owner("a")
