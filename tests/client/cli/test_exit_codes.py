"""Each kind of failure gives `shardctl` its own exit code, and a message of one line.

`shardctl_at` runs a command line against the given URL, and returns its exit `status`, stdout
(`out`) and stderr (`err`). `scripted_server` stands in for a node, and repeats its response.
"""

import pytest
from aiohttp import web

from shard_coordinator import errors
from shard_coordinator.cli import errors as cli_errors
from tests.client.cli.running import shardctl_at
from tests.client.scripted import problem, scripted_server


@pytest.mark.parametrize(
    ("http_status", "reason", "exit_code"),
    [
        (403, "forbidden", cli_errors.REFUSED),
        (422, "invalid", cli_errors.REFUSED),
        (429, "quota_exceeded", cli_errors.REFUSED),
        (404, "namespace_not_found", cli_errors.NOT_FOUND),
        (409, "conflict", cli_errors.CONFLICT),
        (409, "would_overload", cli_errors.CONFLICT),
        (412, "precondition_failed", cli_errors.CONFLICT),
    ],
)
async def test_a_permanent_error_is_named_and_has_its_exit_code(http_status, reason, exit_code):
    async with scripted_server(problem(http_status, reason)) as node:
        result = await shardctl_at(node.url, "--request-timeout 20 namespace list")
    assert (result.status, result.out) == (exit_code, "")
    assert result.err.count("\n") == 1
    assert reason in result.err


@pytest.mark.parametrize(
    "respond",
    [
        problem(503, "no_leader"),
        problem(503, "recovering"),
        problem(500, "internal"),
        problem(504, "outcome_unknown"),
        lambda _request: web.Response(text="<html>"),
    ],
    ids=["no_leader", "recovering", "internal", "outcome_unknown", "not a coordinator"],
)
async def test_an_error_that_is_retried_until_the_timeout_exits_as_unreachable(respond):
    async with scripted_server(respond) as node:
        result = await shardctl_at(node.url, "--request-timeout 0.3 namespace list")
    assert (result.status, result.out) == (cli_errors.UNREACHABLE, "")
    assert result.err.count("\n") == 1


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (errors.Invalid("x"), cli_errors.REFUSED),
        (errors.RateLimited("x"), cli_errors.REFUSED),
        (errors.NotFound("x"), cli_errors.NOT_FOUND),
        (errors.ShardParked("x"), cli_errors.CONFLICT),
        (errors.PreconditionFailed("x"), cli_errors.CONFLICT),
        (errors.NoLeader("x"), cli_errors.UNREACHABLE),
        (errors.OutcomeUnknown("x"), cli_errors.UNREACHABLE),
        (errors.Unreachable("x"), cli_errors.UNREACHABLE),
        (errors.IncarnationClosed("x", cause="left"), cli_errors.REFUSED),
    ],
)
def test_each_failure_has_its_exit_status_and_a_hint(error, status):
    assert cli_errors.exit_code(error) == status
    line = cli_errors.format_error("shardctl x", error)
    assert "\n" not in line
    # The line is "command failed — cause — hint". IncarnationClosed needs no hint.
    assert line.count(" — ") >= (1 if isinstance(error, errors.IncarnationClosed) else 2)
