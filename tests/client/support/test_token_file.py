"""`TokenFile` reloads a client's bearer token while it runs, and never reveals the token.

`current()` returns the token to send. `should_repeat(token, status)` records the HTTP status that a
request with that token got, and returns whether to retry with another token. If the nodes reject a
new token, the last accepted one is used for 10 s. The `path` fixture is a file with the token
"first".

`scripted_server(...)` starts a server that gives the listed responses in order and repeats the
last: `ok` is a success and `problem` an API error. `node.received_headers(name)` lists that header
of every request. `run_shardctl(...)` runs `shardctl`, and returns its exit `status` and its stderr,
`err`.
"""

import asyncio
import logging
import os

import pytest

from shard_coordinator import Executor, Operator, Router, blocking, errors
from shard_coordinator._support.token_file import CHECK_INTERVAL_S, TokenFile, TokenFileError
from shard_coordinator.connection import Connection
from tests.client.cli_run import run_shardctl
from tests.client.scripted import ok, problem, scripted_server

NAMESPACES = {"namespaces": []}


@pytest.fixture
def path(tmp_path):
    token_path = tmp_path / "token"
    write(token_path, "first")
    return token_path


def write(path, text, mode=0o600):
    path.write_text(text + "\n")
    path.chmod(mode)


class Clock:
    now = 100.0

    def __call__(self):
        return self.now


def test_the_file_is_checked_once_a_second(path):
    clock = Clock()
    token_file = TokenFile(path, monotonic=clock)
    write(path, "second one")
    assert token_file.current() == "first"
    clock.now += CHECK_INTERVAL_S
    assert token_file.current() == "second one"


def test_an_unusable_file_keeps_the_previous_token_and_warns_once(path, caplog):
    clock = Clock()
    token_file = TokenFile(path, monotonic=clock)
    path.unlink()
    for _ in range(5):
        clock.now += CHECK_INTERVAL_S
        assert token_file.current() == "first"
    # "token_kept" is the warning that the previous token stays in use.
    assert caplog.text.count("token_kept") == 1
    write(path, "third")
    clock.now += CHECK_INTERVAL_S
    assert token_file.current() == "third"


@pytest.mark.parametrize("mode", [0o620, 0o602, 0o666])
def test_a_file_that_others_can_change_is_refused(path, mode):
    path.chmod(mode)
    with pytest.raises(TokenFileError, match=f"mode {mode:04o}"):
        TokenFile(path)


@pytest.mark.parametrize("mode", [0o640, 0o644, 0o444])
def test_the_modes_of_mounted_secrets_are_accepted(path, mode):
    path.chmod(mode)
    assert TokenFile(path).current() == "first"


@pytest.mark.parametrize("text", ["", "  ", "a\nb", "a\x07", "secret-ü", "x" * 5000])
def test_a_file_without_a_token_is_rejected_without_echoing_it(path, text):
    write(path, text)
    with pytest.raises(TokenFileError, match="must contain one line") as raised:
        TokenFile(path)
    assert "secret" not in str(raised.value)


def test_a_missing_file_is_an_error(tmp_path):
    with pytest.raises(TokenFileError, match="No such file"):
        TokenFile(tmp_path / "none")


def test_the_token_is_in_no_repr(path):
    token_file = TokenFile(path)
    assert "first" not in repr(token_file) + str(vars(Connection(["http://h"], token_file=path)))


def test_token_and_token_file_are_mutually_exclusive(path):
    with pytest.raises(ValueError, match="not both"):
        Connection(["http://h"], "token", token_file=path)


async def test_a_401_reloads_the_token_and_retries(path):
    def only_second(request):
        known = request.headers["Authorization"] == "Bearer second one"
        return (ok(NAMESPACES) if known else problem(401, "unauthenticated"))(request)

    async with (
        scripted_server(only_second) as node,
        Operator([node.url], token_file=path) as operator,
    ):
        with pytest.raises(errors.Unauthenticated):
            await operator.namespaces()
        assert len(node.requests) == 1, "the same token is not tried twice"
        write(path, "second one")
        assert await operator.namespaces() == []


async def test_reads_leave_a_node_that_does_not_know_the_token_yet(path):
    responses = []
    async with (
        scripted_server(problem(401, "unauthenticated")) as behind,
        scripted_server(ok(NAMESPACES)) as node,
        Operator([behind.url, node.url], token_file=path) as operator,
    ):
        for _ in range(3):
            try:
                responses.append(await operator.namespaces())
            except errors.Unauthenticated:
                responses.append(None)
    # The client starts at a random node, so its first request may be rejected.
    assert responses.count(None) <= 1
    assert responses[-1] == []


async def test_every_client_accepts_a_token_file(path):
    async with scripted_server(problem(403, "forbidden")) as node:
        with pytest.raises(errors.Forbidden):
            async with Executor(
                [node.url], namespace="n", name="e", token_file=path, on_start=print, on_stop=print
            ):
                pass
        async with Router([node.url], namespace="n", token_file=path) as router:
            with pytest.raises(errors.TimedOut):
                await router.ready(timeout_s=0.1)

        def ask():
            with blocking.Operator([node.url], token_file=path) as operator:
                operator.namespaces()

        with pytest.raises(errors.Forbidden):
            await asyncio.to_thread(ask)
    assert {"Bearer first"} == set(node.received_headers("Authorization"))
    # The executor, the router and the operator each sent a request.
    assert len(node.requests) >= 3


# shardctl


async def test_shardctl_prefers_a_token_file_to_the_token_in_the_environment(path, monkeypatch):
    monkeypatch.setenv("SHARDCTL_TOKEN", "from-environment")
    async with scripted_server(problem(401, "unauthenticated")) as node:
        args = ("--endpoints", node.url, "namespace", "list")
        result = await asyncio.to_thread(run_shardctl, *args)
        await asyncio.to_thread(run_shardctl, "--token-file", str(path), *args)
    assert node.received_headers("Authorization")[0] == "Bearer from-environment"
    assert set(node.received_headers("Authorization")[1:]) == {"Bearer first"}
    # The error says where the rejected token came from, without showing it.
    assert "SHARDCTL_TOKEN" in result.err
    assert "from-environment" not in result.err


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (("--token-file", "TOKEN"), "unsafe permissions (mode 0666)"),
        (("--key", "k"), "--key requires --certificate"),
        (("--ca-file", "/nowhere"), "cannot load the TLS files (/nowhere)"),
        (("--certificate", "TOKEN"), "cannot load the TLS files"),
    ],
)
def test_shardctl_says_which_file_is_wrong(path, argv, expected):
    path.chmod(0o666)
    argv = [str(path) if args == "TOKEN" else args for args in argv]
    result = run_shardctl(*argv, "namespace", "list")
    assert result.status == 2
    assert expected in result.err


async def test_no_token_is_logged(path, caplog):
    caplog.set_level(logging.DEBUG)
    async with (
        scripted_server(problem(500, "internal")) as node,
        Operator([node.url], token_file=path, timeout_s=0.2) as operator,
    ):
        with pytest.raises(errors.ShardCoordinatorError) as raised:
            await operator.namespaces()
    assert "first" not in caplog.text + repr(raised.value) + str(raised.value)
    assert os.environ.get("SHARDCTL_TOKEN") is None


def test_a_byte_order_mark_is_not_part_of_the_token(path):
    path.write_bytes(b"\xef\xbb\xbfsecret\r\n")
    assert TokenFile(path).current() == "secret"


@pytest.mark.parametrize("status", [401, 403, 429])
def test_the_last_accepted_token_replaces_rejected_ones_until_one_is_accepted(path, status):
    clock = Clock()
    file = TokenFile(path, monotonic=clock)
    valid = file.current()
    assert not file.should_repeat(valid, 200)  # records that the token was accepted
    # Garbage from a template, then a token that the nodes do not know yet.
    for new in ("<no value>", "not yet listed"):
        write(path, new)
        clock.now += 1.0
        assert file.current() == new
        assert file.should_repeat(new, status)
        assert file.should_repeat(new, status), "a concurrent request is repeated too"
        assert file.current() == valid
        assert not file.should_repeat(valid, 200)
    clock.now += 10.0  # now the file's token is tried again
    assert file.current() == "not yet listed"
    assert not file.should_repeat("not yet listed", 200)
    assert not file.should_repeat("not yet listed", 429), "that is the token's rate limit"
    assert file.current() == "not yet listed"


def test_a_revoked_previous_token_is_forgotten(path):
    file = TokenFile(path, monotonic=Clock())
    old = file.current()
    file.should_repeat(old, 200)  # records that the token was accepted
    write(path, "the new one")
    assert file.should_repeat(old, 401)
    assert file.current() == "the new one"
    assert not file.should_repeat("the new one", 401)  # no fallback to the revoked token
