"""Parsing and validation of a node's settings.

`parse_settings` takes TOML text and the environment variables that override it, and reports all
errors at once. A variable `SHARD_COORDINATOR__A__B` sets the key `a.b`. `MINIMAL` is the smallest
valid settings file, with only the node "n1" at 127.0.0.1:7071.
"""

import re
from pathlib import Path

import pytest

from coordinator.config.settings import (
    LogFormat,
    SettingsError,
    load_settings,
    parse_settings,
)
from coordinator.core.model.policy import BalancerMode
from coordinator.core.model.types import NamespaceKind
from shard_coordinator._support.parsing.hosts import split_address
from tests.config.parsing import MINIMAL, assert_has_error, parse_errors


def test_a_name_peers_and_a_choice_of_storage_are_enough():
    settings = parse_settings(MINIMAL, environ={})
    assert settings.api_address == ("127.0.0.1", 7070)
    assert settings.api_url == "http://127.0.0.1:7070"
    assert settings.limits.watch_waiters == 10_000
    assert settings.log.format is LogFormat.TEXT


def test_all_errors_are_reported_at_once_with_their_paths():
    errors = parse_errors(
        """
        nod = 1
        storage.dir = ""
        [node]
        name = [3]
        peers = { n1 = "x", n2 = 5 }
        [api]
        bind = "0.0.0.0:70"
        [limits]
        watch_waiter = 5
        connections = true
        header_timeout_s = 0
        [log]
        level = "loud"
        [namespaces.A]
        kind = "fixed"
        policy = { lease_ttl_s = nan, balancer = { start_gap = -1, moed = "on" } }
        [namespaces.b]
        kind = "open"
        shard_count = 4
        """
    )
    assert [error.partition(": ")[0] for error in errors] == [
        "nod",
        "node.name",
        "node.peers.n2",
        "log.level",
        "limits.watch_waiter",
        "limits.connections",
        "limits.header_timeout_s",
        "namespaces.A.policy.lease_ttl_s",
        "namespaces.A.policy.balancer.moed",
        "namespaces.A.policy.balancer.start_gap",
        # The errors above are unknown keys and invalid types or ranges. Further checks follow.
        "node.peers.n1",  # not HOST:PORT
        "api.advertised_url",  # required with a wildcard address
        "api.bind",  # exposed without TLS and tokens
        "namespaces.A",  # not a valid name
        "namespaces.A.shard_count",  # required for a fixed namespace
        "namespaces.b.shard_count",  # not allowed for an open one
    ]
    assert "limits.watch_waiter: unknown key; did you mean watch_waiters?" in errors


@pytest.mark.parametrize("section", ["node", "api", "security", "log", "limits", "namespaces"])
def test_a_section_that_is_not_a_table_is_reported(section: str):
    text = MINIMAL if section != "node" else ""
    assert f"{section}: must be a table, not a number" in parse_errors(f"{section} = 5\n{text}")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "node.name: is missing"),
        ('[node]\nname = "n1"', "node.peers: is missing"),
        ('[node]\nname = "n/1"\npeers = {}', "node.name: 'n/1' does not match"),
        (
            '[node]\nname = "n1"\npeers = { n2 = "127.0.0.1:1" }',
            "node.peers.n1: is missing: node.peers must include this node",
        ),
        (
            '[node]\nname = "n1"\npeers = { n1 = "127.0.0.1:1", n2 = "127.0.0.1:1" }',
            "node.peers.n2: has the same address as node.peers.n1",
        ),
    ],
)
def test_a_node_must_be_a_member_with_its_own_address(text: str, expected: str):
    assert_has_error(text, starting_with=expected)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("log = true", "log: must be a table, not a boolean"),
        ('log = "x"', "log: must be a table, not a string"),
        ("log = [1]", "log: must be a table, not a list"),
        ("log = 2026-01-01", "log: must be a table, not a date"),
        ("[namespaces]\nx = {}", "namespaces.x.kind: is missing"),
        ('[api]\nbind = "here"', "api.bind: 'here' is not HOST:PORT"),
        (
            '[namespaces.x]\nkind = "open"\npolicy = { lease_ttl_s = 2.0 }',
            "namespaces.x.policy.heartbeat_interval_s: must be at most half of lease_ttl_s (2)",
        ),
    ],
)
def test_each_error_states_what_is_wrong(text: str, expected: str):
    # The text comes first, so that its keys are outside any section.
    assert_has_error(text + MINIMAL, starting_with=expected)


def test_a_member_with_a_bad_name_is_reported():
    text = MINIMAL.replace(" }", ', "n 2" = "127.0.0.1:2" }')
    assert parse_errors(text) == [
        "node.peers.n 2: 'n 2' does not match [A-Za-z0-9][A-Za-z0-9._-]{0,62}"
    ]


@pytest.mark.parametrize(
    "url",
    [
        "10.0.0.1:7070",
        "ftp://h",
        "http://",
        "http:// ",
        "http://h/path",
        "http://h?x=1",
        "http://u@h",
        "http://h:99999",
    ],
)
def test_an_advertised_url_is_scheme_and_host_only(url: str):
    (error,) = parse_errors(f'{MINIMAL}\n[api]\nadvertised_url = "{url}"')
    assert error.startswith("api.advertised_url: ")


def test_a_trailing_slash_of_the_advertised_url_is_dropped():
    settings = parse_settings(
        f'{MINIMAL}\n[api]\nadvertised_url = "https://c.example/"', environ={}
    )
    assert settings.api_url == "https://c.example"


STORAGE_VARIABLE = "SHARD_COORDINATOR__STORAGE__DIR"
NO_STORAGE = MINIMAL.replace('storage.dir = ""', "")


@pytest.mark.parametrize("section", ["", "[storage]", '[storage]\n# dir = "journal"'])
def test_the_place_of_the_journal_is_required(section):
    (error,) = parse_errors(NO_STORAGE + section)
    assert error.startswith("storage.dir: is missing: set it to a lasting folder")


@pytest.mark.parametrize("text", ["", " "])
@pytest.mark.parametrize("section", ["", '[storage]\ndir = ""', '[storage]\ndir = "journal"'])
def test_an_empty_variable_does_not_turn_the_journal_off(section, text):
    (error,) = parse_errors(NO_STORAGE + section, **{STORAGE_VARIABLE: text})
    assert error.startswith(f"storage.dir ({STORAGE_VARIABLE}): is empty")


@pytest.mark.parametrize(("text", "folder"), [("/var/journal", "/var/journal"), ('""', "")])
def test_a_variable_can_choose_a_journal_or_memory(text, folder):
    assert parse_settings(NO_STORAGE, {STORAGE_VARIABLE: text}).storage.dir == folder


def test_the_environment_overrides_the_file():
    settings = parse_settings(
        MINIMAL + '[namespaces.rooms]\nkind = "open"',
        {
            "SHARD_COORDINATOR__API__BIND": "127.0.0.1:8070",
            "SHARD_COORDINATOR__LIMITS__WATCH_WAITERS": "7",
            "SHARD_COORDINATOR__LOG__FORMAT": "json",
            "SHARD_COORDINATOR__SECURITY__INSECURE": "true",
            "SHARD_COORDINATOR__NODE__PEERS__N2": "10.0.0.2:7071",
            "SHARD_COORDINATOR__NAMESPACES__ROOMS__POLICY": "{balancer = {mode = 'off'}}",
            "SHARD_COORDINATOR__NAMESPACES__JOBS__KIND": "open",
            "OTHER__NODE__NAME": "n9",
        },
    )
    assert settings.api.bind == "127.0.0.1:8070"
    assert settings.limits.watch_waiters == 7
    assert settings.log.format is LogFormat.JSON
    assert settings.security.insecure
    assert settings.node.peers == {"n1": "127.0.0.1:7071", "n2": "10.0.0.2:7071"}
    assert settings.namespaces["rooms"].policy.balancer.mode is BalancerMode.OFF
    assert settings.namespaces["jobs"].kind is NamespaceKind.OPEN


def test_an_environment_error_names_the_variable():
    errors = parse_errors(
        MINIMAL,
        SHARD_COORDINATOR__LIMITS__WATCH_WAITERS="many",
        SHARD_COORDINATOR__LIMITS__WAITERS="1",
        SHARD_COORDINATOR__API="5",
        SHARD_COORDINATOR__NODE__NAME__X="5",
    )
    # The last variable treats the string `node.name` as a table.
    deep = "node.name (SHARD_COORDINATOR__NODE__NAME__X): is not a table"
    assert deep in errors
    assert (
        "limits.watch_waiters (SHARD_COORDINATOR__LIMITS__WATCH_WAITERS): expected int, got str"
        in errors
    )
    assert any(
        error.startswith("limits.waiters (SHARD_COORDINATOR__LIMITS__WAITERS): unknown key")
        for error in errors
    )
    assert "api (SHARD_COORDINATOR__API): must be a table, not a number" in errors


def test_a_missing_or_malformed_file_is_reported_with_the_cause(tmp_path: Path):
    with pytest.raises(SettingsError, match="No such file"):
        load_settings(tmp_path / "absent.toml", environ={})
    path = tmp_path / "node.toml"
    path.write_bytes(b"\xff\xfe")
    with pytest.raises(SettingsError, match="is not UTF-8"):
        load_settings(path, environ={})
    path.write_text("[node")
    with pytest.raises(SettingsError, match="is not TOML"):
        load_settings(path, environ={})


def test_a_file_may_have_at_most_one_mebibyte(tmp_path: Path):
    path = tmp_path / "node.toml"
    path.write_text("#" * (2**20 + 1))
    with pytest.raises(SettingsError, match="is larger than"):
        load_settings(path, environ={})
    path.write_text(MINIMAL + "#" * (2**20 - len(MINIMAL)))
    assert load_settings(path, environ={}).node.name == "n1"


@pytest.mark.parametrize(
    ("address", "parts"),
    [("h:1", ("h", 1)), ("[::1]:65535", ("::1", 65535)), ("127.0.0.1:7070", ("127.0.0.1", 7070))],
)
def test_an_address_is_host_and_port(address: str, parts: tuple[str, int]):
    assert split_address(address) == parts


@pytest.mark.parametrize("address", ["h", "h:", ":1", "h:0", "h:65536", "h:x", "::1:7070", "h:1 "])
def test_invalid_addresses_are_rejected(address: str):
    with pytest.raises(ValueError, match=re.escape(repr(address))):
        split_address(address)
