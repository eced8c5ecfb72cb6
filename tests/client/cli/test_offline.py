"""`shardctl` behaviour that needs no node: usage errors, formatting and missing dependencies."""

import json
import subprocess
import sys

import pytest

from shard_coordinator import errors
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli import output
from shard_coordinator.cli.commands.namespaces import parse_policy
from tests.client.cli_run import run_shardctl
from tests.ports import free_port


def test_set_options_nest_at_dots_and_their_values_are_parsed_as_json():
    settings = (
        "balancer.mode=off",
        "lease_ttl_s = 5",
        "balancer.quiet_mark=null",
        "handoff.warmup=true",
    )
    assert parse_policy(settings) == {
        "balancer": {"mode": "off", "quiet_mark": None},
        "lease_ttl_s": 5,
        "handoff": {"warmup": True},
    }


@pytest.mark.parametrize(
    "arguments",
    [
        ("--endpoints", "ftp://127.0.0.1", "namespace", "list"),
        ("--endpoints", ",", "namespace", "list"),
        ("--token-file", "/nowhere", "namespace", "list"),
        ("executor", "list"),  # no namespace
        ("namespace", "list", "-o", "yaml"),
        ("namespace", "update", "x"),
        ("namespace", "update", "x", "--set", "nothing"),
        ("namespace", "update", "x", "--set", "a=1", "--set", "a.b=2"),
        ("-n", "x", "shard", "show"),
        ("namespace", "update", "x", "--version", "3"),
        ("bogus",),
    ],
)
def test_wrong_usage_is_one_line_and_status_2(arguments):
    result = run_shardctl(*arguments)
    assert result.status == cli_errors.USAGE
    assert result.err.count("\n") == 1
    assert result.out == ""


def test_a_global_option_may_follow_the_command():
    result = run_shardctl(
        "profile", "-ojson", "show", "--request-timeout", "1m30s", "--endpoints=a"
    ).json
    assert (result["request_timeout"]["value"], result["endpoints"]["value"]) == (90, "a")
    assert "'--profile' requires an argument" in run_shardctl("cluster", "status", "--profile").err
    assert run_shardctl("--version").out == f"shardctl {run_shardctl('version').out}"
    assert "No such option" in run_shardctl("cluster", "status", "--unknown").err


def test_group_without_a_subcommand_prints_help():
    result = run_shardctl("executor")
    assert result.status == cli_errors.USAGE
    assert "cordon" in result.out + result.err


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


def test_control_characters_are_replaced():
    assert "\x1b" not in output.align_columns([["a", "\x1b[2J"]])
    body = json.dumps({"key": "k", "why": "\x1b[2Jgone", "list": [], "flag": True}).encode()
    text = output.format_item(body, "key", "table")
    assert "\x1b" not in text
    assert "gone" in text
    assert "\x1b" not in cli_errors.format_error("x", errors.Refused("\x1b[2J\nmore"))


def test_columns_align_by_display_width():
    text = output.align_columns([["名前", "x"], ["ab", "y"], ["a", ""]])
    assert text.splitlines() == ["名前  x", "ab    y", "a"]


def run_python(*arguments):
    return subprocess.run(
        [sys.executable, *arguments], capture_output=True, text=True, timeout=30, check=False
    )


def test_without_its_extra_the_command_says_what_to_install():
    for missing in ("click", "rich"):
        code = f"import sys; sys.modules[{missing!r}] = None; "
        code += "import shard_coordinator.cli.main as m; m.main()"
        result = run_python("-c", code)
        assert result.returncode == 2
        assert result.stderr.count("\n") == 1
        assert "shard-coordinator[cli]" in result.stderr


def test_the_command_exits_5_when_no_node_is_there():
    closed_url = f"http://127.0.0.1:{free_port()}"
    arguments = ("--endpoints", closed_url, "--request-timeout", "0.2", "namespace", "list")
    result = run_python("-m", "shard_coordinator.cli.main", *arguments)
    assert result.returncode == cli_errors.UNREACHABLE
    assert result.stderr.count("\n") == 1
    assert result.stdout == ""


def test_the_version_command_prints_a_version_number():
    result = run_python("-m", "shard_coordinator.cli.main", "version")
    assert result.returncode == 0
    assert result.stdout.strip()[0].isdigit()


def test_nested_records_are_shown():
    blocked = [{"key": "a", "reason": "pinned"}, {"key": "b", "reason": "no_target"}]
    body = json.dumps({"blocked": blocked, "labels": {}}).encode()
    assert output.format_item(body, "id", "table").splitlines() == [
        "blocked  key=a, reason=pinned; key=b, reason=no_target",
        "labels   -",
    ]


def test_a_profile_file_may_deviate_from_strict_toml(tmp_path, monkeypatch):
    monkeypatch.setenv("SHARDCTL_CONFIG_DIR", str(tmp_path))
    # CR line ends, a dash in a key, an unquoted duration, and other capitalisation.
    text = '[profiles.a]\rrequest-timeout = 1m\rno_header = True\routput = "JSON"'
    (tmp_path / "config.toml").write_text(text)
    result = run_shardctl("profile", "show", "--profile", "a").json
    assert (result["request_timeout"]["value"], result["no_header"]["value"]) == (60, True)
