"""The deployment of docs/web/web-deployment.md heals by itself, and loses no acknowledged write.

The tests share one `Site`, with default settings. Each first repairs what the last one broke. Times
are recorded as properties, and checked only against limits that a busy machine meets too. Set
OUTAGE_S for a longer outage.
"""

import asyncio
import contextlib
import functools
import itertools
import math
import os
import time

import aiohttp
import pytest
import pytest_asyncio

from shard_coordinator import shard_for
from tests.system.network import needs_network_namespaces
from tests.system.web_site import (
    HOSTS,
    NAMESPACE,
    NODES,
    Server,
    Site,
    eventually,
    page_script,
    pod_spec,
    running_site,
)
from tests.system.web_traffic import SHARD_COUNT, running_traffic
from tests.waiting import until

OUTAGE_S = float(os.environ.get("OUTAGE_S", "20"))  # two leases
LEASE_S = 10
SLACK = 2
"""How many times its usual limit a step may take on a busy machine."""
PRIVATE_PORTS = "7100-7103"

pytestmark = [
    needs_network_namespaces,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(400 + OUTAGE_S),
]
slow = pytest.mark.slow


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_site(tmp_path_factory):
    async with running_site(tmp_path_factory.mktemp("site")) as site:
        yield site


@pytest.fixture
def site(shared_site: Site):
    """The site, with empty logs that are shown if the test fails."""
    logs = [shared_site.folder / f"{name}.log" for name in (*HOSTS, *NODES, "lb")]
    for log in logs:
        log.write_text("")
    yield shared_site
    for log in logs:
        print(f"--- {log.name}\n{log.read_text()[-5000:]}")  # noqa: T201


@pytest.fixture
def record(record_property):
    """Records a measurement, and returns it."""

    def record(name, value):
        record_property(name, round(value, 1))
        return value

    return record


async def owners(site: Site, keys):
    views = [await site.operator.shard(NAMESPACE, shard_for(key, SHARD_COUNT)) for key in keys]
    return {key: view.executor for key, view in zip(keys, views, strict=True)}


async def until_moved(site: Site, traffic, prefix):
    """Wait until the keys of the workers with this prefix have other owners."""
    keys = [key for key, worker in traffic.owners.items() if worker.startswith(prefix)]

    async def have_moved():
        return all(
            new and not new.startswith(prefix) for new in (await owners(site, keys)).values()
        )

    await eventually(have_moved)


def count_in_logs(site: Site, event):
    return sum(site.servers.read_log(host).count(event) for host in HOSTS)


async def test_the_page_installs_a_service(site: Site):
    await site.arrange()
    await eventually(lambda: is_assigning(site))
    output = await site.run(page_script("Start the web hosts", "curl"))
    assert '{"count":1}' in output
    assert all(f"{host}-{number}" in output for host in HOSTS for number in (0, 1))


async def test_the_application_knows_that_its_client_used_https(site: Site):
    await site.arrange()
    url = "https://lb.example/login/"
    async with site.http.get(url, ssl=site.tls, allow_redirects=False) as response:
        assert response.headers["location"] == "https://lb.example/login"


async def is_assigning(site: Site):
    return not (await site.operator.namespace(NAMESPACE)).recovering


# Firewalls between workers.


def block(site: Site, sources, targets, ports=PRIVATE_PORTS):
    for source, target in itertools.product(sources, targets):
        if source != target:
            site.network.block_ports(source, target, ports)


async def cut_off_workers(site: Site):
    return {one.executor for one in await site.operator.executors(NAMESPACE) if one.cordon}


async def check_healing(site: Site, traffic, record, broken):
    """Call this just after a fault that affects the workers in `broken`."""
    blocked_at = time.monotonic()
    assert "web1" in await eventually(lambda: warnings(site))
    assert record("warned_s", time.monotonic() - blocked_at) < 15 * SLACK
    for worker in broken:
        await until_moved(site, traffic, worker)
    # A request that waits for the move succeeds too, so this is not only about errors.
    await traffic.recovery(time.monotonic())
    slow_ends = [one.ended_at for one in traffic.requests if one.ended_at - one.sent_at > 3]
    ends = [blocked_at, *slow_ends, *(one.ended_at for one in traffic.failures())]
    assert (
        record("recovered_s", max(end for end in ends if end < math.inf) - blocked_at) < 30 * SLACK
    )
    record("failed", len(traffic.failures()))
    assert await cut_off_workers(site) == broken
    healthy = {key: worker for key, worker in traffic.owners.items() if worker not in broken}
    assert await owners(site, healthy) == healthy


async def warnings(site: Site):
    holds = await site.operator.holds()
    return " ".join(hold.message for hold in holds if hold.kind == "unreachable")


async def check_repair(site: Site, traffic, record):
    failures, repaired_at = traffic.failures(), time.monotonic()
    site.network.heal()

    async def has_returned():
        is_clear = not await cut_off_workers(site) and not await warnings(site)
        return is_clear and await site.balanced_hosts() == set(HOSTS)

    await eventually(has_returned)
    record("returned_s", time.monotonic() - repaired_at)
    assert [one for one in traffic.failures() if one not in failures] == []
    # This leader would keep the same workers waiting twice as long in the next test.
    await site.operator.transfer_leadership()


@pytest.mark.parametrize(
    "direction", ["both", pytest.param("in", marks=slow), pytest.param("out", marks=slow)]
)
async def test_a_blocked_host_is_cut_off_until_its_repair(site: Site, record, direction):
    await site.arrange()
    async with running_traffic(site) as traffic:
        blocked_at = time.monotonic()
        if direction != "out":
            block(site, HOSTS, ["web1"])
        if direction != "in":
            block(site, ["web1"], HOSTS)
        await check_healing(site, traffic, record, {"web1-0", "web1-1"})
        assert await site.balanced_hosts() == {"web2", "web3"}
        assert "web1" in await site.run("! shardctl cluster check")
        assert count_in_logs(site, "peer_unreachable")
        # The warning stays, also after the pings and timeouts of the broken links.
        while time.monotonic() < blocked_at + 32:
            assert "cannot reach" in await warnings(site)
            await asyncio.sleep(0.5)
        await check_repair(site, traffic, record)


@slow
async def test_a_drained_host_that_is_blocked_gets_no_requests(site: Site, record):
    await site.arrange()
    try:
        async with running_traffic(site) as traffic:
            await site.run("shardctl -n counts executor drain --host web1 --reason test --wait")
            block(site, HOSTS, ["web1"])
            block(site, ["web1"], HOSTS)
            await check_healing(site, traffic, record, {"web1-0", "web1-1"})
            assert await site.balanced_hosts() == {"web2", "web3"}
            await check_repair(site, traffic, record)
    finally:
        await site.operator.undrain_host(NAMESPACE, "web1")


@slow
async def test_a_blocked_worker_does_not_take_its_sibling_along(site: Site, record):
    await site.arrange()
    async with running_traffic(site) as traffic:
        block(site, HOSTS, ["web1"], "7101")
        await check_healing(site, traffic, record, {"web1-1"})
        await check_repair(site, traffic, record)


@slow
async def test_an_alert_names_the_blocked_port_of_an_idle_service(site: Site, record):
    await site.arrange()
    url = await site.start_prometheus()

    async def summaries():
        with contextlib.suppress(aiohttp.ClientError):  # it is starting
            async with site.http.get(f"{url}/api/v1/alerts") as response:
                alerts = (await response.json())["data"]["alerts"]
                return [one["annotations"]["summary"] for one in alerts if one["state"] == "firing"]

    try:
        block(site, HOSTS, ["web2"], "7100")
        blocked_at = time.monotonic()
        firing = await eventually(summaries)
        record("alerted_s", time.monotonic() - blocked_at)
    finally:
        await site.servers.processes.kill("prometheus")
    # The alert can come first. A later cut-off would fall into the next test.
    assert await eventually(lambda: cut_off_workers(site)) == {"web2-0"}
    for summary in firing:
        assert f"cannot connect to web2 at {site.network.address('web2')}:7100," in summary


@slow
async def test_a_failure_between_all_hosts_causes_no_storm_of_moves(site: Site, record):
    async def epochs():
        return {one.key: one.epoch async for one in site.operator.shards(NAMESPACE)}

    await site.arrange()
    # Balancing may still be refilling the workers of an earlier test.
    await site.operator.change_policy(NAMESPACE, {"balancer": {"mode": "off"}})
    async with running_traffic(site) as traffic:
        before = await epochs()
        block(site, HOSTS, HOSTS)
        await eventually(lambda: warnings(site))
        await asyncio.sleep(30)  # past the timeouts of the links
        assert await epochs() == before
        assert not await cut_off_workers(site)
        assert await site.balanced_hosts() == set(HOSTS)
        site.network.heal()
        record("recovered_s", await traffic.recovery(time.monotonic()))
        await check_repair(site, traffic, record)
    assert [one for one in traffic.failures() if one.key is None] == []


async def test_a_forgotten_link_is_replaced_and_that_of_a_busy_worker_is_not(site: Site, record):
    await site.arrange()
    async with running_traffic(site, via=["web1"], per_s=20) as traffic:
        (key,) = (key for key, worker in traffic.owners.items() if worker == "web2-0")
        # Longer than a link may be silent, and shorter than what remains of a lease.
        await site.run(f"curl -fsS -X POST http://web1.example:8000/count/{key}/block?seconds=6")
        await traffic.recovery(time.monotonic())
        assert traffic.failures() == []
        assert count_in_logs(site, "peer_link_replaced") == 0

        warned = count_in_logs(site, "peer_unreachable")
        links = site.network.forget_connections("web1", "web2", 7100)
        forgotten_at = time.monotonic()
        await until(lambda: count_in_logs(site, "peer_link_replaced"))
        assert record("replaced_s", time.monotonic() - forgotten_at) < 5 * SLACK
        await traffic.recovery(time.monotonic())
        assert await owners(site, traffic.owners) == traffic.owners
    record("failed", len(traffic.failures()))
    assert {one.key for one in traffic.failures()} <= {key}
    assert 1 <= count_in_logs(site, "peer_link_replaced") <= links
    assert count_in_logs(site, "peer_unreachable") == warned


# Deploys.


@pytest.mark.parametrize(
    ("script", "server"),
    [
        pytest.param("systemctl restart", Server(), id="restart"),
        pytest.param(
            "haproxy_state", Server(options="--timeout-lame-duck 0"), id="drain", marks=slow
        ),
        pytest.param("no shardctl", Server(options="--timeout-lame-duck 0"), id="out", marks=slow),
    ],
)
async def test_a_rolling_deploy_fails_no_request(site: Site, record, script, server):
    await site.arrange(**dict.fromkeys(HOSTS, server))
    if script == "no shardctl":
        script = "shardctl() { :; }\n" + page_script("Deploy a new version", "haproxy_state")
    else:
        script = page_script("Deploy a new version", script)
    async with running_traffic(site, per_s=30) as traffic:
        await site.run(script)
    assert count_in_logs(site, "Finished server process") >= 6
    record("requests", len(traffic.requests))
    record("slowest_s", max(one.ended_at - one.sent_at for one in traffic.requests))
    assert traffic.failures() == []


@slow
async def test_a_host_is_restarted_only_after_the_requests_that_it_forwards(site: Site):
    """This has no control without the middleware, where a host has no forwarding and no drain."""
    await site.arrange()
    async with running_traffic(site) as traffic:
        (key,) = (key for key, worker in traffic.owners.items() if worker == "web2-0")

    async def set_others(state):
        for host in ("web2", "web3"):
            await site.tell_haproxy(f"set server counts_hosts/{host} state {state}")

    async def has_request():
        return "\ncounts_hosts,web1,0,0,1," in await site.tell_haproxy("show stat")

    async def post():
        url = f"https://lb.example/count/{key}/slow?seconds=15"
        async with site.http.post(url, ssl=site.tls) as response:
            return response.status, "Shutting down" in site.servers.read_log("web1")

    (site.folder / "web1.log").write_text("")
    await set_others("drain")
    request = asyncio.create_task(post())
    await eventually(has_request)
    await set_others("ready")
    script = page_script("Deploy a new version", "haproxy_state")
    await site.run(script.replace("web1 web2 web3", "web1"))
    assert await request == (200, False)


@slow
async def test_a_rollout_in_the_order_of_kubernetes_fails_no_request(site: Site, record):
    """HAProxy stands for a Service: it checks nothing, and learns of a deletion 2 s late."""
    spec = pod_spec()
    pre_stop_s = spec["containers"][0]["lifecycle"]["preStop"]["sleep"]["seconds"]
    await site.arrange(web1=Server("pod"), web2=Server("pod"))

    async def tell(command, host, argument=""):
        assert not await site.tell_haproxy(f"{command} counts_hosts/{host} {argument}")

    try:
        for host in HOSTS:
            await tell("disable health", host)
        async with running_traffic(site, per_s=30) as traffic:
            for new, old in (("web3", "web1"), ("web1", "web2")):
                await site.start_host(new, Server("pod", release="second"))
                await eventually(functools.partial(site.is_ready, new))
                await tell("set server", new, "health up")
                await asyncio.sleep(2)
                await tell("set server", old, "health down")
                await asyncio.sleep(pre_stop_s - 2)
                async with asyncio.timeout(spec["terminationGracePeriodSeconds"] - pre_stop_s):
                    await site.stop_host(old)
    finally:
        for host in HOSTS:
            await tell("enable health", host)
    record("requests", len(traffic.requests))
    assert traffic.failures() == []


@slow
async def test_a_pod_of_a_broken_release_gets_no_shards_and_is_rolled_back(site: Site):
    await site.arrange(web1=Server("pod"), web2=Server("pod"))

    async def broken_workers():
        return [one for one in await site.operator.executors(NAMESPACE) if one.version == "broken"]

    async with running_traffic(site, per_s=30) as traffic:
        await site.start_host("web3", Server("pod", release="broken"))
        await eventually(broken_workers)
        for _ in range(30):  # several balancing passes
            assert not await site.is_ready("web3")
            assert not any(one.shards for one in await broken_workers())
            await asyncio.sleep(1)
        await site.stop_host("web3")
        await site.wait_until_complete()
    assert traffic.failures() == []


# Lost hosts and outages.


async def check_loss_of_web1(site: Site, record):
    """Requests go to the other hosts, so that only those that they forward can fail."""
    async with running_traffic(site, via=sorted(site.running.keys() - {"web1"})) as traffic:
        await site.lose_host("web1")
        lost_at = time.monotonic()
        await until_moved(site, traffic, "web1")
        moved_at = time.monotonic()
        await traffic.recovery(moved_at)
    assert record("moved_s", moved_at - lost_at) < 2 * LEASE_S
    ended_at = max(one.ended_at for one in traffic.requests if one.sent_at < moved_at)
    assert record("hung_after_move_s", ended_at - moved_at) < 5
    record("failed", len(traffic.failures()))
    assert all(traffic.owners[one.key].startswith("web1") for one in traffic.failures())
    assert all(one.sent_at < moved_at for one in traffic.failures())


@slow
async def test_requests_to_a_lost_host_end_when_their_keys_move(site: Site, record):
    await site.arrange()
    await check_loss_of_web1(site, record)


async def test_one_of_two_hosts_is_no_mass_failure(site: Site, record):
    await site.arrange(web1=Server(workers=3), web2=Server(workers=3))
    await check_loss_of_web1(site, record)


async def test_containers_with_published_ports_forward_to_each_other(site: Site):
    other_numbers = "-p 7100-7103:9000-9003 -e SHARDCTL_PEER_PORT=9000"
    other_numbers += " -e SHARDCTL_ADVERTISE_PORT=7100"
    await site.arrange(web1=Server("container"), web2=Server("container", options=other_numbers))
    async with running_traffic(site, per_s=30) as traffic:
        assert await owners(site, traffic.owners) == traffic.owners
    assert traffic.failures() == []


async def test_routes_without_a_key_outlast_the_majority(site: Site, record):
    await site.arrange()
    async with running_traffic(site) as traffic:
        for node in NODES[:2]:
            await site.servers.processes.kill(node)
        await until(traffic.failures, 3 * LEASE_S)  # the leases have ended
        await asyncio.sleep(5)  # for HAProxy's checks
        assert await site.balanced_hosts() == set(HOSTS)
        await site.repair()
        record("recovered_s", await traffic.recovery(time.monotonic()))
    assert [one for one in traffic.failures() if one.key is None] == []


@slow
async def test_hosts_that_start_during_an_outage_serve_routes_without_a_key(site: Site):
    """This has no control without the middleware, where a host never contacts the nodes."""

    async def is_served_without_ready_hosts():
        async with site.http.get("https://lb.example/login", ssl=site.tls) as response:
            return response.status == 200 and not await site.balanced_hosts()

    await site.arrange()
    await asyncio.gather(*map(site.stop_host, HOSTS))
    for node in NODES:
        await site.servers.processes.kill(node)
    await site.start_host("web1", Server())
    await eventually(is_served_without_ready_hosts)


@slow
@pytest.mark.parametrize("on_lease_loss", ["stop", "continue"])
async def test_a_host_that_alone_loses_the_nodes_is_unready(site: Site, record, on_lease_loss):
    """With `continue`, its keys have two owners for a while, and the fence protects the writes."""
    await site.arrange()
    await site.operator.change_policy(NAMESPACE, {"on_lease_loss": on_lease_loss})

    async def is_out():
        return await site.balanced_hosts() == {"web2", "web3"}

    async with running_traffic(site, per_s=20) as traffic:
        site.network.partition("web1", *NODES)
        blocked_at = time.monotonic()
        await eventually(is_out)
        record("unready_s", time.monotonic() - blocked_at)
        await until_moved(site, traffic, "web1")
        await traffic.recovery(time.monotonic())
        await site.repair()
        await site.wait_until_complete()
        await traffic.recovery(time.monotonic())
    record("failed", len(traffic.failures()))
    assert [one for one in traffic.failures() if one.key is None] == []


async def test_with_continue_an_outage_of_all_nodes_fails_no_request(site: Site, record):
    """No shard may be moving when the outage begins, because a handoff needs the nodes."""

    async def have_handoffs_ended():
        return not any(one.releasing for one in await site.operator.executors(NAMESPACE))

    await site.arrange()
    await site.operator.change_policy(NAMESPACE, {"balancer": {"mode": "off"}})
    await eventually(have_handoffs_ended)
    await site.run(page_script("Outages"))
    async with running_traffic(site, has_new_keys=True) as traffic:
        for node in NODES:
            await site.servers.processes.kill(node)
        await asyncio.sleep(OUTAGE_S)
        await site.repair()
        await asyncio.sleep(LEASE_S + 2)  # until every lease is renewed or has ended
        await site.wait_until_complete()
    record("requests", len(traffic.requests))
    record("keys", len({one.key for one in traffic.requests}))
    record("slowest_s", max(one.ended_at - one.sent_at for one in traffic.requests))
    assert traffic.failures() == []
