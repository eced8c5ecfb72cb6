"""`Endpoints`, which chooses the node for each request, and the parsing of endpoint addresses.

Reads stay with one node until it fails. Requests that need the leader follow the *leader hint*, the
URL that nodes put in their responses. A *failure* is a connection error or timeout, and a *refusal*
is a response that the node cannot serve right now. For `AVOID_S` after a node's failure, hints
that name it are ignored.
"""

import random

import pytest

from shard_coordinator.network.endpoints import (
    AVOID_S,
    AVOIDED_MAX,
    Endpoints,
    normalize_url,
    parse_endpoints,
)

A, B, C = "http://a:7070", "http://b:7070", "http://c:7070"


def three_endpoints(seed=0):
    return Endpoints([A, B, C], random.Random(seed))


def test_clients_start_at_different_nodes():
    starts = {three_endpoints(seed).pick(needs_leader=False) for seed in range(20)}
    assert starts == {A, B, C}


def test_reads_stay_with_a_node_until_it_fails():
    nodes = three_endpoints()
    first = nodes.pick(needs_leader=False)
    assert nodes.pick(needs_leader=False) == first
    nodes.observe_failure(first, now=0.0)
    assert nodes.pick(needs_leader=False) != first


def test_leader_requests_follow_the_leader_hint():
    nodes = three_endpoints()
    assert nodes.pick(needs_leader=True) == nodes.pick(needs_leader=False)
    nodes.observe_leader(C + "/", now=0.0)
    assert nodes.leader == C
    assert nodes.pick(needs_leader=True) == C


def test_a_leader_may_be_a_node_that_was_not_configured():
    nodes = three_endpoints()
    nodes.observe_leader("http://d:7070", now=0.0)
    assert nodes.pick(needs_leader=True) == "http://d:7070"
    assert nodes.pick(needs_leader=False) in {A, B, C}


def test_a_failed_leader_is_not_retried_at_once():
    nodes = three_endpoints()
    nodes.observe_leader(C, now=0.0)
    nodes.observe_failure(C, now=0.0)
    nodes.observe_leader(C, now=AVOID_S - 0.1)
    assert nodes.leader is None
    nodes.observe_leader(C, now=AVOID_S)
    assert nodes.leader == C


def test_a_leader_that_refuses_is_forgotten_until_the_next_hint():
    nodes = three_endpoints()
    nodes.observe_leader(C, now=0.0)
    nodes.observe_refusal(C)
    assert nodes.leader is None
    nodes.observe_leader(C, now=0.0)
    assert nodes.leader == C


def test_failures_of_another_node_do_not_move_reads():
    nodes = three_endpoints()
    chosen = nodes.pick(needs_leader=False)
    nodes.observe_failure(next(url for url in (A, B, C) if url != chosen), now=0.0)
    assert nodes.pick(needs_leader=False) == chosen


def test_a_tls_client_is_not_redirected_to_plain_http():
    nodes = Endpoints(["https://a", "https://b"], random.Random(0))
    nodes.observe_leader("http://b", now=0.0)
    assert nodes.leader is None
    nodes.observe_leader("https://b", now=0.0)
    assert nodes.leader == "https://b"


def test_an_invalid_leader_hint_is_ignored():
    nodes = three_endpoints()
    nodes.observe_leader("javascript:alert(1)", now=0.0)
    assert nodes.leader is None


def test_memory_of_failed_nodes_is_bounded():
    nodes = three_endpoints()
    for number in range(3 * AVOIDED_MAX):
        nodes.observe_failure(f"http://gone-{number}", now=0.0)
    assert len(nodes._avoid_until) == AVOIDED_MAX


def test_equal_endpoints_count_once():
    assert Endpoints([A, A + "/"], random.Random(0)).count == 1


@pytest.mark.parametrize(
    "url", ["", "a:7070", "ftp://a", "http://", "http://u:p@a", "http://a?x=1", "http://a:port"]
)
def test_invalid_endpoints_are_rejected(url):
    with pytest.raises(ValueError):  # noqa: PT011 - the text differs by what is wrong
        normalize_url(url)


@pytest.mark.parametrize(
    ("text", "urls"),
    [
        (A, (A,)),
        (f"{A}/, b:7070,c,", (A, B, C)),
        (["a", " b:7070 ", A], (A, B)),
        ("[::1] [::1]:80", ("http://[::1]:7070", "http://[::1]:80")),
        ("a/? http://b:7070/#", (A, B)),
        ("a/shards/,https://b", (A + "/shards", "https://b")),
    ],
)
def test_endpoints_may_be_one_string_and_omit_the_scheme(text, urls):
    assert parse_endpoints(text) == urls


@pytest.mark.parametrize("text", ["a:port", "http:/a", "u:p@a", "::1", ":7070", "[::1", [""]])
def test_a_malformed_address_is_rejected(text):
    with pytest.raises(ValueError, match="invalid endpoint"):
        parse_endpoints(text)


@pytest.mark.parametrize("text", ["http://u:secret@a", "u:secret@a:x", "http://u:secret,1@a"])
def test_the_error_for_an_endpoint_does_not_show_its_password(text):
    with pytest.raises(ValueError, match="remove the user, password") as raised:
        parse_endpoints(text)
    assert "secret" not in str(raised.value)


def test_an_empty_endpoint_list_is_rejected():
    with pytest.raises(ValueError, match="at least one"):
        Endpoints([], random.Random(0))
