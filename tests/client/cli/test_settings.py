"""`shardctl` profiles, completion, time parsing, exit codes and raw JSON output.

A *profile* is a named set of default options in `config.toml`. No test needs a real node:
`run_shardctl` calls `shardctl` in this process, and `scripted_server` is a server that returns the
given responses.
"""

import asyncio
import contextlib
import io
import json
import subprocess
import time
from datetime import UTC, datetime, timedelta, timezone

import pytest
from aiohttp import web

from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli.commands import root
from shard_coordinator.cli.times import TIMESTAMP, parse_time
from tests.client.cli_run import FakeTerminal, commands_by_name, run_shardctl
from tests.client.scripted import ok, problem, scripted_server

ZONE = timezone(timedelta(hours=2))
NOW = datetime(2026, 11, 30, 12, 0, tzinfo=ZONE)


@pytest.mark.parametrize(
    ("text", "utc"),
    [
        ("03:10", "2026-11-30T01:10:00.000000Z"),
        ("12:00:00", "2026-11-30T10:00:00.000000Z"),
        ("12:01", "2026-11-29T10:01:00.000000Z"),  # after NOW, so yesterday
        ("90s", "2026-11-30T09:58:30.000000Z"),
        ("2d", "2026-11-28T10:00:00.000000Z"),
        ("2026-11-30", "2026-11-29T22:00:00.000000Z"),
        ("2026-11-30T03:10", "2026-11-30T01:10:00.000000Z"),
        ("2026-11-30T03:10:00.5Z", "2026-11-30T03:10:00.500000Z"),
        ("2026-11-30T03:10+01:00", "2026-11-30T02:10:00.000000Z"),
    ],
)
def test_a_time_is_absolute_or_the_latest_such_time_of_day_or_a_duration_ago(text, utc):
    assert parse_time(text, NOW) == utc


@pytest.mark.parametrize(
    "text", ["", "24:00", "3", "yesterday", "2026-13-01", "0001-01-01", "9" * 20 + "d"]
)
def test_an_invalid_time_parses_to_none(text):
    assert parse_time(text, NOW) is None


def test_a_time_in_the_local_zone_is_parsed():
    assert parse_time("00:00", datetime.now(UTC).astimezone()) is not None


@pytest.mark.parametrize(
    ("http_status", "reason", "status"),
    [
        (403, "forbidden", cli_errors.REFUSED),
        (422, "invalid", cli_errors.REFUSED),
        (429, "quota_exceeded", cli_errors.REFUSED),
        (404, "namespace_not_found", cli_errors.NOT_FOUND),
        (409, "conflict", cli_errors.CONFLICT),
        (409, "would_overload", cli_errors.CONFLICT),
        (412, "precondition_failed", cli_errors.CONFLICT),
        (503, "no_leader", cli_errors.UNREACHABLE),
        (503, "recovering", cli_errors.UNREACHABLE),
        (500, "internal", cli_errors.UNREACHABLE),
        (504, "outcome_unknown", cli_errors.UNREACHABLE),
    ],
)
async def test_each_error_class_has_its_exit_status(http_status, reason, status):
    # Transient errors are retried until the timeout.
    is_tried_again = status == cli_errors.UNREACHABLE
    async with scripted_server(problem(http_status, reason)) as node:
        timeout = "0.3" if is_tried_again else "20"
        arguments = ("--endpoints", node.url, "--request-timeout", timeout, "namespace", "list")
        result = await asyncio.to_thread(run_shardctl, *arguments)
    assert (result.status, result.out, result.err.count("\n")) == (status, "", 1)
    # Only an error that is not retried has to be named in the message.
    assert is_tried_again or reason in result.err


async def test_non_coordinator_response_exits_as_unreachable():
    async with scripted_server(lambda _: web.Response(text="<html>")) as node:
        arguments = ("--endpoints", node.url, "--request-timeout", "0.3", "namespace", "list")
        result = await asyncio.to_thread(run_shardctl, *arguments)
    assert (result.status, result.err.count("\n")) == (cli_errors.UNREACHABLE, 1)


@pytest.fixture
def write_config(tmp_path, monkeypatch):
    """A function that writes the profile file."""
    monkeypatch.setenv("SHARDCTL_CONFIG_DIR", str(tmp_path))
    monkeypatch.delenv("SHARDCTL_PROFILE", raising=False)

    def write(text):
        (tmp_path / "config.toml").write_text(text)
        return tmp_path

    return write


TWO_PROFILES = """
[profiles.prod]
endpoints = ["http://10.0.0.1:7070", "http://10.0.0.2:7070"]
namespace = "orders"
[profiles.here]
endpoints = "http://127.0.0.1:7070"
output = "json"
"""


def resolved_settings(*arguments):
    """Return the (value, origin) of each setting that `shardctl` would use with these options."""
    result = run_shardctl("-o", "json", *arguments, "profile", "show", "--origin")
    return {name: (row["value"], row["origin"]) for name, row in result.json.items()}


def test_precedence_of_flag_environment_and_profile(write_config, monkeypatch):
    write_config(TWO_PROFILES)
    assert resolved_settings()["namespace"] == (None, "default")
    resolved = resolved_settings("--profile", "prod")
    assert resolved["endpoints"] == ("http://10.0.0.1:7070,http://10.0.0.2:7070", "profile")
    assert resolved["namespace"] == ("orders", "profile")
    assert resolved["profile"] == ("prod", "flag")
    monkeypatch.setenv("SHARDCTL_NAMESPACE", "mail")
    assert resolved_settings("--profile", "prod")["namespace"] == ("mail", "environment")
    assert resolved_settings("--profile", "prod", "-n", "x")["namespace"] == ("x", "flag")
    monkeypatch.setenv("SHARDCTL_PROFILE", "here")
    assert resolved_settings()["endpoints"] == ("http://127.0.0.1:7070", "profile")


def test_profile_selection_persists(write_config):
    write_config(TWO_PROFILES)
    listed = run_shardctl("profile", "list")
    assert [line.split() for line in listed.lines] == [
        ["PROFILE", "ENDPOINTS"],
        ["here", "http://127.0.0.1:7070"],
        ["prod", "http://10.0.0.1:7070,http://10.0.0.2:7070"],
    ]
    assert run_shardctl("profile", "use", "prod").status == 0
    assert resolved_settings()["namespace"] == ("orders", "profile")
    assert run_shardctl("profile", "list").lines[2].startswith("*")  # marks "prod" as current
    plain = run_shardctl("profile", "show")
    assert ["namespace", "orders"] in [line.split() for line in plain.lines]
    assert run_shardctl("profile", "use", "-").status == 0  # selects none
    assert resolved_settings()["namespace"] == (None, "default")
    assert run_shardctl("profile", "use", "nothing").status == cli_errors.USAGE


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[profiles.prod]\ncolour = 'red'", "unknown key 'colour'; valid keys: "),
        ("[profiles.prod]\nprofile = 'x'", "unknown key 'profile'"),
        ("[profiles.prod.namespace]", "namespace must not be a table"),
        ("endpoints = 'x'", "only [profiles.NAME] tables"),
        ("[profiles]\nprod = 1", "only [profiles.NAME] tables"),
        ("[profiles.prod", "cannot read"),
        ("# " + "x" * 70_000, "is longer than"),
        ("[profiles.other]", "there is no profile 'prod'"),
    ],
)
def test_invalid_profile_file_gives_a_one_line_error(write_config, text, message):
    write_config(text)
    result = run_shardctl("--profile", "prod", "profile", "show")
    assert result.status == cli_errors.USAGE
    assert message in result.err
    assert result.err.count("\n") == 1


@pytest.mark.usefixtures("write_config")
def test_without_a_file_there_is_no_profile():
    assert run_shardctl("profile", "list").out == ""
    assert run_shardctl("--profile", "prod", "profile", "list").status == cli_errors.USAGE


def test_config_directory_follows_xdg(monkeypatch, tmp_path):
    monkeypatch.delenv("SHARDCTL_CONFIG_DIR", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    (tmp_path / "shardctl").mkdir()
    (tmp_path / "shardctl" / "config.toml").write_text(TWO_PROFILES)
    assert resolved_settings("--profile", "prod")["namespace"] == ("orders", "profile")
    monkeypatch.delenv("XDG_CONFIG_HOME")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    assert run_shardctl("profile", "list").out == ""


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_each_shell_gets_a_completion_script(shell):
    script = run_shardctl("completion", shell)
    assert script.status == 0
    assert f"_SHARDCTL_COMPLETE={shell}_complete" in script.out
    if shell == "bash":
        subprocess.run(["/bin/bash", "-n"], input=script.out, text=True, check=True, timeout=20)


def test_completions_follow_the_command_tree(monkeypatch):
    monkeypatch.setenv("_SHARDCTL_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", "shardctl executor dr")
    monkeypatch.setenv("COMP_CWORD", "2")
    message = io.TextIOWrapper(io.BytesIO())  # click writes completions as bytes
    with contextlib.redirect_stdout(message), pytest.raises(SystemExit):
        root.run([])
    assert message.buffer.getvalue() == b"plain,drain\n"  # click's format: type,value


# Each command that prints a response, and the field that holds its items if it is a list.
READ_COMMANDS = [
    ("namespace list", "namespaces"),
    ("namespace show x", None),
    ("executor list", "executors"),
    ("executor show e1", None),
    ("shard list", "shards"),
    ("shard show a", None),
    ("shard inspect a --at 03:10", None),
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
REQUIRED_FIELDS = {"namespace": "x", "pool": "p", "executor": "e1", "key": "a", "mode": "on"}
FIELD_OVERRIDES = {  # fields whose type differs between responses
    "balance": {"plan": {"moved": [], "rejected": []}, "decision": {"id": "7"}, "moved": []},
    "drain": {"id": "d-1"},
    "events": {"id": 7},
}


def response_body(noun, field):
    """Build a response with unusual spacing and a field that the client does not know."""
    values = {
        **REQUIRED_FIELDS,
        **FIELD_OVERRIDES.get(noun, {}),
        "new_in_a_later_version": {"ä": [1.50, None]},
    }
    if field is not None:
        values = {field: [values], "cursor": "c:1"}
    return (json.dumps(values, ensure_ascii=False, indent=1) + "\n ").encode()


@pytest.mark.parametrize(("arguments", "field"), READ_COMMANDS)
async def test_json_output_is_the_unmodified_response(arguments, field):
    body = response_body(arguments.split()[0], field)
    async with scripted_server(
        lambda _: web.Response(body=body, content_type="application/json")
    ) as node:
        common = ("--endpoints", node.url, "-n", "jobs", "-o", "json")
        result = await asyncio.to_thread(run_shardctl, *common, *arguments.split())
    assert result.status == 0, result.err
    assert result.out.encode() == body


def test_raw_json_test_covers_every_read_command():
    """A new command must be added to READ_COMMANDS, or be listed here as one that is exempt."""
    read = {" ".join(arguments.split()[:2]) for arguments, _ in READ_COMMANDS}
    # Every command that changes the cluster has `--dry-run`.
    write_commands = {
        path
        for path, command in commands_by_name().items()
        if any(option.name == "dry_run" for option in command.params)
    }
    asks_no_node = {
        path for path in commands_by_name() if path.split()[0] in {"profile", "completion"}
    }
    others = {
        "backup save",
        "backup verify",
        "pool show",
        "shard export",
        "shard lookup",
        "status",
        "cluster check",
        "dashboard",
        "drain wait",
        "events watch",
        "watch",
        "version",
    }
    assert set(commands_by_name()) == read | write_commands | asks_no_node | others


async def test_json_ends_with_a_newline_on_a_terminal(monkeypatch):
    monkeypatch.setattr("tests.client.cli_run.OutputStream", FakeTerminal)
    async with scripted_server(ok({"namespaces": []})) as node:
        arguments = ("--endpoints", node.url, "-o", "json", "namespace", "list")
        listed = await asyncio.to_thread(run_shardctl, *arguments)
    assert listed.out == '{"namespaces": []}\n'


def test_profile_files_may_have_a_byte_order_mark(write_config):
    directory = write_config("\ufeff" + TWO_PROFILES.replace("\n", "\r\n"))
    (directory / "current").write_text("prod\r\n", encoding="utf-8-sig")
    assert resolved_settings()["namespace"] == ("orders", "profile")
    (directory / "config.toml").write_text(TWO_PROFILES, encoding="utf-16")
    assert "save the file as UTF-8" in run_shardctl("profile", "show").err


def test_profile_values_are_read_like_flags(write_config, monkeypatch):
    monkeypatch.setenv("HOME", "/home/ops")
    write_config(
        "[profiles.a]\ntoken_file='~/t'\nno_header=false\nrequest_timeout=2\n[profiles.b]\nendpoints=7070\n[profiles.c]\nno_header=true"
    )
    resolved = resolved_settings("--profile", "a")
    assert [resolved[key][0] for key in ("token_file", "no_header", "request_timeout")] == [
        "/home/ops/t",
        False,
        2.0,
    ]
    assert resolved_settings("--profile", "c")["no_header"] == (True, "profile")
    assert run_shardctl("profile", "list").lines[2].split() == ["b", "7070"]


def test_local_times_use_the_utc_offset_of_their_date(monkeypatch):
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
            time.tzset()
            assert TIMESTAMP("2026-01-10T12:00") == "2026-01-10T11:00:00.000000Z"
            assert TIMESTAMP("2026-07-10T12:00") == "2026-07-10T10:00:00.000000Z"
            # Summer time ended at 03:00 that morning, so the evening before was still at UTC+2.
            after_change = datetime.fromisoformat("2026-10-25T08:00")
            assert parse_time("23:00", after_change) == "2026-10-24T21:00:00.000000Z"
            assert parse_time("12h", after_change) == "2026-10-24T19:00:00.000000Z"
    finally:
        time.tzset()
