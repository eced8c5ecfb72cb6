"""With `-o json`, `shardctl` prints the node's response byte for byte.

Scripts therefore also get fields that this version of the client does not know. `scripted_server`
stands in for the node.
"""

import json

import pytest
from aiohttp import web

from tests.client.cli.running import shardctl_at
from tests.client.cli_run import FakeTerminal, commands_by_name
from tests.client.scripted import ok, scripted_server

# Each command that prints a response, and the field that holds its items if it is a list.
READ_COMMANDS = [
    ("namespace list", "namespaces"),
    ("namespace show x", None),
    ("executor list", "executors"),
    ("executor show e1", None),
    ("shard list", "shards"),
    ("shard wakes", "wakes"),
    ("shard show a", None),
    ("shard inspect a --at 03:10", None),
    ("job list", "jobs"),
    ("pool list", "pools"),
    ("drain list", "drains"),
    ("drain show d-1", None),
    ("balance status", None),
    ("balance plan", None),
    ("balance what-if", None),
    ("balance capacity", None),
    ("balance history", None),
    ("balance decision 7", None),
    ("events list", "events"),
    ("mass-failure status", None),
    ("cluster status", None),
]


# Fields without which the client could not parse one of those responses.
REQUIRED_FIELDS = {"namespace": "x", "pool": "p", "executor": "e1", "key": "a", "mode": "on"}


# Further fields that only one group of commands needs, by the group's name.
FIELDS_BY_GROUP = {
    "balance": {"plan": {"moved": [], "rejected": []}, "decision": {"id": "7"}, "moved": []},
    "drain": {"id": "d-1"},
    "shard": {"asleep_until": "2033-05-18T03:33:20.000Z"},
    "job": {"name": "sync"},
    "events": {"id": 7},
}


def response_body(command_group, items_field):
    """Build a response with unusual spacing and a field that the client does not know."""
    values = {
        **REQUIRED_FIELDS,
        **FIELDS_BY_GROUP.get(command_group, {}),
        "new_in_a_later_version": {"ä": [1.50, None]},
    }
    if items_field is not None:
        values = {items_field: [values], "cursor": "c:1"}
    return (json.dumps(values, ensure_ascii=False, indent=1) + "\n ").encode()


@pytest.mark.parametrize(("command", "items_field"), READ_COMMANDS)
async def test_json_output_is_the_unmodified_response(command, items_field):
    body = response_body(command.split()[0], items_field)
    async with scripted_server(
        lambda _: web.Response(body=body, content_type="application/json")
    ) as node:
        result = await shardctl_at(node.url, f"-n jobs -o json {command}")
    assert result.status == 0, result.err
    assert result.out.encode() == body


def test_the_list_of_read_commands_is_complete():
    """A new command must be added to READ_COMMANDS, or be listed here as one that is exempt."""
    read_commands = {" ".join(command.split()[:2]) for command, _ in READ_COMMANDS}
    # Every command that changes the cluster has `--dry-run`.
    write_commands = {
        path
        for path, command in commands_by_name().items()
        if any(option.name == "dry_run" for option in command.params)
    }
    # These manage the client's saved connection settings and its shell completion.
    local_commands = {
        path for path in commands_by_name() if path.split()[0] in {"profile", "completion"}
    }
    # This module does not check the JSON output of these.
    exempt = {
        "backup save",
        "backup verify",
        "message list",
        "pool show",
        "shard export",
        "shard lookup",
        "run",
        "status",
        "cluster check",
        "dashboard",
        "drain wait",
        "events watch",
        "watch",
        "version",
    }
    assert set(commands_by_name()) == read_commands | write_commands | local_commands | exempt


async def test_json_ends_with_a_newline_on_a_terminal(monkeypatch):
    monkeypatch.setattr("tests.client.cli_run.OutputStream", FakeTerminal)
    async with scripted_server(ok({"namespaces": []})) as node:
        listed = await shardctl_at(node.url, "-o json namespace list")
    assert listed.out == '{"namespaces": []}\n'
