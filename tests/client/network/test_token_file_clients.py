"""How the kit's clients and `shardctl` use a token file, without ever revealing the token.

`scripted_server(...)` starts a server that gives the listed responses in order and repeats the
last: `ok` is a success and `problem` an API error.
"""

import asyncio
import logging
import os

import pytest

from shard_coordinator import Executor, Operator, Router, blocking, errors
from shard_coordinator.network.connection import Connection
from tests.client.cli_run import run_shardctl
from tests.client.scripted import ok, problem, scripted_server
from tests.client.transports import FirstEndpointRng
from tests.waiting import until

TOKEN = "token-from-the-file"
NO_NAMESPACES = {"namespaces": []}


@pytest.fixture
def token_path(tmp_path):
    path = tmp_path / "token"
    path.write_text(TOKEN + "\n")
    path.chmod(0o600)
    return path


def test_the_token_is_in_no_attribute_of_a_connection(token_path):
    assert TOKEN not in repr(vars(Connection(["http://h"], token_file=token_path)))


async def test_no_token_is_logged_or_put_into_the_environment(token_path, caplog):
    caplog.set_level(logging.DEBUG)
    async with (
        scripted_server(problem(500, "internal")) as node,
        Operator([node.url], token_file=token_path, timeout_s=0.2) as operator,
    ):
        with pytest.raises(errors.ShardCoordinatorError) as raised:
            await operator.namespaces()
    assert TOKEN not in caplog.text + repr(raised.value) + str(raised.value)
    assert [name for name, value in os.environ.items() if TOKEN in value] == []


def test_token_and_token_file_are_mutually_exclusive(token_path):
    with pytest.raises(ValueError, match="not both"):
        Connection(["http://h"], token="another", token_file=token_path)


async def test_a_401_reloads_the_token_and_retries(token_path):
    def accept_only_the_new_token(request):
        is_known = request.headers["Authorization"] == "Bearer new-token"
        handler = ok(NO_NAMESPACES) if is_known else problem(401, "unauthenticated")
        return handler(request)

    async with (
        scripted_server(accept_only_the_new_token) as node,
        Operator([node.url], token_file=token_path) as operator,
    ):
        with pytest.raises(errors.Unauthenticated):
            await operator.namespaces()
        assert len(node.requests) == 1  # the same token is not tried twice
        token_path.write_text("new-token\n")
        assert await operator.namespaces() == []


async def test_reads_leave_a_node_that_does_not_know_the_token_yet(token_path):
    """`FirstEndpointRng` makes the client begin at `behind`. After the 401 it stays at `node`."""
    async with (
        scripted_server(problem(401, "unauthenticated")) as behind,
        scripted_server(ok(NO_NAMESPACES)) as node,
        Operator([behind.url, node.url], token_file=token_path, rng=FirstEndpointRng()) as operator,
    ):
        with pytest.raises(errors.Unauthenticated):
            await operator.namespaces()
        assert await operator.namespaces() == []
        assert await operator.namespaces() == []


async def test_every_client_accepts_a_token_file(token_path):
    def use_blocking_operator():
        with blocking.Operator([node.url], token_file=token_path) as operator:
            operator.namespaces()

    options = {"namespace": "n", "token_file": token_path}
    async with scripted_server(problem(403, "forbidden")) as node:
        with pytest.raises(errors.Forbidden):
            async with Executor([node.url], name="e", on_start=print, on_stop=print, **options):
                pass
        async with Router([node.url], **options) as router:
            with pytest.raises(errors.TimedOut):
                await router.ready(timeout_s=0.1)
            await until(lambda: any("routing" in request.path for request in node.requests))
        with pytest.raises(errors.Forbidden):
            await asyncio.to_thread(use_blocking_operator)
    assert set(node.received_headers("Authorization")) == {f"Bearer {TOKEN}"}
    assert len(node.requests) >= 3  # from the executor, the router and the operator


async def test_shardctl_prefers_a_token_file_to_the_token_in_the_environment(
    token_path, monkeypatch
):
    monkeypatch.setenv("SHARDCTL_TOKEN", "from-environment")
    async with scripted_server(problem(401, "unauthenticated")) as node:
        args = ("--endpoints", node.url, "namespace", "list")
        without_file = await asyncio.to_thread(run_shardctl, *args)
        await asyncio.to_thread(run_shardctl, "--token-file", str(token_path), *args)
    first_header, *later_headers = node.received_headers("Authorization")
    assert first_header == "Bearer from-environment"
    assert set(later_headers) == {f"Bearer {TOKEN}"}
    # The error says where the rejected token came from, without showing it.
    assert "SHARDCTL_TOKEN" in without_file.err
    assert "from-environment" not in without_file.err


@pytest.mark.parametrize(
    ("option", "value", "expected"),
    [
        ("--token-file", "{token_path}", "unsafe permissions (mode 0666)"),
        ("--key", "k", "--key requires --certificate"),
        ("--ca-file", "/nowhere", "cannot load the TLS files (/nowhere)"),
        ("--certificate", "{token_path}", "cannot load the TLS files"),
    ],
)
def test_shardctl_says_which_file_is_wrong(token_path, option, value, expected):
    token_path.chmod(0o666)
    result = run_shardctl(option, value.format(token_path=token_path), "namespace", "list")
    assert result.status == 2
    assert expected in result.err
