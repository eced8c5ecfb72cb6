"""What clients and `shardctl cluster check` do when a node's credentials or their own change.

The working folder was written by `shard-coordinator init`: `n1/` (`NODE`) has the node's files, and
`clients/` the clients' tokens. A running node rereads changed files by itself. `cluster check`
exits with 1 for a warning.

`reported_faults` is the text of the problems that a node reports to `cluster check`. A test revokes
a token by commenting out its line in `tokens.toml`.
"""

import asyncio
import shutil
import ssl
from pathlib import Path

import pytest

from shard_coordinator import Operator, errors
from shard_coordinator.network import token_file
from tests.api.nodes import running_nodes
from tests.client.cli_run import run_shardctl
from tests.client.scripted import ok, scripted_server
from tests.ports import free_ports
from tests.validation.node_files import (
    NODE,
    read_settings,
    read_text,
    reissue_api_certificate,
    replace_in_file,
    reported_faults,
    restore_good_files,
    run_cluster_check,
    running_leader,
)
from tests.waiting import until


async def test_cluster_check_says_why_a_node_gave_no_status():
    reissue_api_certificate("localhost", days=-1)
    async with running_nodes(read_settings()) as (node,):
        # A stub server responds with the cluster status of a node "a", whose peer is the real n1.
        nodes = [{"node": "a"}, {"node": "n1", "api": node.settings.api_url}]
        async with scripted_server(ok({"node": "a", "leader": "a", "nodes": nodes})) as other:
            arguments = ("--endpoints", other.url, "--ca-file", "clients/api-ca.pem")
            result = await asyncio.to_thread(run_shardctl, *arguments, "cluster", "check")
    assert result.status == 1
    assert "no status from n1" in result.out
    assert "certificate has expired" in result.out


async def test_cluster_check_names_a_node_whose_tokens_file_differs():
    async with running_nodes(read_settings()) as (node,):
        before = node.store.stats.tokens_id()
        replace_in_file(NODE / "tokens.toml", "\nrouter =", "\n# router =")
        await until(lambda: node.store.stats.tokens_id() != before)
        # `tokens_id` identifies the loaded tokens. "old" is a version that does not report one.
        ids = {"a": before, "b": node.store.stats.tokens_id(), "c": before, "old": None}
    nodes = [{"node": name, "api": f"http://127.0.0.1:{free_ports(1)[0]}"} for name in ids]
    # One scripted endpoint answers as each node in turn, like a load balancer.
    views = [
        ok({"node": name, "leader": "a", "nodes": nodes, "tokens_id": tokens_id})
        for name, tokens_id in ids.items()
    ]
    async with scripted_server(*views) as balancer:
        result = await asyncio.to_thread(
            run_shardctl, "--endpoints", balancer.url, "cluster", "check"
        )
    assert result.status == 1
    assert "list different tokens: a, c versus b;" in result.out


async def test_cluster_check_names_a_removed_token_that_is_still_used(caplog):
    access = {
        "tls": ssl.create_default_context(cafile="clients/api-ca.pem"),
        "token": read_text("clients/executor.token").strip(),
    }
    async with running_leader() as node, Operator([node.settings.api_url], **access) as client:
        replace_in_file(NODE / "tokens.toml", "\nexecutor =", "\n# executor =")
        await until(lambda: "tokens_removed file=n1/tokens.toml labels=executor" in caplog.text)
        assert not reported_faults(node)
        with pytest.raises(errors.Unauthenticated):
            await client.cluster()
        result = await run_cluster_check(node)
        assert result.status == 1
        assert "n1: rejects clients that still use 'executor', which was removed" in result.out
        restore_good_files()
        await until(lambda: not reported_faults(node))


@pytest.mark.long
async def test_a_client_keeps_its_token_while_its_file_holds_an_unusable_one(monkeypatch):
    monkeypatch.setattr(token_file, "CHECK_INTERVAL_S", 0.0)
    token_path = Path(shutil.copy("clients/operator.token", "client.token"))
    access = {
        "tls": ssl.create_default_context(cafile="clients/api-ca.pem"),
        "token_file": token_path,
    }
    async with running_leader() as node, Operator([node.settings.api_url], **access) as operator:
        await operator.create_namespace("before")
        # The file becomes empty, an unfilled template, a truncated token, and then a token of the
        # wrong role.
        bad_tokens = ("", "<no value>", "shc_cut", read_text("clients/router.token"))
        for number, text in enumerate(bad_tokens):
            await asyncio.to_thread(token_path.write_text, text)
            # The request succeeds only if the client still has the operator's token.
            assert (await operator.create_namespace(f"n{number}")).namespace == f"n{number}"
