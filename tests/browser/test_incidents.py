"""What an operator reads and pastes during drains, parks and failures is true, and works."""

import asyncio
import contextlib
import re
from datetime import datetime, timedelta

import pytest
import pytest_asyncio

from coordinator.core.failures.health.retries import FailedShard, Standing
from shard_coordinator import Executor
from shard_coordinator.executor.shards.failures import FailureLog
from tests.api.client import api_client, namespace_name, ready_node_and_client
from tests.api.namespaces import build_shard_report, create_namespace_with_pinned_loads
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.reported_requests import create_namespace_with_requests
from tests.api.tokens_file import write_tokens_file
from tests.browser.page import (
    BROWSER_MARKS,
    TIMEOUT_S,
    find_shard,
    read_commands,
    read_table,
    read_text,
    responses_held,
    sign_in,
    wait_for_capacity_table,
    wait_for_refresh,
    wait_until_live,
)
from tests.browser.shell import run_as_shown
from tests.waiting import until

pytestmark = BROWSER_MARKS


@pytest_asyncio.fixture(loop_scope="session")
async def site():
    async with ready_node_and_client() as (node, api):
        yield node, api


@pytest.fixture
def api(site):
    return site[1]


@pytest.fixture
def open_namespace(open_tab, api):
    async def open_at(path):
        tab = await open_tab(f"{api.base_url}/#ns={namespace_name(path)}")
        await tab.page.wait_for_selector("#status.live")
        return tab

    return open_at


async def report_running(api, path, executor, sequence, load=0.1):
    owned = (await api.get(f"{path}/shards?executor={executor}")).body["shards"]
    shards = {shard["key"]: {"epoch": shard["epoch"], "load": load} for shard in owned}
    host = executor.replace("e", "h")
    await api.heartbeat(path, executor, sequence, host=host, capacity=1.0, shards=shards)


async def create_running_fleet(api, executors=3):
    """Return a namespace in which e1, e2 and so on own four shards each, at 40 %."""
    path = await api.create_namespace(lease_ttl_s=300, balancer={"mode": "off"})
    names = [f"e{number}" for number in range(1, executors + 1)]
    for name in names:
        await api.join(path, name, host=name.replace("e", "h"), capacity=1.0)
    owners = [{"key": f"{name}-{at}", "executor": name} for name in names for at in range(4)]
    assert (await api.post(f"{path}/import", {"shards": owners})).status == 200
    await api.get_until(f"{path}/shards?state=owned", lambda body: body["total"] == len(owners))
    for name in names:
        await report_running(api, path, name, 2)
    return path


async def begin_drain_of_h1(api, executors=3):
    path = await create_running_fleet(api, executors)
    assert (await api.post(f"{path}/hosts/h1/drain", {"reason": "reboot"})).status == 202
    await api.get_until(f"{path}/shards?state=releasing", lambda body: body["total"] == 4)
    return path


async def test_the_command_to_retry_at_once_restarts_a_task_that_is_not_parked(
    site, open_namespace, monkeypatch
):
    node, api = site
    record = FailureLog.record  # the delay before each restart is made very long
    monkeypatch.setattr(FailureLog, "record", lambda *args: (record(*args)[0], 1000.0))
    path, attempts = await api.create_namespace(heartbeat_interval_s=0.2), []
    executor = Executor([api.base_url], namespace=namespace_name(path), name="e1")

    @executor.task
    async def fail(shard):
        attempts.append(shard.epoch)
        raise LookupError("no table")

    @executor.job(every=3600)
    async def report(_shard):
        """A shard with a job is never parked."""

    async with executor:
        await api.look_up_owner(path, "acme")
        await api.get_until(f"{path}/shards/acme", lambda shard: shard["failures"])
        # A real fleet takes over a minute to try the shard everywhere.
        now, (_, soft) = node.store.stats.monotonic(), node.leader.view(namespace_name(path))
        soft.failures["acme"] = FailedShard(now, now, Standing.SUSPECT, failed_everywhere=True)
        tab = await open_namespace(path)
        line = await read_text(tab, "#holds li:has-text('To retry at once') code >> nth=-1")
        await find_shard(tab, "acme")
        await tab.page.wait_for_selector("#detail .offer")
        assert (await read_commands(tab))["undrain"] == line
        result = await run_as_shown(line)
        assert (result.status, result.err) == (0, "acme is retried now\n")
        await until(lambda: len(attempts) == 2, TIMEOUT_S)


async def test_the_figures_beside_a_drain_can_all_be_true(api, open_namespace):
    path = await begin_drain_of_h1(api)
    tab = await open_namespace(path)
    await wait_for_capacity_table(tab)
    assert await read_text(tab, "#now-hottest") == "40.0 %"
    assert await read_text(tab, "#now-best_possible") == "40.0 %"
    assert "after the drain" in await read_text(tab, "#capacity-title")
    assert "Static hash after the drain" in await read_text(tab, "#chart-legend")

    await api.acknowledge_releases(path, "e1")
    await tab.page.wait_for_selector("#drains li:has-text('4 moved, 4 starting')")
    assert "4 starting" in await read_text(tab, "#tile-shards-more")
    for name in ("e2", "e3"):
        await report_running(api, path, name, 3)
    await tab.page.wait_for_selector("#tile-shards-more:not(:has-text('starting'))")
    assert "starting" not in await read_text(tab, "#drains")
    assert "4 not yet confirmed" in await read_text(tab, "#drains")


async def test_the_label_of_the_capacity_changes_together_with_its_figure(api, open_namespace):
    path = await create_running_fleet(api)
    tab = await open_namespace(path)
    await wait_for_capacity_table(tab)
    async with responses_held(tab, "**/balance/capacity") as is_requested:
        await api.post(f"{path}/hosts/h1/drain", {"reason": "reboot"})
        await tab.page.wait_for_selector("#executors .draining")
        assert "capacity 3.00" in await read_text(tab, "#capacity-text")
        assert await read_text(tab, "#capacity-scope") == ""
        await is_requested.wait()
    await tab.page.wait_for_selector("#capacity-text:has-text('capacity 2.00')")
    assert await read_text(tab, "#capacity-scope") == "after the drain"


async def test_a_tenant_between_two_attempts_has_a_readable_dialog(api, open_namespace):
    path = await api.create_namespace(lease_ttl_s=300)
    await api.join(path, "e1")
    await api.post(f"{path}/shards", {"keys": ["acme"]})
    await api.get_until(f"{path}/shards/acme", lambda shard: shard["executor"])
    tab = await open_namespace(path)

    async def as_failed(route):
        why = "it failed on e1; see `last_error` and that executor's log (`a b`)"
        shard = await (await route.fetch()).json()
        await route.fulfill(json=shard | {"why_here": why, "health": "failing"})

    await tab.page.route("**/shards/acme", as_failed)
    await find_shard(tab, "acme")
    assert "see last_error and that executor's log (`a b`)" in await read_text(
        tab, "#detail-body p"
    )


async def test_a_finished_drain_stays_finished_after_all_executors_have_left(api, open_namespace):
    path = await begin_drain_of_h1(api, executors=2)
    await api.acknowledge_releases(path, "e1")
    sequences = iter(range(3, 1000))

    async def is_ok():
        for name in ("e1", "e2"):
            await report_running(api, path, name, next(sequences))
        return (await api.get(f"{path}/drains")).body["drains"][0]["result"] == "ok"

    await until(is_ok, TIMEOUT_S)
    for name in ("e1", "e2"):
        await api.request("DELETE", f"{path}/executors/{name}?incarnation={name}-a")
    await api.get_until(f"{path}/shards?state=vacant", lambda body: body["total"] == 8)
    tab = await open_namespace(path)
    assert await read_text(tab, "#drains .badge") == "drained"
    assert "fail" not in await read_text(tab, "#drains")


async def test_a_host_of_another_namespace_is_not_called_misspelt(api, open_namespace):
    used, unused = await api.create_namespace(), await api.create_namespace()
    await api.join(used, "e1", host="host-1")
    await api.join(unused, "e2", host="host-2")
    await api.post("/v1/hosts/host-1/drain", {"reason": "reboot"})
    await api.post(f"{unused}/hosts/elsewhere/drain", {"reason": "a typo"})
    tab = await open_namespace(unused)
    assert "no executor" not in await read_text(tab, "#drains li:has-text('reboot')")
    line = await read_text(tab, "#drains li:has-text('a typo') p code")
    result = await run_as_shown(line)
    assert result.status == 0
    assert "host-2" in result.out
    line = await read_text(tab, "#drains li:has-text('reboot') .offer code >> nth=0")
    assert (await run_as_shown(line)).warnings == []


async def test_parks_are_listed_with_their_latest_reason_and_expiry(api, open_namespace):
    path = await api.create_namespace()
    await api.post(f"{path}/shards", {"keys": ["acme"]})
    await api.post(f"{path}/shards/acme/drain", {"reason": "unpaid", "expires_in_s": 60})
    await api.post(f"{path}/shards/bolt/drain", {"reason": "<b>abuse</b>", "create": True})
    again = await api.post(f"{path}/shards/acme/drain", {"reason": "audit", "expires_in_s": 600})
    end = datetime.fromisoformat(again.body["parked_until"]).astimezone().strftime("%H:%M:%S")
    by = (await api.get(f"{path}/events")).body["events"][-1]["by"]
    tab = await open_namespace(path)
    await tab.page.wait_for_selector("#parked tr", timeout=20_000)
    acme, bolt = (await read_table(tab, "parked")).values()
    assert (acme["Parked by"], acme["Reason"], acme["Until"][-8:]) == (by, "audit", end)
    assert [*bolt.values()] == ["bolt", by, "<b>abuse</b>", "it is undrained"]
    await tab.page.select_option("#events-kind", "actions")
    assert re.search(f"audit · until .*{end}", await read_text(tab, "#events"))

    await api.post(f"{path}/shards/acme/drain", {"reason": "done", "expires_in_s": 1})
    await tab.page.wait_for_selector("#events tr:has-text('shard unparked'):has-text('expired')")
    await api.post(f"{path}/shards/bolt/undrain")
    await tab.page.wait_for_selector("#parked-card", state="hidden")
    assert tab.errors == []


async def test_a_frequent_job_runs_next_in_the_future_and_a_parked_one_never(api, open_namespace):
    path, runs = await api.create_namespace(), []
    executor = Executor([api.base_url], namespace=namespace_name(path), name="e1")

    @executor.job(every=1)
    async def poll(shard):
        runs.append(shard.key)

    async with executor:
        await api.post(f"{path}/shards", {"keys": ["acme", "bolt"]})
        await until(lambda: runs.count("acme") > 4 and "bolt" in runs, TIMEOUT_S)
        await api.post(f"{path}/shards/bolt/drain", {"reason": "unpaid"})
        await api.get_until(f"{path}/shards/bolt", lambda shard: shard["state"] == "parked")
        before = datetime.now().astimezone() - timedelta(milliseconds=1)
        (job,) = (await api.get(f"{path}/shards/acme")).body["jobs"]
        assert datetime.fromisoformat(job["next_run"]) > before
        tab = await open_namespace(path)
        await find_shard(tab, "bolt")
        await tab.page.wait_for_selector("#job-states tr")
        assert (await read_table(tab, "job-states"))["poll"]["Next run"] == "–"  # noqa: RUF001


@pytest.mark.parametrize(
    ("errors", "listed"),
    [
        (["no table acme", "no table bolt"], {"no table acme": "acme", "no table bolt": "bolt"}),
        (["state 40001", "state 23505"], {"state 40001": "acme", "state 23505": "bolt"}),
        ([f"job 1000{at} failed" for at in range(4)], {"job <id> failed": "acme\nbolt\ncore"}),
    ],
)
async def test_no_shard_is_listed_under_the_error_of_another(api, open_namespace, errors, listed):
    by_key = dict(zip(["acme", "bolt", "core", "dyna"], errors, strict=False))
    loads = dict.fromkeys(by_key, 0.1)
    path = await create_namespace_with_pinned_loads(api, {"e1": loads})
    failing = {key: {"count": 4, "for_s": 9, "error": error} for key, error in by_key.items()}
    shards = await build_shard_report(api, path, loads)
    await api.heartbeat(path, "e1", 3, shards=shards, failing=failing)
    table = await read_table(await open_namespace(path), "failing")
    assert {error: row["Examples"] for error, row in table.items()} == listed


async def test_slow_and_failing_shards_are_listed_beside_their_executors(
    api, open_namespace, save_screenshot
):
    tab = await open_namespace(await create_namespace_with_requests(api))
    await save_screenshot(tab.page, "requests")
    assert [[*row.values()] for row in (await read_table(tab, "requests")).values()] == [
        ["bolt", "e1", "1.00", "30 (50 %)", "1.00 ms", "2.00 ms", "LookupError: <b>no table</b>"],
        ["acme", "e1", "1.00", "0", "800 ms", "2.00 ms", ""],
        ["dyna", "e2", "1.00", "0", "300 ms", "300 ms", ""],
    ]
    executors = await read_table(tab, "executors")
    assert (executors["e1"]["Latency"], executors["e2"]["Median shard"]) == ("100 ms", "300 ms")
    assert executors["e3"]["Failed"] == "–"  # noqa: RUF001
    await find_shard(tab, "core")
    await tab.page.wait_for_selector("#detail dd:has-text('not among')")
    assert "10.0 per second, 30 errors (5.0 %), mean 100 ms" in await read_text(tab, "#detail")
    assert tab.errors == []


async def test_rows_with_equal_loads_keep_their_places(api, open_namespace):
    # The leader lists 100 of these shards.
    loads = {name: {f"{name}-{at:02}": 0.01 for at in range(60)} for name in ("e1", "e2")}
    path = await create_namespace_with_pinned_loads(api, loads, capacity=1.0)
    shards = await build_shard_report(api, path, loads["e2"])
    tab = await open_namespace(path)
    await wait_until_live(tab)

    async def read_order():
        tables = [[*await read_table(tab, name)] for name in ("executors", "heaviest")]
        return *tables, await read_text(tab, "#map-names")

    before = await read_order()
    for at, shard in enumerate(shards.values()):
        shard["load"] += (at + 1) * 1e-13
    await api.heartbeat(path, "e2", 3, shards=shards, capacity=1.0)
    await api.get_until(f"{path}/balance/placement", lambda body: body["hottest_executor"] == "e2")
    await wait_for_refresh(tab)
    assert await read_order() == before


async def test_a_revoked_token_is_no_fault_of_the_node(open_tab, tmp_path):
    tokens = write_tokens_file(tmp_path, viewer={"role": "viewer"}, former={"role": "viewer"})
    former = tokens.bearer("former")
    settings = cluster_settings(extra_toml=tokens.settings_toml)
    async with running_nodes(*settings) as (node,), api_client(node) as api:
        tokens.revoke("former")

        async def is_rejected():
            return (await api.get("/v1/cluster", **former)).status == 401

        await until(is_rejected, TIMEOUT_S)
        tab = await open_tab(api.base_url)
        await sign_in(tab, tokens["viewer"])
        await tab.page.wait_for_selector("#nodes td:has-text('still use')")
        await tab.page.wait_for_selector("#empty")
        assert "no faults" in await read_text(tab, "#nodes")
        assert await tab.page.is_hidden("#banner")


async def test_after_a_freeze_the_banner_names_the_node_that_took_over(open_tab):
    extra = "\n[namespaces.flights]\nkind = 'open'\n"
    async with running_nodes(*cluster_settings(count=3, extra_toml=extra)) as nodes:
        url = nodes[0].settings.api_url
        tab = await open_tab(url)
        await tab.page.wait_for_selector("#status.live")
        async with contextlib.AsyncExitStack() as stack:
            # The status of the cluster is the last to arrive from the other node.
            await stack.enter_async_context(responses_held(tab, "**/v1/cluster"))
            await tab.page.route(f"{url}/v1/namespaces/**", lambda route: route.abort())
            banner = await tab.page.wait_for_selector("#banner:has-text('Switched')")
            texts = await asyncio.gather(banner.inner_text(), read_text(tab, "#status"))
        assert texts[0].endswith("Switched to n2.")
        assert "n1" not in texts[1]
