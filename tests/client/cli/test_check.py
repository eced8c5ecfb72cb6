"""`shardctl cluster check` reports a cluster's faults, whichever node it is pointed at.

It requests every node's status, prints OK, WARNING or CRITICAL, and exits with 0, 1 or 2. The
first tests run real nodes. In the others, `scripted_server` returns the given responses in order.
"""

import asyncio

import pytest
from msgspec.structs import replace

from coordinator.config.settings import StorageSettings
from shard_coordinator import Executor, Operator, errors
from shard_coordinator.cli import survey
from tests.api.nodes import cluster_settings, running_nodes
from tests.client.callback_log import noop
from tests.client.cli.running import shardctl_at
from tests.client.scripted import ok, scripted_server
from tests.dns import StubDns
from tests.ports import free_port
from tests.waiting import until


async def run_cluster_check(url):
    return await shardctl_at(url, "cluster check")


@pytest.mark.long
@pytest.mark.parametrize("is_leader", [False, True])
async def test_one_unwritable_journal_is_a_warning(tmp_path, caplog, is_leader):
    settings = [
        replace(node_settings, storage=StorageSettings(dir=str(tmp_path / node_settings.node.name)))
        for node_settings in cluster_settings(count=3)
    ]
    urls = [node_settings.api_url for node_settings in settings]
    async with running_nodes(*settings) as nodes, Operator(urls) as operator:
        await operator.create_namespace("before")
        faulty = next(node for node in nodes if node.leader.is_leading == is_leader)
        # Make the SQLite journal, which stores this node's Raft log, reject writes.
        faulty.consensus._raft.engine.log._disk._file._db.execute("pragma query_only = on")
        await operator.create_namespace("after")
        await until(lambda: faulty.consensus.status().disk_fault)
        for url in urls:
            result = await run_cluster_check(url)
            assert result.status == 1, result.out
            assert f"{faulty.settings.node.name} cannot write its journal" in result.out
    # That warning is only for nodes without a journal.
    assert "state_in_memory" not in caplog.text


@pytest.mark.long
async def test_a_namespace_lost_in_a_restart_is_reported_with_its_remedy(caplog):
    settings = cluster_settings(count=3)
    urls = [node_settings.api_url for node_settings in settings]
    async with running_nodes(*settings), Operator(urls) as operator:
        await operator.create_namespace("jobs")
    # Without `storage.dir`, each node warns that a restart loses its state.
    assert caplog.text.count("state_in_memory") == 3
    async with running_nodes(*settings), Operator(urls) as operator:
        # A node learns that the namespace is missing when an executor tries to join it.
        with pytest.raises(errors.NotFound):
            async with Executor(urls, namespace="jobs", name="e", on_start=noop, on_stop=noop):
                pass
        for url in urls:
            result = await run_cluster_check(url)
            assert result.status == 1
            for text in ("missing namespaces: jobs", "namespace create", "storage.dir"):
                assert text in result.out
        statuses = [await shardctl_at(url, "status") for url in urls]
        assert any("missing namespaces: jobs" in status.out for status in statuses)
        await operator.create_namespace("jobs")
        assert (await run_cluster_check(urls[0])).status == 0


@pytest.mark.parametrize(
    ("responders", "expected"),
    [(["a", "a", "b", "a", "c"], "OK: 3 nodes"), (["a", "b"], "WARNING: no status from c")],
    ids=["every node in the end", "never c"],
)
async def test_nodes_behind_a_load_balancer_are_reached_through_it(responders, expected):
    """No node is reachable at its own URL, so the command repeats its request to the balancer.

    The balancer picks `responders` in order, and then keeps picking the last.
    """
    nodes = [{"node": name, "api": f"http://127.0.0.1:{free_port()}"} for name in "abc"]
    responses = [ok({"node": name, "leader": "a", "nodes": nodes}) for name in responders]
    async with scripted_server(*responses) as balancer:
        assert (await run_cluster_check(balancer.url)).out.startswith(expected)


async def test_a_removed_member_that_a_cut_off_node_still_lists_is_not_reported():
    def node_entries(names):
        return [{"node": name} for name in names]

    # The member "c" was removed while "b" was cut off, so only "b" still lists it.
    cut_off = ok({"node": "b", "has_quorum": False, "nodes": node_entries("abc")})
    leader = ok({"node": "a", "leader": "a", "nodes": node_entries("ab")})
    async with scripted_server(leader) as a, scripted_server(cut_off) as b:
        result = await run_cluster_check(f"{a.url},{b.url}")
    assert result.out.startswith("WARNING: node b reports no quorum;")


async def test_a_node_without_a_known_url_is_reported_by_its_name_alone():
    async with scripted_server(ok({"node": "a", "leader": "a", "nodes": [{"node": "b"}]})) as a:
        assert (await run_cluster_check(a.url)).out.startswith("WARNING: no status from b;")


@pytest.mark.parametrize(
    ("severity", "is_printed", "status", "restart_status"),
    [
        ("info", False, 0, 0),
        ("notice", True, 0, 0),
        ("warning", True, 1, 0),
        ("blocking", True, 1, 1),
    ],
)
async def test_the_nodes_severity_decides_the_exit_code(
    severity, is_printed, status, restart_status
):
    cluster = ok({"node": "a", "leader": "a", "nodes": [{"node": "a"}], "notices": ["renew soon"]})
    hold = {"namespace": "jobs", "kind": "new", "message": "Look here.", "severity": severity}
    holds = ok({"holds": [hold | {"needs_attention": status == 1}]})
    for option, expected in (("", status), ("--for-restart", restart_status)):
        async with scripted_server(cluster, holds) as a:
            result = await shardctl_at(a.url, f"cluster check {option}")
        assert result.status == expected
        assert ("jobs: Look here." in result.out) is is_printed
        assert "\nnotice: a: renew soon" in result.out


async def test_check_is_critical_when_no_node_responds():
    closed_url = f"http://127.0.0.1:{free_port()}"
    result = await shardctl_at(closed_url, "--request-timeout 0.2 cluster check")
    assert result.status == 2
    assert result.out.startswith("CRITICAL")


@pytest.mark.long
async def test_a_lost_dns_query_is_no_fault_of_a_node(monkeypatch):
    monkeypatch.setattr(survey, "_LOOKUP_S", 600.0)
    (settings,) = cluster_settings(count=1)
    async with running_nodes(settings):
        dns = StubDns(monkeypatch)
        dns.records["localhost"], dns.hanging = "127.0.0.1", {"localhost"}
        asyncio.get_running_loop().call_later(survey.ATTEMPT_TIMEOUT_S + 1.5, dns.hanging.clear)
        url = settings.api_url.replace("127.0.0.1", "localhost")
        result = await shardctl_at(url, "--request-timeout 60 cluster check")
    assert result.out.startswith("OK: 1 node"), result


@pytest.mark.parametrize("outcome", ["failed: Name or service not known", "got no response"])
async def test_a_dns_outage_is_named(monkeypatch, outcome):
    monkeypatch.setattr(survey, "_ELECTION_S", 0.0)
    dns = StubDns(monkeypatch)
    dns.records["n1.test"] = []
    if outcome == "got no response":
        monkeypatch.setattr(survey, "_LOOKUP_S", 0.05)
        dns.hanging.add("n1.test")
    result = await run_cluster_check("https://n1.test:7070")
    assert result.status == 2
    assert f"the DNS lookup of n1.test {outcome}" in result.out
