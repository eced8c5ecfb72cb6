"""Settings that expose a node beyond loopback need TLS and tokens, or `security.insecure`.

The TLS settings must also be complete. The `peer_` settings protect Raft traffic between nodes, and
the `api_` settings the HTTP API. Nothing is bound here. `MINIMAL` is the smallest valid settings
file, with the node "n1" on loopback, and `parse_errors` returns all errors of a file.
"""

import pytest

from coordinator.config.settings import (
    parse_settings,
)
from shard_coordinator._support.parsing.hosts import is_loopback
from tests.config.parsing import MINIMAL, assert_has_error, parse_errors


@pytest.mark.parametrize("bind", ["0.0.0.0:7070", "10.0.0.1:7070", "[::]:7070", "example.org:7070"])
def test_an_unprotected_api_off_loopback_needs_the_insecure_setting(bind: str):
    api = f'[api]\nbind = "{bind}"\nadvertised_url = "http://10.0.0.1:7070"'
    (error,) = parse_errors(f"{MINIMAL}\n{api}")
    assert error.startswith("api.bind: ")
    assert "security.insecure = true" in error
    allowed = parse_settings(f"{MINIMAL}\n{api}\n[security]\ninsecure = true", environ={})
    assert allowed.api_url == "http://10.0.0.1:7070"


NODE = 'storage.dir = ""\n[node]\nname = "n1"\n'


def test_a_raft_port_off_loopback_is_refused_without_certificates():
    (error,) = parse_errors(NODE + 'peers = { n1 = "10.0.0.1:7071" }')
    assert error.startswith("node.peers.n1: 10.0.0.1 is not loopback")


RAFT_CERTIFICATES = 'peer_ca = "ca.pem"\npeer_certificate = "n1.pem"\npeer_key = "n1.key"'


def test_certificates_allow_a_public_raft_port_but_not_a_public_api():
    raft = NODE + 'peers = { n1 = "10.0.0.1:7071" }'
    assert (
        parse_settings(f"{raft}\n[security]\n{RAFT_CERTIFICATES}", environ={}).security.peer_key
        == "n1.key"
    )
    (error,) = parse_errors(
        f'{raft}\n[api]\nbind = "10.0.0.1:7070"\n[security]\n{RAFT_CERTIFICATES}'
    )
    assert error.startswith(
        "api.bind: 10.0.0.1 is not loopback and lacks security.tokens_file and"
        " security.api_certificate"
    )


# Ends with the section `[security]`, to which tests append keys.
PUBLIC_API = f'{MINIMAL}\n[api]\nbind = "10.0.0.1:7070"\n[security]\n'


API_CERTIFICATE = 'api_certificate = "api.pem"\napi_key = "api.key"'


@pytest.mark.parametrize(
    ("security", "missing"),
    [
        ("", "security.tokens_file and security.api_certificate"),
        ('tokens_file = "t"', "security.api_certificate"),
        (API_CERTIFICATE, "security.tokens_file"),
    ],
)
def test_an_api_off_loopback_needs_tokens_and_a_certificate(security: str, missing: str):
    (error,) = parse_errors(PUBLIC_API + security)
    assert f"10.0.0.1 is not loopback and lacks {missing}, so anyone" in error
    assert parse_settings(f"{PUBLIC_API}{security}\ninsecure = true", environ={}).api.bind


def test_tokens_and_a_certificate_allow_a_public_https_api():
    settings = parse_settings(f'{PUBLIC_API}{API_CERTIFICATE}\ntokens_file = "t"', environ={})
    assert settings.api_url == "https://10.0.0.1:7070"


@pytest.mark.parametrize(
    ("security", "expected"),
    [
        ('api_key = "x"', "security.api_certificate: is required with security.api_key"),
        ('api_certificate = "x"', "security.api_key: is required with"),
        ('api_client_ca = "x"', "security.api_certificate: is required with"),
        ('api_client_ca = "x"', "security.tokens_file: is required with"),
        (
            f'{API_CERTIFICATE}\n[api]\nadvertised_url = "http://h"',
            "api.advertised_url: must be https://",
        ),
    ],
)
def test_api_tls_settings_must_be_complete(security: str, expected: str):
    assert_has_error(f"{MINIMAL}\n[security]\n{security}", starting_with=expected)


@pytest.mark.parametrize(
    ("security", "expected"),
    [
        ('peer_ca = "x"', "security.peer_certificate: is required with security.peer_ca"),
        ('peer_ca = "x"', "security.peer_key: is required with security.peer_ca"),
        ('peer_key = "x"', "security.peer_ca: is required with security.peer_key"),
        ('peer_names = { n9 = "x" }', "security.peer_names.n9: is not listed in node.peers"),
        (
            f'{RAFT_CERTIFICATES}\npeer_names = {{ n2 = "N1" }}',
            "security.peer_names.n2: 'n1' is already used by n1 (names are case-insensitive)",
        ),
    ],
)
def test_certificates_must_be_complete_and_name_one_member_each(security: str, expected: str):
    text = NODE + 'peers = { n1 = "127.0.0.1:1", n2 = "127.0.0.1:2" }'
    assert expected in parse_errors(f"{text}\n[security]\n{security}")


def test_only_a_nodes_own_raft_address_must_be_loopback_without_certificates():
    text = NODE + 'peers = { n1 = "127.0.0.1:1", n2 = "10.0.0.2:1" }'
    assert parse_settings(text, environ={}).node.peers["n2"] == "10.0.0.2:1"


def test_loopback_is_detected_without_dns():
    assert all(is_loopback(host) for host in ("127.0.0.1", "127.9.9.9", "::1", "localhost"))
    assert not any(is_loopback(host) for host in ("0.0.0.0", "::", "10.0.0.1", "localhost.example"))
