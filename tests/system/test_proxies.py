"""Tests the example configurations in configs/proxy with real nginx and HAProxy.

Only addresses and paths are replaced. The `site` fixture puts three in-process nodes behind the
proxy, under the path prefix /shards. Their certificates come from the manual's commands. Clients
are created without endpoints or a token, because the fixture sets those in the environment.
"""

import asyncio
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
from collections.abc import Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import NamedTuple
from urllib.parse import urljoin, urlsplit

import aiohttp
import pytest
from msgspec.structs import replace

from coordinator.api.dispatch.pipeline import Pipeline
from coordinator.api.server.throttle import STRIKES_MAX
from coordinator.config.settings import load_settings
from coordinator.node import Node
from shard_coordinator import Executor, LeaseState, Operator, Router, errors
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tokens_file import write_tokens_file
from tests.claim_window import close_claim_window
from tests.client.callback_log import noop
from tests.client.cli_run import run_shardctl
from tests.dns import StubDns
from tests.ports import free_port
from tests.rig.deployed_nodes import DeployedNodes
from tests.rig.owner_proxy import HAPROXY
from tests.system.doc_scripts import documented_script, run_script
from tests.system.proxies import configure_proxy, make_certificate
from tests.waiting import until

pytestmark = pytest.mark.long

POLICY = {"lease_ttl_s": 4, "heartbeat_interval_s": 0.5, "initial_hold_s": 0}


class Site(NamedTuple):
    url: str
    """The proxy's URL, including the path prefix."""
    nodes: list[Node]
    anonymous_session: Callable[..., aiohttp.ClientSession]


def new_executor(**options):
    return Executor(
        namespace="jobs", name="e", on_start=noop, on_stop=noop, leave_timeout_s=0.2, **options
    )


@pytest.fixture(scope="module", params=["nginx", "haproxy"])
def proxy(request):
    return request.param


@pytest.fixture(scope="module")
def cluster_folder(proxy, tmp_path_factory):
    script = documented_script("deployment.md", "TLS and tokens", containing=" init ")
    script = f"{script.strip()} --name 127.0.0.1\n"  # where the nodes reach each other
    if proxy == "nginx":
        script += documented_script("deployment.md", "Behind a proxy", containing="cert renew")
    folder = tmp_path_factory.mktemp(proxy)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(run_script(script, folder))
    return folder / "cluster"


def with_certificate(settings, cluster_folder):
    files = {"api_ca": "api-ca.pem", "api_certificate": "api.pem", "api_key": "api.key"}
    paths = {key: str(cluster_folder / settings.node.name / name) for key, name in files.items()}
    return replace(settings, security=replace(settings.security, **paths))


@pytest.fixture
async def site(proxy, cluster_folder, tmp_path, monkeypatch):
    """Three nodes behind a proxy. Clients find it through the environment."""
    program = shutil.which(proxy, path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip(f"{proxy} is not installed")
    make_certificate(tmp_path)
    ca_file = str(tmp_path / "proxy.pem")  # self-signed
    shutil.copy(cluster_folder / "clients" / "api-ca.pem", tmp_path)
    tokens = write_tokens_file(tmp_path, admin={"role": "operator"})
    # The first key belongs to [api]. The tokens' settings begin the section [security].
    extra_toml = f'trusted_proxies = ["127.0.0.1"]\n{tokens.settings_toml}'
    settings = cluster_settings(count=3, extra_toml=extra_toml)
    settings = [with_certificate(one, cluster_folder) for one in settings]
    address, tls = f"127.0.0.1:{free_port()}", ssl.create_default_context(cafile=ca_file)
    url = f"https://{address}/shards"
    monkeypatch.setenv("SHARDCTL_ENDPOINTS", url)
    monkeypatch.setenv("SHARDCTL_CA_FILE", ca_file)
    monkeypatch.setenv("SHARDCTL_TOKEN", tokens["admin"])
    monkeypatch.delenv("SHARDCTL_TOKEN_FILE", raising=False)

    def anonymous_session(source="127.0.0.1"):
        """Return an HTTP session without a token that connects from this loopback address."""
        connector = aiohttp.TCPConnector(ssl=tls, local_addr=(source, 0))
        return aiohttp.ClientSession(connector=connector)

    async def is_ready():
        with suppress(aiohttp.ClientError):
            async with anonymous_session() as session, session.get(f"{url}/readyz") as response:
                return response.ok

    async with running_nodes(*settings) as nodes:
        await until(lambda: all(node.store.state.cluster_id for node in nodes))
        arguments = configure_proxy(proxy, tmp_path, address, settings)
        with subprocess.Popen([program, *arguments]) as process:  # noqa: ASYNC220 - returns at once
            try:
                await until(is_ready)
                async with Operator() as operator:
                    await operator.create_namespace(
                        "jobs", policy=POLICY | {"on_lease_loss": "continue"}
                    )
                await close_claim_window(nodes, "jobs")
                yield Site(url=url, nodes=nodes, anonymous_session=anonymous_session)
            finally:
                process.kill()


async def test_the_kit_and_the_dashboard_work_under_a_prefix(site: Site):
    async with new_executor() as executor, Router(namespace="jobs") as router:
        # Keys with slashes and other reserved characters pass through the proxy unchanged.
        for key in ("plain", "a/b//c", "50% ü?#"):
            assert (await router.lookup(key)).key == key
        await until(lambda: len(router) == len(executor.running()) == 3)
        check = await asyncio.to_thread(run_shardctl, "cluster", "check")
        assert check.out.startswith("OK: 3 nodes")
    async with site.anonymous_session() as session, session.get(site.url) as page:
        # The dashboard's links to its assets resolve under the prefix.
        assets = re.findall(r'(?:src|href)="([^"]*assets/[^"]+)"', await page.text())
        assert assets
        for asset in assets:
            async with session.head(urljoin(str(page.url), asset)) as response:
                assert response.status == 200


@pytest.mark.parametrize("stopped", [1, 2, 3])
async def test_the_other_two_nodes_serve_when_one_stops(site: Site, stopped):
    reached = set()

    async def has_reached_both():
        with suppress(errors.Unavailable):
            reached.add((await operator.cluster()).node)
        return len(reached) == 2

    async with Operator() as operator, Router(namespace="jobs") as router:
        await site.nodes[stopped - 1].stop()
        await until(has_reached_both, within_s=30)
        async with new_executor() as executor:
            await router.lookup("a")
            await until(lambda: "a" in executor.running())


@asynccontextmanager
async def second_proxy(proxy, site, tmp_path, lost):
    """Run a proxy at 127.0.0.2 that has outdated addresses for the nodes in `lost`."""
    folder, port = tmp_path / "second", urlsplit(site.url).port
    folder.mkdir()
    for name in ("proxy.pem", "proxy.pem.key", "api-ca.pem"):
        shutil.copy(tmp_path / name, folder)
    settings = [
        replace(one, api=replace(one.api, bind=f"127.0.0.1:{free_port()}"))
        if one.node.name in lost
        else one
        for one in (node.settings for node in site.nodes)
    ]

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.2", port)) == 0

    arguments = configure_proxy(proxy, folder, f"127.0.0.2:{port}", settings)
    program = shutil.which(proxy, path=f"{os.environ['PATH']}:/usr/sbin")
    with subprocess.Popen([program, *arguments]) as process:  # noqa: ASYNC220 - returns at once
        try:
            await until(is_listening)
            yield
        finally:
            process.kill()


@pytest.mark.parametrize("ips", [["127.0.0.1"], ["127.0.0.2", "127.0.0.1"]], ids=["moved", "both"])
async def test_a_worker_leaves_a_proxy_that_reaches_no_node(
    site: Site, proxy, tmp_path, monkeypatch, caplog, *, ips
):
    dns = StubDns(monkeypatch)
    dns.records["shards.example"] = "127.0.0.2"
    monkeypatch.setenv("SHARDCTL_ENDPOINTS", site.url.replace("127.0.0.1", "shards.example"))

    async def change_name():
        await until(lambda: "from a proxy" in caplog.text)
        dns.records["shards.example"] = ips

    async with (
        second_proxy(proxy, site, tmp_path, {"n1", "n2", "n3"}),
        asyncio.TaskGroup() as group,
    ):
        group.create_task(change_name())
        async with new_executor() as executor, Router(namespace="jobs") as router:
            await router.lookup("a", timeout_s=30)
            await until(lambda: "a" in executor.running())


@pytest.mark.skipif(not all(map(shutil.which, ["curl", "jq"])), reason="needs curl and jq")
async def test_the_manuals_check_passes_only_at_a_proxy_that_reaches_the_new_node(
    site: Site, proxy, tmp_path
):
    script = documented_script("deployment.md", "Recover from failures", containing="PROXY_IP")
    script = "n=0; sleep() { ((++n < TRIES)) || { echo gave up; exit; }; }\n" + script
    (tmp_path / "token").write_text(os.environ["SHARDCTL_TOKEN"] + "\n")
    url = site.url.replace("127.0.0.1", "shards.example").rstrip("/") + "/"  # as in the manual
    environ = {"SHARDCTL_ENDPOINTS": url, "SHARDCTL_TOKEN_FILE": "token", "no_proxy": "*"}
    async with second_proxy(proxy, site, tmp_path, {"n3"}):
        outdated = await run_script(script, tmp_path, PROXY_IP="127.0.0.2", TRIES="9", **environ)
        current = await run_script(script, tmp_path, PROXY_IP="127.0.0.1", TRIES="200", **environ)
    assert outdated.endswith("false\ngave up\n")
    assert current.endswith("true\n")


async def test_heartbeats_go_straight_to_each_leader_and_count_as_no_errors(site: Site):
    def count(status):
        route = "/v1/namespaces/{namespace}/executors/{executor}/heartbeat"
        return {node: node.store.stats.responses[route, status] for node in site.nodes}

    async def only_the_leader_gets_heartbeats():
        before, errors_before = count(200), count(503)
        # These take longer than nginx skips a follower.
        await until(lambda: sum(count(200).values()) >= sum(before.values()) + 14, within_s=30)
        leads = [node.leader.is_leading for node, now in count(200).items() if now > before[node]]
        return leads == [True] and count(503) == errors_before

    async with new_executor(), Operator() as operator:
        await until(only_the_leader_gets_heartbeats, within_s=25)
        await operator.transfer_leadership()
        await until(only_the_leader_gets_heartbeats, within_s=25)


async def test_one_client_without_a_token_does_not_throttle_the_others(site: Site, caplog):
    """Nodes must count rejections against the forwarded client address, not the proxy's."""
    async with site.anonymous_session(source="127.0.0.2") as session:
        # Each of the three nodes throttles an address after `STRIKES_MAX` rejections in a minute.
        # The ten extra requests per node are a margin.
        for _ in range(3 * (STRIKES_MAX + 10)):
            async with session.get(f"{site.url}/v1/cluster") as response:
                await response.read()
        assert response.status == 429
    async with (
        site.anonymous_session(source="127.0.0.3") as other,
        other.get(f"{site.url}/v1/cluster") as response,
    ):
        assert response.status == 401  # rejected, but not throttled
    # The log names the real client. `address_suspect` would mean that the proxy was throttled.
    assert "who=127.0.0.2" in caplog.text
    assert "address_suspect" not in caplog.text


async def test_a_write_whose_response_is_lost_has_an_unknown_outcome(site: Site, monkeypatch):
    add_headers = Pipeline._add_common_headers

    def drop_response(self, request, response):
        """Cut the node's connection to the proxy after it has applied a PUT."""
        add_headers(self, request, response)
        if request.method == "PUT" and "X-Forwarded-For" in request.headers:
            request.transport.abort()

    monkeypatch.setattr(Pipeline, "_add_common_headers", drop_response)
    async with Operator(timeout_s=1.5) as operator:
        with pytest.raises(errors.OutcomeUnknown):
            await operator.create_namespace("applied")
    # The write did take effect, so reporting a definite failure would have been wrong.
    await until(lambda: "applied" in site.nodes[0].store.state.namespaces)


@pytest.mark.parametrize("surviving_role", ["leader", "follower", None])
async def test_shards_continue_without_a_quorum(site: Site, surviving_role):
    """All nodes stop, except one with the role `surviving_role`.

    "jobs" has `on_lease_loss = "continue"`, so the executor keeps its shards after its lease ends.
    """
    states = set()
    async with (
        new_executor(on_lease=states.add) as executor,
        Router(namespace="jobs") as router,
    ):
        await router.lookup("a")
        await until(lambda: executor.running() and executor.lease_state is LeaseState.CONNECTED)
        states.clear()  # on a busy machine, the lease can lapse during the start
        surviving = next(
            (node for node in site.nodes if node.consensus.status().role == surviving_role), None
        )
        await asyncio.gather(*(node.stop() for node in site.nodes if node is not surviving))
        await until(lambda: states & {LeaseState.CONTINUED, LeaseState.LOST})
        assert executor.lease_state is LeaseState.CONTINUED
        assert "a" in executor.running()
        # The router also notices that its table is no longer kept current.
        await until(lambda: router.is_stale)


@pytest.mark.timeout(120)
@pytest.mark.skipif(not shutil.which(HAPROXY), reason="haproxy is not installed")
async def test_haproxy_ends_a_request_that_waits_at_a_frozen_node(tmp_path, processes):
    nodes, address = DeployedNodes(tmp_path, processes), f"127.0.0.1:{free_port()}"
    tls = ssl.create_default_context(cafile=make_certificate(tmp_path))
    shutil.copy(nodes.ca_file, tmp_path / "api-ca.pem")
    settings = [load_settings(nodes.write_config(name), {}) for name in nodes.names]
    *options, file = configure_proxy("haproxy", tmp_path, address, settings)
    file.write_text(re.sub(r"n\d\.example", "localhost", file.read_text()))
    reached = set()

    async def request():
        async with session.get(f"https://{address}/shards/v1/cluster", ssl=tls) as response:
            if response.ok:
                reached.add((await response.json())["node"])

    async def has_reached_every_node():
        with suppress(aiohttp.ClientError):
            await request()
        return len(reached) == 3

    async with AsyncExitStack() as stack:
        session = await stack.enter_async_context(aiohttp.ClientSession(headers=nodes.headers))
        stack.push_async_callback(nodes.close_connections)
        await nodes.start_all()
        await processes.start("haproxy", [HAPROXY, *options, str(file)])
        await until(has_reached_every_node)
        os.kill(nodes.pid(await nodes.wait_for_leader()), signal.SIGSTOP)
        async with asyncio.timeout(30):  # the proxy's own timeout is 310 s
            for _ in nodes.names:
                await has_reached_every_node()
