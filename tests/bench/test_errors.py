"""The scoring of the web incidents, and the proxy's configuration."""

import itertools

import pytest

from bench.errors import command, traffic
from bench.errors.command import Outcome, Run
from bench.errors.scenes import SCENES
from bench.errors.site import HOSTS, proxy_config
from bench.errors.traffic import Reply, Request


def served_by(copy_ids, key="a"):
    """A dash is a failed request."""
    return [
        Request(key, at, None if copy_id == "-" else Reply("web1", copy_id, at))
        for at, copy_id in enumerate(copy_ids)
    ]


@pytest.mark.parametrize(
    ("copy_ids", "count"),
    [("AA-AA", 0), ("AABBCC", 0), ("AB-A", 1), ("ABABA", 1)],
    ids=["a failure", "two moves", "an old copy returns", "a key counts once"],
)
def test_a_key_has_two_owners_if_an_earlier_copy_is_used_again(copy_ids, count):
    requests = served_by(copy_ids) + served_by("DE", key="b")
    assert traffic.count_keys_with_two_owners(requests) == count


def test_a_request_that_waited_for_the_new_owner_is_no_second_owner():
    waited = Request("a", due_s=-1, reply=Reply("web2", "B", at=9))
    assert traffic.count_keys_with_two_owners([waited, *served_by("AB")]) == 0


def test_failures_are_counted_only_for_the_given_keys():
    requests = served_by("A---") + served_by("BBBB", key="b")
    assert traffic.failed_percent(requests, ["a", "b"]) == 37.5
    assert traffic.failed_percent(requests, ["b"]) == 0


def test_keys_are_requested_equally_often_and_round_robin_brings_each_to_every_host():
    keys = [f"key-{number}" for number in range(len(HOSTS) * traffic.KEYS_PER_HOST)]
    order = list(itertools.islice(traffic.shuffled_passes(keys), 60 * len(keys)))
    assert sorted(order) == sorted(keys * 60)
    assert set(zip(order, itertools.cycle(HOSTS))) == set(itertools.product(keys, HOSTS))


def test_each_host_gets_equally_many_keys_or_none_are_chosen():
    host_by_key = {f"{host}-{n}": host for host in HOSTS for n in range(traffic.KEYS_PER_HOST)}
    assert traffic.even_keys(host_by_key | {"more": HOSTS[0]}) == host_by_key
    host_by_key.popitem()
    assert traffic.even_keys(host_by_key) == {}


@pytest.mark.parametrize(
    ("scene", "keys"), [("frozen", ["b"]), ("poison", ["b", "c"]), ("outage", [])]
)
def test_the_other_keys_are_those_that_the_incident_does_not_concern(scene, keys):
    assert SCENES[scene].other_keys({"a": "web1", "b": "web2", "c": "web1"}) == keys


@pytest.mark.parametrize(("system", "count"), [("hashing", 0), ("default", 1), ("health", 1)])
def test_only_our_own_second_owner_fails_the_run(system, count):
    outcome = Outcome(5.0, 0.0, last_failure_s=3, keys_with_two_owners=2)
    assert len(command.to_result([(Run("frozen", system), outcome)], seconds=60).failures) == count


def test_the_two_proxies_differ_only_in_how_they_choose_a_host():
    ours, hashed = (
        proxy_config(8000, {"web1": 8001}, is_hashed=is_hashed).splitlines()
        for is_hashed in (False, True)
    )
    assert {line.strip() for line in {*ours} ^ {*hashed}} == {
        "balance roundrobin",
        "balance uri",
        "hash-type consistent",
    }
    addresses = {line.split()[-1] for line in ours if line.startswith(("    bind", "    server"))}
    assert addresses == {"127.0.0.1:8000", "127.0.0.1:8001"}
