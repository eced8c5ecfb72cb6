"""Runs the curl script of docs/draining.md, which drains a host in all namespaces."""

import asyncio
import contextlib
import os

import pytest

from shard_coordinator import Operator
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tokens_file import write_tokens_file
from tests.client.callback_log import CallbackLog
from tests.system.doc_scripts import documented_script
from tests.waiting import until

SCRIPT = documented_script("draining.md", "Drain a host with curl", containing="curl")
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

    async def start_script(self, *arguments, node=0):
        return await start_script(*arguments, API=self.nodes.endpoints[node])


async def start_script(*arguments, **variables):
    return await asyncio.create_subprocess_exec(
        *("timeout", "100", "bash", "-c", SCRIPT, "drain.sh", *arguments),
        env={**os.environ, **variables},
        stdout=asyncio.subprocess.PIPE,
    )


async def result_of(script):
    output, _ = await script.communicate()
    return script.returncode, output.decode().splitlines()[-1]


@pytest.fixture
async def site(three_nodes):
    async with (
        Operator(three_nodes.endpoints, timeout_s=60) as operator,
        contextlib.AsyncExitStack() as stack,
    ):
        site = Site(three_nodes, operator, stack)
        await site.start()
        yield site


async def test_it_waits_through_a_change_of_leader_until_the_host_is_empty(site):
    await site.operator.pin_shard("orders", "orders-1", "a", reason="test")
    script = await site.start_script("host-a")
    await script.stdout.readuntil(b'"state":"blocked"')
    await site.operator.transfer_leadership()
    await script.stdout.readuntil(b'"state":"blocked"')
    await site.operator.unpin_shard("orders", "orders-1")
    assert (await result_of(script))[0] == 0
    assert site.saved == ["billing-1", "orders-1"]
    for node in (1, 2):  # it can be repeated, through any node
        assert (await result_of(await site.start_script("host-a", node=node)))[0] == 0


async def test_a_misspelt_host_is_not_reported_as_empty(site):
    assert await result_of(await site.start_script("host-z")) == (1, "host-z has no executors")


async def test_a_failed_save_fails_the_script_until_the_loss_is_accepted(site):
    site.can_save = False
    status, line = await result_of(await site.start_script("host-a"))
    site.can_save = True
    assert status == 7
    assert "stop_failed" in line
    assert (await result_of(await site.start_script("host-a")))[0] == 7
    assert (await result_of(await site.start_script("host-a", "--accept-loss")))[0] == 0
    assert site.saved[-1] == "orders-1"


async def test_a_token_that_sees_only_some_namespaces_is_refused(tmp_path):
    tokens = write_tokens_file(
        tmp_path, all={"role": "operator"}, one={"role": "operator", "namespaces": ["billing"]}
    )
    namespace = '[namespaces.billing]\nkind = "open"\n'
    (settings,) = cluster_settings(extra_toml=tokens.settings_toml + namespace)
    async with running_nodes(settings) as (node,):
        await until(lambda: "billing" in node.store.state.namespaces)
        url = f"http://{settings.api.bind}/"
        for label, reason in [("one", "covers all namespaces"), ("all", "has no executors")]:
            status, line = await result_of(await start_script("a", API=url, TOKEN=tokens[label]))
            assert status == 1
            assert reason in line
