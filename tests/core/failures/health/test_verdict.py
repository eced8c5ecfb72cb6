"""`judge` compares executors, here a, b and c of one pool. The present time is 100 s."""

import random

import pytest

from coordinator.core.failures.health.verdict import Evidence, judge

FAILS = Evidence(failing=10, failing_since=80, failed_at=99, grace_s=10)
WORKS = Evidence(working=10, works_since=0, worked_at=100)
POOLS = dict.fromkeys("abc", "")


@pytest.mark.parametrize(
    ("evidence", "suspects", "blamed", "is_outage"),
    [
        pytest.param([WORKS._replace(failing=5)] * 3, "", "", False, id="a third of the shards"),
        pytest.param([FAILS, WORKS, WORKS], "a", "a", False, id="one host"),
        pytest.param([FAILS, FAILS, WORKS._replace(failing=5)], "ab", "ab", False, id="most hosts"),
        pytest.param([FAILS] * 3, "", "", True, id="everything"),
        pytest.param([FAILS, Evidence()], "a", "", True, id="an empty peer"),
        pytest.param(
            [FAILS._replace(working=8), WORKS._replace(failing=9)], "", "", True, id="chance"
        ),
        pytest.param([FAILS._replace(failed_at=85), WORKS], "a", "", False, id="a brief fault"),
        pytest.param([FAILS, WORKS._replace(worked_at=85)], "a", "", False, id="an idle peer"),
        pytest.param([FAILS, WORKS._replace(works_since=95)], "a", "", False, id="a recovery"),
    ],
)
def test_the_verdict(evidence, suspects, blamed, is_outage):
    verdict = judge(dict(zip("abc", evidence, strict=False)), POOLS)
    assert verdict == (set(suspects), set(blamed), is_outage)


@pytest.mark.parametrize("pools", [{"a": "gpu", "b": ""}, {"a": ""}])
def test_an_executor_that_cannot_take_the_shards_is_no_peer(pools):
    assert not judge({"a": FAILS, "b": WORKS}, pools).suspects


def test_an_excluded_executor_is_blamed_for_any_failure_unless_all_fail():
    assert judge({"a": WORKS._replace(failing=1), "b": WORKS}, POOLS, {"a"}).blamed == {"a"}
    assert not judge({"a": FAILS, "b": FAILS}, POOLS, {"a"}).blamed


def test_a_suspect_is_blamed_exactly_if_some_single_peer_would_blame_it():
    rng = random.Random(1)
    for _ in range(1_000):
        (since, at), *periods = (sorted(rng.choices(range(30), k=2)) for _ in range(6))
        suspect = FAILS._replace(failing_since=since, failed_at=at, has_worked=rng.random() < 0.8)
        peers = [WORKS._replace(works_since=start, worked_at=end) for start, end in periods]

        together = judge(
            dict(zip("abcdef", [suspect, *peers], strict=True)), dict.fromkeys("abcdef", "")
        )
        singly = [judge({"a": suspect, "b": peer}, POOLS).blamed for peer in peers]
        assert together.blamed == set().union(*singly)
