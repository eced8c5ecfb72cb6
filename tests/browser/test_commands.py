"""The commands that the dashboard suggests do what their labels say, when pasted into a shell.

The shared `cluster` has "executor-1" and "executor-2" on "host-1", and two more on "host-2". The
shell has selected another cluster and namespace, which the commands must override.
"""

import json
import sys
from pathlib import Path

import pytest
import pytest_asyncio

from shard_coordinator import Operator
from tests.browser.cluster import NAMESPACE, cluster_with_load
from tests.browser.page import (
    BROWSER_MARKS,
    find_overflowing_elements,
    read_commands,
    read_text,
)
from tests.browser.shell import run_as_shown
from tests.ports import free_port
from tests.rig.processes import Processes

pytestmark = BROWSER_MARKS

REASON = "it's $HOME's `kernel`; -1"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    async with cluster_with_load(folder, executors=4, shards=12) as cluster:
        yield cluster


def offer(name, within="#detail"):
    return f"{within} .offer[data-key='{name}']"


async def try_offer(tab, name, within="#detail"):
    line = await tab.page.text_content(f"{offer(name, within)} code")
    elsewhere = f"https://127.0.0.1:{free_port()}"
    return await run_as_shown(line, SHARDCTL_ENDPOINTS=elsewhere, SHARDCTL_NAMESPACE="other")


async def run_offer(tab, name, within="#detail"):
    result = await try_offer(tab, name, within)
    assert result.status == 0, result.err


async def test_a_shard_is_moved_stopped_and_started_again(open_tab, cluster, save_screenshot):
    key = "route-001"
    tab = await open_tab(
        f"{cluster.nodes.urls[0]}/#ns={NAMESPACE}&shard={key}",
        permissions=["clipboard-read", "clipboard-write"],
    )
    # Nothing runs with a placeholder.
    for name, option in (("drain", "--reason"), ("move", "--to")):
        assert await tab.page.is_disabled(f"{offer(name)} button")
        assert f"Missing option '{option}'" in (await try_offer(tab, name)).err
    await save_screenshot(tab.page, "commands-shard")

    owner = (await cluster.operator.shard(NAMESPACE, key)).executor
    await tab.page.fill("#detail-reason", REASON)
    (target,) = await tab.page.select_option("#detail-target", index=1)
    assert target != owner
    await tab.page.click(f"{offer('move')} button")
    await tab.page.wait_for_selector(f"{offer('move')} button:text-is('Copied')")
    copied = await tab.page.evaluate("navigator.clipboard.readText()")
    assert copied == (await read_commands(tab))["move"]
    await run_offer(tab, "move")
    await tab.page.wait_for_selector(f"#detail dd[data-key=Owner]:text-is('{target}')")
    assert "--to" not in (await read_commands(tab))["move"]

    assert (await read_text(tab, offer("drain"))).startswith("Stop it.")
    await run_offer(tab, "drain")
    await tab.page.wait_for_selector("#detail dd[data-key=State]:text-is('parked')")
    assert (await cluster.operator.shard(NAMESPACE, key)).parked == REASON
    assert list(await read_commands(tab)) == ["inspect", "undrain"]
    await run_offer(tab, "undrain")
    await tab.page.wait_for_selector("#detail dd[data-key=Owner]:has-text('executor-')")

    await cluster.operator.pin_shard(NAMESPACE, key, target, reason="test")
    await run_offer(tab, "unpin")
    await tab.page.wait_for_selector(offer("move"))
    assert tab.errors == []


async def test_a_host_and_an_executor_are_drained_and_brought_back(
    open_tab, cluster, save_screenshot
):
    tab = await open_tab(f"{cluster.nodes.urls[0]}/#ns={NAMESPACE}&executor=executor-1")
    await tab.page.fill("#detail-reason", REASON)
    await save_screenshot(tab.page, "commands-executor")
    for drain, undrain, drained in [
        ("drain", "undrain executor", 1),
        ("drain host", "undrain host in this namespace", 2),
        ("drain host everywhere", "undrain host in all namespaces", 2),
    ]:
        await run_offer(tab, drain)
        executors = await cluster.operator.executors(NAMESPACE, host="host-1")
        assert [one.shards for one in executors if one.status == "drained"] == [0] * drained
        await tab.page.wait_for_selector(offer(undrain, "#drains"))
        await save_screenshot(tab.page, "commands-drained")
        await run_offer(tab, undrain)
        await tab.page.wait_for_selector(offer(undrain), state="detached")
    await cluster.operator.cordon_executor(NAMESPACE, "executor-1")
    await run_offer(tab, "uncordon executor")
    await tab.page.wait_for_selector("#detail dd[data-key=Status]:text-is('active')")
    await tab.page.set_viewport_size({"width": 320, "height": 800})
    assert await tab.page.locator("#detail").evaluate("one => one.scrollWidth <= one.clientWidth")
    assert tab.errors == []


async def test_the_end_of_one_of_two_drains_promises_no_shards(open_tab, cluster):
    await cluster.operator.drain_executor(NAMESPACE, "executor-3", reason="a bug")
    await cluster.operator.drain_host(NAMESPACE, "host-2", reason="a reboot")
    tab = await open_tab(f"{cluster.nodes.urls[0]}/#ns={NAMESPACE}&executor=executor-3")
    assert "unless another drain" in await read_text(tab, offer("undrain executor"))
    await run_offer(tab, "undrain executor")
    await tab.page.wait_for_selector("#detail dd[data-key=Drain]:has-text('a reboot')")
    await run_offer(tab, "undrain host in this namespace")
    await tab.page.wait_for_selector("#detail dd[data-key=Status]:text-is('active')")


async def test_a_profile_is_added_where_it_is_not_read_as_a_key(open_tab, cluster, tmp_path):
    await cluster.operator.declare_shards(NAMESPACE, ["-dash"])
    config = tmp_path / "shardctl" / "config.toml"
    config.parent.mkdir()
    config.write_text('[profiles.NAME]\noutput = "json"\n')
    tab = await open_tab(f"{cluster.nodes.urls[0]}/#ns={NAMESPACE}&shard=-dash")
    beginning = await read_text(tab, "#detail-commands > p code")
    line = (await read_commands(tab))["inspect"].replace("shardctl", beginning, 1)
    result = await run_as_shown(line, XDG_CONFIG_HOME=str(tmp_path))
    assert result.status == 0, result.err
    assert json.loads(result.out)["key"] == "-dash"


async def test_a_drain_without_executors_is_ended_from_the_list(open_tab, cluster):
    await cluster.operator.drain_zone(NAMESPACE, "-gone", reason="no dialog shows it")
    tab = await open_tab(cluster.nodes.urls[0], width=390)
    await tab.page.wait_for_selector("#drains .offer")
    assert await find_overflowing_elements(tab) == []
    await run_offer(tab, "undrain zone", "#drains")
    await tab.page.wait_for_selector("#drains-none")


@pytest.mark.usefixtures("shard_node")
async def test_commands_name_a_local_node_and_not_its_read_only_relay(open_tab, tmp_path):
    async with Operator() as operator, Processes(tmp_path) as processes:
        await operator.declare_shards("jobs", ["acme"])
        argv = [str(Path(sys.executable).with_name("shardctl")), "dashboard"]
        relay = await processes.start("relay", argv, has_output=True)
        url = (await relay.stdout.readline()).decode().strip()
        tab = await open_tab(f"{url}#ns=jobs&shard=acme")
        await tab.page.fill("#detail-reason", REASON)
        await run_offer(tab, "drain")
        assert (await operator.shard("jobs", "acme")).parked == REASON
