"""`shardctl` sends no command to a cluster that was not meant, and no token in the clear unasked.

`send` runs a command line, with a transport that records the requests instead of sending them.
"""

import os
import shlex
from functools import partial

import pytest

from shard_coordinator import Operator
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli import session
from shard_coordinator.cli.commands import run
from shard_coordinator.network.transport import Response
from tests.client.cli_run import run_shardctl

PROFILES = """
[profiles.prod]
endpoints = ["https://p1.test:7070", "https://p2.test:7070"]
token_file = "prod"
[profiles.staging]
Endpoints = "https://staging.test:7070"
[profiles.lab]
endpoints = "http://lab.test:7070"
token_file = "lab"
[profiles.json]
output = "json"
"""
PROD = "https://p1.test:7070"
OTHER = "http://other.test:7070"


@pytest.fixture
def send(tmp_path, monkeypatch):
    """Takes `VARIABLE=VALUE` words, without `SHARDCTL_`, and then arguments."""
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("SHARDCTL_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("SHARDCTL_CONFIG_DIR", str(tmp_path))
    (tmp_path / "config.toml").write_text(PROFILES)
    for name in ("prod", "lab"):
        (tmp_path / name).write_text(name)
        (tmp_path / name).chmod(0o600)
    sent = set()

    class RecordingTransport:
        async def request(self, _method, url, *, headers, **_):
            if url.endswith("/v1/namespaces"):
                sent.add((url.removesuffix("/v1/namespaces"), headers.get("Authorization")))
            return Response(200, {}, b'{"namespaces": []}')

        async def close(self):
            pass

    monkeypatch.setattr(session, "Operator", partial(Operator, transport=RecordingTransport()))

    def send(line, command="namespace list"):
        words = shlex.split(line)
        while words and "=" in words[0]:
            name, _, value = words.pop(0).partition("=")
            monkeypatch.setenv(f"SHARDCTL_{name}", value)
        return run_shardctl(*words, *command.split()), sent

    return send


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("--profile staging", "namespace delete orders --yes"),
        ("PROFILE=staging", "namespace list"),
        ("", "namespace list --profile staging"),
        ("", "profile use staging"),
    ],
)
def test_a_named_profile_is_refused_beside_another_clusters_variable(send, tmp_path, line, command):
    result, sent = send(f"ENDPOINTS={PROD} {line}", command)
    assert (result.status, sent) == (cli_errors.USAGE, set())
    assert "SHARDCTL_ENDPOINTS would override the endpoints of profile 'staging'" in result.err
    assert not (tmp_path / "current").exists()


@pytest.mark.parametrize(
    ("line", "url"),
    [
        (f"ENDPOINTS={PROD}/ --profile prod", PROD),
        (f"ENDPOINTS={PROD} --profile json", PROD),
        (f"ENDPOINTS={PROD} --profile staging --endpoints {OTHER}", OTHER),
        (f"ENDPOINTS={PROD}", PROD),  # beside the selected profile
        ("ENDPOINTS= --profile staging", "https://staging.test:7070"),
    ],
)
def test_a_profile_and_a_variable_that_leave_no_doubt_work(send, tmp_path, line, url):
    (tmp_path / "current").write_text("staging")
    result, sent = send(line)
    assert (result.status, [url for url, _ in sent]) == (0, [url])


def test_a_profile_can_be_shown_beside_another_clusters_variable(send):
    result, _ = send(f"ENDPOINTS={PROD} --profile staging", "profile show --origin")
    assert ["endpoints", PROD, "environment"] in result.rows


@pytest.mark.parametrize(
    "line",
    [
        "ENDPOINTS=n1.test:7070 TOKEN_FILE=prod",
        "ENDPOINTS=127.0.0.1,n1.test TOKEN=prod",
        "--endpoints n1.test --token-file prod",
    ],
)
def test_an_address_without_a_scheme_is_refused_with_a_token(send, line):
    result, sent = send(line)
    assert (result.status, sent) == (cli_errors.USAGE, set())
    assert "write https://n1.test:7070, or http://n1.test:7070 to send the token" in result.err


@pytest.mark.parametrize(
    "line",
    [
        f"--profile prod --endpoints {OTHER}",
        "--profile prod --endpoints other.test",
        f"ENDPOINTS={OTHER}",  # beside the selected profile
        f"ENDPOINTS={PROD} TOKEN_FILE=prod --endpoints {OTHER}",
        f"ENDPOINTS={PROD} TOKEN=prod --endpoints {OTHER}",
        f"TOKEN=prod --profile staging --endpoints {OTHER}",
    ],
)
def test_a_token_for_https_is_not_sent_to_a_plain_endpoint(send, tmp_path, line):
    (tmp_path / "current").write_text("prod")
    result, sent = send(line)
    assert sent == {(OTHER, None)}
    assert "pass --token-file" in result.warnings[0]


@pytest.mark.parametrize(
    ("line", "token"),
    [
        (f"ENDPOINTS={OTHER} TOKEN_FILE=lab", "lab"),
        (f"TOKEN=lab --endpoints {OTHER}", "lab"),
        (f"--profile lab --endpoints {OTHER}", "lab"),
        (f"--profile prod --endpoints {OTHER} --token-file lab", "lab"),
        ("--profile prod --endpoints https://localhost:7070", "prod"),
        ("ENDPOINTS=localhost,[::1],127.0.0.1:7170 TOKEN=lab", "lab"),
    ],
)
def test_a_token_is_sent_where_its_user_has_asked_for(send, line, token):
    result, sent = send(line)
    assert ([header for _, header in sent], result.warnings) == ([f"Bearer {token}"], [])


@pytest.mark.parametrize(("endpoints", "file"), [(PROD, "lab"), (OTHER, None)])
def test_an_exported_router_token_follows_the_same_rule(send, monkeypatch, endpoints, file):
    def refuse(*_, router_token_file, **__):
        raise ValueError(f"the file is {router_token_file}")

    monkeypatch.setattr(run, "Executor", refuse)
    line = f"ENDPOINTS={PROD} ROUTER_TOKEN_FILE=lab --endpoints {endpoints}"
    result, _ = send(line, "run -n jobs --shard a -- true")
    assert f"the file is {file}" in result.err
