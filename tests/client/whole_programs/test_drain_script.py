"""Runs both scripts for a rolling maintenance in docs/draining.md against real nodes."""

import asyncio
import contextlib
import os
import sys
from pathlib import Path

import pytest
from aiohttp import web

from shard_coordinator import Operator
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tokens_file import write_tokens_file
from tests.client.callback_log import CallbackLog
from tests.client.scripted import scripted_server
from tests.docs.pages import ROOT
from tests.system.doc_scripts import documented_script
from tests.waiting import until

POLICY = {
    "lease_ttl_s": 60.0,
    "heartbeat_interval_s": 0.2,
    "initial_hold_s": 0.0,
    "balancer": {"mode": "off"},
}

pytestmark = pytest.mark.long


class Site:
    """`host-a` runs the shards of two namespaces, and has no executor in a third."""

    def __init__(self, nodes, operator, stack):
        self.nodes, self.operator, self._stack = nodes, operator, stack
        self.saved, self.can_save = [], True

    async def start(self):
        for namespace in ("billing", "idle", "orders"):
            await self.operator.create_namespace(namespace, policy=POLICY)
            await self.nodes.close_claim_window(namespace)
        for namespace in ("billing", "orders"):
            log, endpoints = CallbackLog(), self.nodes.endpoints
            await self.operator.declare_shards(namespace, [f"{namespace}-1"])
            await self._stack.enter_async_context(
                log.new_executor(endpoints, namespace, "a", on_stop=self._save)
            )
            await until(lambda log=log: log.calls)
            await self._stack.enter_async_context(log.new_executor(endpoints, namespace, "b"))

    async def _save(self, shard):
        if not self.can_save:
            raise OSError("the disk is full")
        self.saved.append(shard.key)


@pytest.fixture(params=["curl", "shardctl"])
def start_script(request, tmp_path):
    if request.param == "curl":
        script = (ROOT / "configs/maintain-hosts.sh").read_text()
    else:
        section = "Maintain one host after another"
        script = documented_script("draining.md", section, containing="shardctl")

    async def start(url, *hosts, token=""):
        variables = {"API": url, "SHARDCTL_ENDPOINTS": url, "TOKEN": token, "SHARDCTL_TOKEN": token}
        variables["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        text = f'maintain() {{ echo "maintaining $1"; }}\n{script}'
        return await asyncio.create_subprocess_exec(
            *("timeout", "100", "bash", "-c", text, "script", *hosts),
            cwd=tmp_path,
            env=os.environ | variables,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )

    return start


async def result_of(script):
    output, _ = await script.communicate()
    return script.returncode, output.decode()


@pytest.fixture
async def site(three_nodes):
    async with (
        Operator(three_nodes.endpoints, timeout_s=60) as operator,
        contextlib.AsyncExitStack() as stack,
    ):
        site = Site(three_nodes, operator, stack)
        await site.start()
        yield site


async def test_it_waits_through_a_change_of_leader_and_finishes(site, start_script):
    await site.operator.pin_shard("orders", "orders-1", "a", reason="test")
    script = await start_script(site.nodes.endpoints[0], "host-a", "host-b")
    await until(lambda: site.saved)
    await site.operator.transfer_leadership()
    await site.operator.unpin_shard("orders", "orders-1")
    status, output = await result_of(script)
    assert (status, output.count("maintaining")) == (0, 2), output
    assert site.saved == ["billing-1", "orders-1"]
    for namespace in ("billing", "idle", "orders"):
        assert await site.operator.drains(namespace) == []


@pytest.mark.parametrize(
    ("host", "error"), [("hots-a", "did you mean 'host-a'"), ("host-a", "state may be lost")]
)
async def test_a_misspelt_host_or_a_failed_save_stops_it(site, start_script, host, error):
    site.can_save = False
    for url in site.nodes.endpoints[:2]:  # at least one is a follower's
        status, output = await result_of(await start_script(url, host, "host-b"))
        assert status != 0
        assert error in output
        assert "maintaining" not in output
    site.can_save = True


async def test_a_token_that_sees_only_some_namespaces_is_refused(tmp_path, start_script):
    tokens = write_tokens_file(
        tmp_path, all={"role": "operator"}, one={"role": "operator", "namespaces": ["billing"]}
    )
    namespace = '[namespaces.billing]\nkind = "open"\n'
    (settings,) = cluster_settings(extra_toml=tokens.settings_toml + namespace)
    async with running_nodes(settings) as (node,):
        await until(lambda: "billing" in node.store.state.namespaces)
        url = f"http://{settings.api.bind}/"
        for label, reason in [("one", "all namespaces"), ("all", "no executor is known")]:
            status, output = await result_of(await start_script(url, "a", token=tokens[label]))
            assert status != 0
            assert reason in output


async def test_a_proxys_empty_200_stops_it(start_script):
    async with scripted_server(lambda _: web.Response()) as proxy:
        status, output = await result_of(await start_script(proxy.url, "host-a"))
    assert status != 0
    assert "status 200" in output
    assert "maintaining" not in output
