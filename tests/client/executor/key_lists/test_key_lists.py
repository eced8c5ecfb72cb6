"""`Executor(keys=...)` creates and ends shards to follow the user's list."""

import asyncio
import contextlib
import sqlite3

import pytest

from shard_coordinator import Executor
from shard_coordinator.executor.key_lists import listing, reports
from shard_coordinator.executor.key_lists.holds import is_mass_removal
from shard_coordinator.executor.key_lists.partial import PartialList
from shard_coordinator.executor.key_lists.source import StrictKeys
from shard_coordinator.testing import LocalCluster
from tests.client.executor.key_lists.followers import SIX, Table, follower, forever


async def test_shards_follow_a_sql_table(tmp_path):
    def query(statement):
        with contextlib.closing(sqlite3.connect(tmp_path / "db")) as database, database:
            yield from database.execute(statement)  # rows, and only in the calling thread

    list(query("CREATE TABLE tenants AS SELECT 1 AS id UNION SELECT 2"))
    async with (
        LocalCluster() as cluster,
        follower(cluster, lambda: query("SELECT id FROM tenants")) as a,
    ):
        await cluster.until(lambda: a.running().keys() == {"1", "2"}, within_s=4)
        list(query("UPDATE tenants SET id = 3 WHERE id = 1"))
        await cluster.until(lambda: "3" in a.running(), within_s=4)
        await cluster.until(lambda: cluster.owners().keys() == {"2", "3"}, within_s=7)
        assert a.running().keys() == {"2", "3"}


async def yield_keys():
    yield "a"


async def return_rows():
    return [{"id": "a"}, (None,), ("x" * 300,)]


@pytest.mark.parametrize("keys", [["a"], yield_keys, return_rows, lambda: return_rows()])  # noqa: PLW0108
async def test_ordinary_forms_of_a_list_are_accepted(keys):
    async with LocalCluster() as cluster, follower(cluster, keys) as a:
        await cluster.until(lambda: a.running().keys() == {"a"})


@pytest.mark.parametrize(("keys", "error"), [("beat", TypeError), ([""], ValueError)])
def test_a_wrong_constant_list_is_rejected(keys, error):
    with pytest.raises(error):
        Executor("127.0.0.1:1", namespace="test", name="a", keys=keys)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("rows", "problem"),
    [
        (OSError("database down"), "OSError: database down"),
        (None, "must be a list"),
        ("abc", "must be a list"),
        ([1.5], "must be a str, int or UUID"),
        ([("a", 1, "Acme")], "has 3 columns"),
        ([("a", object())], "must be comparable"),
        (set(), "6 keys such as"),
        ({"a", "b"}, "4 keys such as"),
        (set(map(str, range(20))), "6 keys such as"),  # another database
    ],
)
async def test_an_error_or_a_mass_removal_ends_nothing_and_is_reported(rows, problem, caplog):
    table = Table(SIX)
    async with LocalCluster() as cluster, follower(cluster, table) as a:
        await cluster.advance(10)
        before, table.rows = a.running(), rows
        await cluster.advance(50)
        assert before.items() <= a.running().items()
        assert problem in (await cluster.operator().executor("test", "a")).problem
        assert len([r for r in caplog.records if "keys_not_followed" in r.message]) == 1
        table.rows = a.running().keys() - {"f"}
        await cluster.until(lambda: "f" not in cluster.owners())
        assert not (await cluster.operator().executor("test", "a")).problem


@pytest.mark.parametrize("keys", [Table("a"), ["a"]])
async def test_a_mass_removal_is_still_held_after_a_restart(keys):
    async with LocalCluster() as cluster:
        await cluster.declare(*SIX)
        async with follower(cluster, keys) as a:
            await cluster.advance(60)
            assert a.running().keys() == SIX


@pytest.mark.parametrize(
    ("removed", "kept", "is_held"), [(1, 0, False), (2, 0, True), (2, 1, False), (5, 5, False)]
)
def test_small_removals_are_not_held(removed, kept, is_held):
    assert is_mass_removal(removed, kept, is_list_empty=not kept) == is_held


async def test_a_namespace_that_cannot_have_the_keys_is_reported():
    async with LocalCluster(shard_count=1) as cluster, follower(cluster, ["0", "acme"]):
        await cluster.advance(10)
        problem = (await cluster.operator().executor("test", "a")).problem
        assert "'acme' is not created" in problem
        assert "needs an open namespace" in problem


async def test_a_function_that_hangs_is_called_again():
    calls = []

    async def keys():
        calls.append(None)
        if len(calls) == 1:
            await forever()
        return ["a"]

    async with LocalCluster() as cluster, follower(cluster, keys) as a:
        await cluster.until(a.running)


async def test_a_list_from_before_a_shards_start_does_not_end_it():
    table = Table("ab")

    async def slow_read():
        rows = set(table.rows)
        await asyncio.sleep(20)
        return rows

    async with LocalCluster() as cluster, follower(cluster, slow_read) as a:
        await cluster.advance(30)
        await cluster.declare("c")  # as by a process whose replica is ahead
        epoch = (await cluster.operator().shard("test", "c")).epoch
        await cluster.advance(20)  # another read without the key has begun
        table.rows.add("c")
        await cluster.advance(100)
        assert a.running()["c"] == epoch


async def test_listed_shards_do_not_time_out_and_return_after_a_loss_of_state():
    table = Table(SIX)
    async with LocalCluster(policy={"idle_shard_ttl_s": 2}) as cluster:
        async with follower(cluster, table) as a:
            await cluster.advance(1)
            before = a.running()
            await cluster.advance(30)
            assert a.running() == before
        await cluster.forget()
        async with follower(cluster, table) as a:
            await cluster.until(lambda: a.running().keys() == SIX)


async def test_the_task_of_a_pinned_shard_goes_on_although_its_key_is_removed():
    table, runs = Table("ab"), []

    async def run(shard):
        runs.append(shard.key)
        while not shard.is_finished:  # noqa: ASYNC110
            await asyncio.sleep(0.001 if shard.key == "b" else 100)

    async with LocalCluster() as cluster, follower(cluster, table, task=run):
        await cluster.advance(1)
        await cluster.place({"b": "a"}, is_pinned=True)
        table.rows.remove("b")
        cluster.wire.latency_s = 0.1
        await cluster.until(lambda: runs.count("b") == 2)


async def test_a_partial_list_ends_only_the_shards_that_it_named():
    table = Table("ab")
    async with (
        LocalCluster() as cluster,
        follower(cluster, None) as a,
        cluster.router() as router,
    ):
        await cluster.declare(*"wxyz")
        key_list = PartialList(table, router, a._components.runner.lookups.started, lambda: a.name)
        task = asyncio.create_task(key_list.run())
        await cluster.advance(10)
        table.rows.remove("b")
        await cluster.advance(20)
        task.cancel()
        assert a.running().keys() == set("awxyz")


@pytest.mark.heavy
async def test_ten_times_the_usual_number_of_keys_start_within_seconds():
    table = Table(range(2000))
    async with LocalCluster() as cluster, follower(cluster, table), follower(cluster, table, "b"):
        await cluster.until(lambda: len(cluster.owners()) == 2000, within_s=10)


async def test_lookups_use_the_routers_token_and_heartbeats_the_executors(tmp_path):
    tokens = {}

    class Recording:
        async def request(self, method, url, *, headers, **options):
            last_segment = url.partition("?")[0].rpartition("/")[2]
            tokens[last_segment] = headers.get("Authorization")
            return await inner.request(method, url, headers=headers, **options)

        async def close(self):
            await inner.close()

    file = tmp_path / "token"
    file.write_text("of-the-router")
    async with LocalCluster() as cluster:
        inner = cluster.transport()
        options = {"token": "of-the-executor", "router_token_file": file, "transport": Recording()}
        executor = Executor(cluster.endpoints, namespace="test", name="a", keys=["k"], **options)
        executor.task(forever)
        async with executor:
            await cluster.until(executor.running)
    assert tokens["owner"] == tokens["routing"] == "Bearer of-the-router"
    assert tokens["heartbeat"] == "Bearer of-the-executor"


class Runs:
    """Creates executors, and records what their tasks do."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.starts = []  # executor and key
        self.finished = []

    def executor(self, name, keys, **options):
        async def run(shard):
            self.starts.append((name, shard.key))
            try:
                await forever()
            finally:
                if shard.is_finished:
                    self.finished.append(shard.key)

        return follower(self.cluster, keys, name, run, **options)


@pytest.mark.heavy
@pytest.mark.parametrize("policy", [{}, {"handoff": {"warmup": True}}])
async def test_two_singletons_share_a_namespace(policy):
    async with LocalCluster(policy=policy) as cluster, contextlib.AsyncExitStack() as stack:
        runs, executors = Runs(cluster), {}
        for name in ("mail1", "mail2", "beat1", "beat2"):
            executors[name] = await stack.enter_async_context(runs.executor(name, [name[:4]]))
            await cluster.advance(5)
        await cluster.elect()
        await cluster.advance(60)
        assert runs.starts == [("mail1", "mail"), ("beat1", "beat")]
        await executors["mail1"].leave()
        await cluster.until(executors["mail2"].running, within_s=1)
        await cluster.move("beat", "beat2")
        await cluster.expire("beat2")
        await cluster.until(executors["beat1"].running, within_s=1)
        assert all(name.startswith(key) for name, key in runs.starts)
        assert runs.finished == []


@pytest.mark.heavy
@pytest.mark.parametrize("page_bytes", [10, 32_768])
async def test_every_key_runs_while_lists_differ_in_a_deploy(monkeypatch, page_bytes):
    monkeypatch.setattr(reports, "_PAGE_BYTES", page_bytes)
    lists = {"old": set("abcdefghijkl"), "new": set("efghijklmnop")}
    async with LocalCluster(policy={"balancer": {"mode": "on"}}) as cluster:
        runs = Runs(cluster)
        async with runs.executor("old", Table(lists["old"])) as old:
            await cluster.advance(20)
            async with runs.executor("new", Table(lists["new"])) as new:
                await cluster.advance(200)
                assert {*old.running(), *new.running()} == lists["old"] | lists["new"]
                assert len(new.running()) >= 7
                assert [key for _, key in runs.starts if key in "abcd"] == list("abcd")
                await old.leave()
                await cluster.until(lambda: cluster.owners().keys() == lists["new"], within_s=20)
    assert all(key in lists[name] for name, key in runs.starts)


@pytest.mark.parametrize("is_cordoned", [False, True])
async def test_a_key_leaves_an_executor_that_no_longer_lists_it(is_cordoned):
    table = Table("xy")
    async with LocalCluster() as cluster:
        runs = Runs(cluster)
        async with runs.executor("a", table) as a:
            await cluster.advance(20)
            async with runs.executor("b", ["x"]) as b:
                if is_cordoned:
                    await cluster.operator().cordon_executor("test", "b", reason="test")
                table.rows.remove("x")
                await cluster.until(lambda: "x" not in a.running(), within_s=50)
                await cluster.advance(20)
                assert ("x" in b.running()) != is_cordoned
                assert bool(runs.finished) == is_cordoned
                assert runs.starts.count(("a", "x")) == 1


@pytest.mark.heavy
@pytest.mark.parametrize("offset_s", [0.0, 0.1, 1.5, 2.9])
async def test_reads_at_different_times_move_nothing(offset_s):
    table = Table(SIX)
    async with LocalCluster() as cluster:
        runs = Runs(cluster)
        async with runs.executor("a", table):
            await cluster.advance(9 + offset_s)
            async with runs.executor("b", table):
                for rows in (SIX, set(), SIX, SIX - {"f"}):
                    table.rows = rows
                    await cluster.advance(20)
                assert (len(runs.starts), runs.finished) == (6, ["f"])


@pytest.mark.heavy
@pytest.mark.parametrize("rows", [set("abcde"), set("a")], ids=["alone", "beside a hold"])
async def test_a_lookup_does_not_run_a_removed_key(rows):
    table = Table(SIX)
    async with LocalCluster() as cluster, cluster.router() as router:
        runs = Runs(cluster)
        async with runs.executor("a", table):
            for table.rows in (SIX, set("abcde"), rows):
                await cluster.advance(15)
            for _ in range(3):
                await router.lookup("f")
                await cluster.until(lambda: "f" not in cluster.owners(), within_s=7)
            assert len(runs.starts) == 6


async def test_a_declared_key_starts_or_ends_before_the_next_regular_read():
    table = Table("a")
    async with LocalCluster() as cluster, follower(cluster, table, keys_interval_s=600) as a:
        await cluster.advance(10)
        table.rows.add("b")
        await cluster.advance(100)
        assert "b" not in cluster.owners()
        await cluster.declare("b")
        await cluster.until(lambda: "b" in a.running(), within_s=0.5)
        await cluster.declare("unlisted")
        await cluster.until(lambda: "unlisted" not in cluster.owners(), within_s=5)


async def test_an_executor_that_never_got_a_list_runs_the_existing_shards():
    table = Table("")
    table.rows = OSError("database down")
    async with LocalCluster() as cluster, follower(cluster, table) as a:
        await cluster.declare(*SIX)
        assert a.running().keys() == SIX


@pytest.mark.parametrize(("keys", "running"), [(["0"], "01"), (StrictKeys("0"), "0")])
async def test_a_shard_that_cannot_end_runs_unless_the_list_is_strict(keys, running):
    async with LocalCluster(shard_count=2) as cluster, follower(cluster, keys) as a:
        await cluster.advance(45)
        assert a.running().keys() == set(running)
        problem = (await cluster.operator().executor("test", "a")).problem
        assert ("can neither move nor end" in problem) == (running == "0")


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("lists", "each_s", "running"),
    [
        (["abcd", "a", "a12345678", "a2345678"], 70, "abcd2345678"),  # a later removal
        (["abcdef", "ab", "a"], 10, "acdef"),
        (["ab", "ab123456", "ab"], 10, "ab"),  # not established
        (["ab", "ab123456", "ab"], 70, "ab123456"),
        (["a", "a123456", ""], 10, "a123456"),
        (["", "abcd", "a"], 10, "abcd"),
        (["abc", "123456", "abc"], 70, "abc"),  # another database, and back
        (["abcdef", "", "abcdef", "a"], 10, "abcdef"),
        (["abcdef", "", "a"], 10, "abcdef"),
    ],
)
async def test_a_hold_protects_the_established_keys_that_vanished_together(lists, each_s, running):
    table = Table(lists[0])
    async with LocalCluster() as cluster, follower(cluster, table) as a:
        for keys in lists:
            table.rows = set(keys)
            await cluster.advance(each_s)
        assert a.running().keys() == set(running)


async def test_held_keys_survive_a_move_and_can_be_deleted():
    table = Table(SIX)
    async with LocalCluster() as cluster, follower(cluster, table) as a:
        await cluster.advance(10)
        table.rows = {"a"}
        async with follower(cluster, table, "b") as b:
            await cluster.advance(20)
            await a.leave()
            await cluster.until(lambda: b.running().keys() == SIX, within_s=3)
            for key in "bcdef":
                await cluster.operator().retire_shard("test", key)
            await cluster.advance(40)
            await cluster.declare("b")
            await cluster.advance(10)
            assert cluster.owners().keys() == {"a"}
            assert not (await cluster.operator().executor("test", "b")).problem


async def test_an_idle_shard_is_not_touched():
    async with LocalCluster() as cluster, follower(cluster, ["k"]) as a:
        await cluster.advance(30)
        assert a.owned("k").activity.idle_s > 25


@pytest.mark.parametrize(
    ("before", "after", "updated"),
    [
        ([("a", 1), ("b", 1)], [("b", 1), ("a", 2)], {"a"}),
        ([{"id": 7, "at": None}], [{"id": 7, "at": 1.5}], {"7"}),
        ([["a", {"x": 1, "y": 2}]], [["a", {"y": 2, "x": 1}]], set()),
        ([("a", 1), ("a", 2)], [("a", 2), ("a", 1)], set()),
        ([("a", 1), ("a", 2)], [("a", 3), ("a", 1)], {"a"}),
        ([("a", float("nan"))], [("a", float("nan"))], set()),
        ({"ab": 1}, {"ab": 2}, set()),  # a dict is a list of its keys
    ],
)
async def test_versions_are_compared_by_value(before, after, updated):
    last = listing.Listing()
    await last.replace(list(before))
    assert await last.replace(list(after)) == listing.Changes(updated=updated)


async def test_a_version_that_is_changed_in_place_is_noticed():
    last, settings = listing.Listing(), {"token": "old"}
    await last.replace([("a", settings)])
    settings["token"] = "new"
    assert (await last.replace([("a", settings)])).updated == {"a"}


async def test_unchanged_rows_are_not_parsed_and_let_the_loop_run(monkeypatch):
    last = listing.Listing()
    await last.replace([{"id": number} for number in range(5000)])
    monkeypatch.delattr(listing, "key_and_version")
    task = asyncio.create_task(last.replace([{"id": number} for number in range(5000)]))
    await asyncio.sleep(0)
    assert not task.done()
    assert await task == listing.Changes()


@pytest.mark.parametrize("between", [{("a", 1), ("b", 1)}, set()], ids=["at once", "after a hold"])
async def test_a_new_version_restarts_only_its_key_and_cuts_no_job(between):
    table, log = Table([("a", 1), ("b", 1)]), []

    async def run(shard):
        log.append(f"{shard.key} starts")
        with shard.in_use():
            await asyncio.sleep(30)
            log.append(f"{shard.key} done")
        await forever()

    async with LocalCluster() as cluster, follower(cluster, table, task=run):
        for table.rows in ({("a", 1), ("b", 1)}, between, {("a", 2), ("b", 1)}):
            await cluster.advance(10)
        await cluster.advance(60)
    assert [line for line in log if line[0] == "a"] == ["a starts", "a done"] * 2
    assert log.count("b starts") == 1


@pytest.mark.heavy
@pytest.mark.parametrize("state", ["backoff", "parked", "parked by an operator"])
async def test_a_new_version_ends_a_backoff_or_an_automatic_park(state):
    table, working = Table((key, "old") for key in SIX), set()

    async def run(shard):
        if shard.key == "f" and ("f", "old") in table.rows:
            raise PermissionError("token revoked")
        working.add(shard.key)
        await forever()

    async with (
        LocalCluster(policy={"initial_hold_s": 1}) as cluster,
        cluster.router() as router,
        follower(cluster, table, "a", run, keys_interval_s=1),
        follower(cluster, table, "b", run, keys_interval_s=1),
    ):
        await cluster.advance(20)
        if state == "parked by an operator":
            await cluster.operator().drain_shard("test", "f", reason="unpaid")
        if state != "backoff":
            await cluster.until(lambda: router.is_parked("f"), within_s=600)
            await cluster.elect()
        table.rows ^= {("f", "old"), ("f", "new")}
        await cluster.advance(3)
        assert ("f" in working) == (state != "parked by an operator")


@pytest.mark.parametrize("is_outage", [False, True])
async def test_a_restart_waits_for_the_end_of_a_start_or_an_outage(is_outage):
    table, started = Table([("k", 1)]), []

    async def start(_shard):
        started.append(dict(table.rows)["k"])
        await asyncio.sleep(8)

    async def stop(_shard):
        pass

    options = {"namespace": "test", "name": "a", "keys": table, "on_start": start, "on_stop": stop}
    async with (
        LocalCluster(policy={"on_lease_loss": "continue"}) as cluster,
        Executor(cluster.endpoints, **options) as a,
    ):
        await cluster.until(lambda: started)
        if is_outage:
            cluster.down()
            await cluster.advance(20)
        table.rows = {("k", 2)}
        await cluster.advance(20)
        assert a.owned("k")
        cluster.up()
        await cluster.advance(20)
        assert started == [1, 2]


async def test_a_second_executor_gets_its_share_as_soon_as_it_has_read_its_list():
    async def keys():
        await asyncio.sleep(0.05)
        return ["acme", "globex"]

    async with (
        LocalCluster(policy={"balancer": {"mode": "on"}}) as cluster,
        follower(cluster, keys, "a") as first,
    ):
        await asyncio.sleep(0.4)
        assert len(first.running()) == 2
        async with follower(cluster, keys, "b") as second:
            await asyncio.sleep(0.6)
            assert len(second.running()) == 1
