"""The dashboard while handoffs wait for running work: nothing looks empty or moved too early."""

import asyncio
import contextlib
import re
from collections import defaultdict

import pytest
import pytest_asyncio

from coordinator.core.queries.conditions.table import CONDITIONS
from coordinator.core.queries.holds import remedy
from shard_coordinator import Executor, Operator
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tokens_file import write_tokens_file
from tests.browser.cluster import POLICY
from tests.browser.page import (
    BROWSER_MARKS,
    TIMEOUT_S,
    read_commands,
    read_table,
    read_text,
    sign_in,
    wait_for_refresh,
    wait_until_live,
)
from tests.browser.shell import run_as_shown
from tests.waiting import until

pytestmark = BROWSER_MARKS

KEYS = ["a", "b", "c"]
LEASE = {"lease_ttl_s": POLICY["lease_ttl_s"]}


class Site:
    """A node on which "old", on host "h1", runs three shards of a namespace, and "new" none."""

    def __init__(self, url, tokens, operator, stack):
        self.url, self.tokens, self.operator, self._stack = url, tokens, operator, stack
        self.work_ends = defaultdict(asyncio.Event)
        """By namespace. Until it is set, the shards of "old" are in a block."""

    async def add(self, namespace):
        async def start(shard):
            shard.set_load(0.1)
            blocks.append(asyncio.create_task(work(shard)))

        async def work(shard):
            with shard.in_use():
                await self.work_ends[namespace].wait()

        async def is_claim_window_closed():
            return not (await self.operator.namespace(namespace)).recovering

        blocks = []
        await self.operator.create_namespace(
            namespace, kind="open", policy=POLICY | {"lease_ttl_s": 2.0}
        )
        await until(is_claim_window_closed, TIMEOUT_S)  # it lasts one lease
        await self.operator.change_policy(namespace, LEASE)
        await self.join(namespace, "old", "h1", start)
        await self.operator.declare_shards(namespace, KEYS)
        await until(lambda: len(blocks) == len(KEYS), TIMEOUT_S)
        await self.join(namespace, "new", "h2", lambda shard: shard.set_load(0.1))
        self._stack.callback(self.work_ends[namespace].set)

    async def join(self, namespace, name, host, on_start):
        executor = Executor(
            self.url,
            namespace=namespace,
            name=name,
            host=host,
            token=self.tokens["admin"],
            on_start=on_start,
            on_stop=lambda _: None,
            finish_timeout_s=600.0,
            leave_timeout_s=1.0,  # the last one has no successor to wait for
        )
        await self._stack.enter_async_context(executor)

    async def table(self, command):
        """The table of executors that a `shardctl` command prints: [executor][heading]."""
        line = f"shardctl --endpoints {self.url} -n flights {command}"
        result = await run_as_shown(line, SHARDCTL_TOKEN=self.tokens["admin"])
        titles = next(row for row in result.rows if row[:1] == ["EXECUTOR"])
        return {row[0]: dict(zip(titles, row, strict=False)) for row in result.rows if row}

    async def open(self, open_tab, label="admin"):
        tab = await open_tab(f"{self.url}/#ns=flights")
        await sign_in(tab, self.tokens[label])
        await wait_until_live(tab)
        return tab


@pytest_asyncio.fixture(loop_scope="session")
async def site(tmp_path):
    tokens = write_tokens_file(
        tmp_path,
        admin={"role": "operator"},
        team={"role": "operator", "namespaces": ["flights"]},
        one={"role": "viewer", "namespaces": ["flights"]},
        both={"role": "viewer", "namespaces": ["flights", "hotels"]},
    )
    async with contextlib.AsyncExitStack() as stack:
        nodes = running_nodes(*cluster_settings(extra_toml=tokens.settings_toml))
        (node,) = await stack.enter_async_context(nodes)
        url = node.settings.api_url
        operator = await stack.enter_async_context(Operator(url, token=tokens["admin"]))
        site = Site(url, tokens, operator, stack)
        await site.add("flights")
        yield site


async def test_a_draining_executor_has_its_shards_until_they_have_left(
    site, open_tab, save_screenshot
):
    tab = await site.open(open_tab)
    await site.operator.drain_host("flights", "h1", reason="a reboot")
    await tab.page.wait_for_selector("#tile-shards-more:has-text('3 moving')")
    rows = await read_table(tab, "executors")
    assert (rows["old"]["Shards"], rows["new"]["Shards"]) == ("3 (3 leaving)", "0 (3 arriving)")
    await until(lambda: has_mean_load(tab, "old", "0.300"), TIMEOUT_S)
    assert [row["Executor"] for row in (await read_table(tab, "heaviest")).values()] == ["old"] * 3
    await tab.page.focus("#map")
    await tab.page.keyboard.press("ArrowUp")
    assert "old — utilisation 30.0 %, 3 shards" in await read_text(tab, "#map-readout")
    await save_screenshot(tab.page, "draining-executor")
    await tab.page.click("#executors button:text-is('old')")
    assert await read_text(tab, "#detail dd[data-key='Mean load']") == "0.300 of 1.00"
    assert sorted(await tab.page.locator("#detail-heaviest button").all_inner_texts()) == KEYS

    site.work_ends["flights"].set()
    await tab.page.wait_for_selector("#executors .badge.drained")
    rows = await read_table(tab, "executors")
    assert rows["old"]["Shards"] == "0"
    assert tab.errors_except("401") == []


async def has_mean_load(tab, executor, text):
    return (await read_table(tab, "executors"))[executor]["Mean load"] == text


@pytest.mark.parametrize("token", ["admin", "both", "one"])
async def test_a_drained_host_names_what_it_runs_in_other_namespaces(
    site, open_tab, save_screenshot, token
):
    await site.add("hotels")
    site.work_ends["flights"].set()
    line = f"shardctl --endpoints {site.url} executor drain --host h1 --all-namespaces --reason os"
    result = await run_as_shown(line, SHARDCTL_TOKEN=site.tokens["admin"])
    assert result.status == 0, result.err
    tab = await site.open(open_tab, token)
    await tab.page.wait_for_selector("#drains .badge:text-matches('^drained')")
    assert (await read_text(tab, "#drains .badge")).startswith("drained in this namespace")
    text = await read_text(tab, "#drains")
    assert ("hotels (3 shards, draining)" in text) == ("hotels" in text) == (token != "one")
    assert ("Your token may not see all namespaces" in text) == (token != "admin")
    await save_screenshot(tab.page, f"drained-here-{token}")
    await tab.page.click("#executors button:text-is('old')")
    assert await read_text(tab, "#detail .elsewhere") == await read_text(tab, "#drains .elsewhere")

    site.work_ends["hotels"].set()
    await tab.page.wait_for_selector("#drains li:not(:has-text('hotels'))")
    is_known_empty = await tab.page.locator("#drains .badge.partial").count() == 0
    assert is_known_empty == (token == "admin")


async def test_a_withdrawn_move_is_not_the_last_move(site, open_tab):
    tab = await site.open(open_tab)
    await site.operator.move_shard("flights", "a", to="new", reason="test")
    await tab.page.wait_for_selector("#events td:text-is('handoff started')")
    await site.operator.cordon_executor("flights", "new")
    await tab.page.wait_for_selector("#events td:text-is('handoff aborted')")
    await wait_for_refresh(tab)
    assert await read_text(tab, "#tile-move-more") == "none recorded"

    site.work_ends["flights"].set()
    await site.operator.uncordon_executor("flights", "new")
    await site.operator.move_shard("flights", "b", to="new", reason="test")
    await tab.page.wait_for_selector("#tile-move-more:text-is('b: old → new')")


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([("shards_placed", None, "e1")], None),
        ([("start_failed", "e1", None), ("shards_placed", None, "e2")], ["e1", "e2"]),
        ([("start_failed", "e1", None), ("shards_placed", None, "e1")], None),
        ([("reservation_ended", "e1", None)], ["e1", None]),
    ],
)
async def test_changes_of_owner_without_a_handoff(open_tab, events, expected):
    log = [
        {"kind": kind, "shard": "a", "executor": executor, "target": target, "count": 1}
        for kind, executor, target in events
    ]
    async with running_nodes(*cluster_settings()) as (node,):
        tab = await open_tab(node.settings.api_url)
        move = await tab.page.evaluate(
            "async log => (await import('./assets/events.js')).findLastMove(log)", log
        )
    assert (move and [move["executor"], move["target"]]) == expected


async def test_all_figures_count_a_moving_shard_at_its_owner(site, open_tab, save_screenshot):
    tab = await site.open(open_tab)
    await until(lambda: has_mean_load(tab, "old", "0.300"), TIMEOUT_S)
    await site.operator.drain_host("flights", "h1", reason="a reboot")
    await tab.page.wait_for_selector("#tile-shards-more:has-text('3 moving')")
    assert await read_text(tab, "#tile-spread") == "100 %"
    figures = [await read_text(tab, f"#now-{name}") for name in ("hottest", "mean", "coldest")]
    assert figures == ["30.0 %", "15.0 %", "0 %"]

    # The chart also has the cluster's own samples.
    async def has_sample_of_the_drain():
        response = await tab.page.wait_for_event("response", lambda one: "/series" in one.url)
        return any(point["coldest"] > 0 for point in (await response.json())["points"])

    await until(has_sample_of_the_drain, TIMEOUT_S)
    await wait_for_refresh(tab)
    line = await tab.page.get_attribute("#chart .line.coldest", "d")
    assert len({point.split()[1] for point in re.split("[ML]", line)[-4:] if point}) == 1
    await save_screenshot(tab.page, "figures-of-a-drain")

    executors = await site.table("executor list")
    assert [executors["old"][title] for title in ("SHARDS", "LOAD", "USED")] == ["3", "0.3", "30%"]
    assert [executors["new"][title] for title in ("SHARDS", "LOAD", "USED")] == ["0", "0", "0%"]
    new = await site.table("balance status")
    assert (new["new"]["SHARDS"], new["new"]["USED"]) == ("3", "30%")
    assert (await site.operator.executor("flights", "old")).load == 0  # as in earlier releases


async def test_events_give_the_reason_of_an_aborted_and_of_a_finished_move(site, open_tab):
    tab = await site.open(open_tab)
    await site.operator.drain_host("flights", "h1", reason="a reboot")
    await tab.page.wait_for_selector("#drains:has-text('waiting for')")
    await site.operator.undrain_host("flights", "h1")
    assert "its owner was undrained" in await read_text(tab, why_of("handoff aborted"))
    site.work_ends["flights"].set()
    await site.operator.move_shard("flights", "a", to="new", reason="test")
    assert await read_text(tab, why_of("handoff finished")) == "operator"


def why_of(kind):
    return f"#events tr:has(td:text-is('{kind}')) td.why"


async def test_a_finished_drain_stays_finished_while_its_shards_move_on(site, open_tab):
    site.work_ends["flights"].set()
    tab = await site.open(open_tab)
    await site.operator.drain_host("flights", "h1", reason="a reboot")
    await tab.page.wait_for_selector("#drains li:has-text('3 moved') .badge:text-is('drained')")
    may_start = asyncio.Event()
    await site.join("flights", "slow", "h3", lambda _: may_start.wait())
    try:
        await site.operator.drain_host("flights", "h2", reason="a reboot")
        await tab.page.wait_for_selector("#drains li:has-text('host h2'):has-text('3 starting')")
        assert await read_text(tab, "#drains li:has-text('host h1') .badge") == "drained"
    finally:
        may_start.set()


@pytest.mark.parametrize("token", ["admin", "team"])
async def test_every_offered_command_works_with_the_readers_token(site, open_tab, token):
    tab = await site.open(open_tab, token)

    async def run_offers(within="#detail"):
        offers = await read_commands(tab, within)
        for line in offers.values():
            # The drains and moves would wait for the blocks, and change what the others may do.
            changes = not re.search(" (inspect|show|list) ", line)
            line = line.replace(" --wait", "") + " --dry-run" * changes  # noqa: PLW2901
            result = await run_as_shown(line, SHARDCTL_TOKEN=site.tokens[token])
            assert result.status == 0, (line, result.err)
        return offers.keys()

    async def open_dialog(subject):
        await tab.page.goto(f"{site.url}/#ns=flights&{subject}")
        await tab.page.fill("#detail-reason", "a test")

    await open_dialog("executor=old")
    everywhere = {"drain host everywhere"} if token == "admin" else set()
    assert await run_offers() == {"show", "shards", "drain", "drain host", *everywhere}
    await open_dialog("shard=a")
    await tab.page.select_option("#detail-target", "new")
    assert await run_offers() == {"inspect", "move", "drain"}

    await site.operator.drain_host("flights", "h1", reason="a reboot")
    await tab.page.wait_for_selector("#detail dd[data-key='Next owner']")
    await tab.page.wait_for_selector("#drains li")
    assert await run_offers() == {"inspect", "drain"}
    assert len(await run_offers("#drains")) == 1 + len(everywhere)

    # No other executor could take the shards of the last one that is in service.
    site.work_ends["flights"].set()
    await tab.page.wait_for_selector("#executors .badge.drained")
    await open_dialog("executor=new")
    assert await run_offers() == {"show", "shards"}


async def test_every_command_of_a_hold_that_names_its_subject_runs(site):
    drain = await site.operator.drain_host("flights", "h0", reason="a reboot")
    names = {"KEY": "a", "EXECUTOR": "new", "NAME": "old", "ID": drain.id, "TEXT": "a test"}
    lines = {
        line
        for row in CONDITIONS
        for reason, text in row.remedies.items()
        # Jobs and messages have tests of their own, with a job or a database.
        if re.search(" (KEY|NAME|ID)", text) and not re.search("JOB|--database", text)
        for line in re.findall("`(shardctl .*?)`", remedy("flights", reason, names))
    }
    assert len(lines) > 8
    for line in sorted(lines, key=lambda line: ("executor drain" in line, " move " not in line)):
        variables = {"SHARDCTL_TOKEN": site.tokens["admin"], "SHARDCTL_ENDPOINTS": site.url}
        if "balance now" not in line:  # the balancer is off
            result = await run_as_shown(line, **variables)
            assert result.status == 0, (line, result.err)
