"""The README's results agree with the tables of bench/README.md.

Each test builds the README's words from a table, so a new measurement fails it until they match.
"""

import re

from bench.page import BEGIN_MARKER, END_MARKER, PAGE_PATH
from coordinator.core.model.policy import Policy

README = (PAGE_PATH.parents[1] / "README.md").read_text()
OURS = "**Shard Coordinator**"


def section(name):
    return PAGE_PATH.read_text().split(BEGIN_MARKER.format(name))[1].split(END_MARKER)[0]


def cells(name, *labels):
    """Return the other cells of the row that begins with these, without their parentheses."""
    start = f"| {' | '.join(labels)} | "
    (row,) = [line for line in section(name).splitlines() if line.startswith(start)]
    return [cell.partition(" (")[0] for cell in row[len(start) : -2].split(" | ")]


def sizes(limit, rule):
    return [int(cell) for cell in cells("day-executors-measures", limit, rule)]


def size_range(limit, rule):
    return f"{min(sizes(limit, rule))} to {max(sizes(limit, rule))}"


def seconds(cell):
    number, unit = cell.split()
    return float(number) / {"s": 1, "ms": 1000}[unit]


def result(anchor):
    """Return the README's row that links to this heading of the benchmarks."""
    (row,) = re.findall(rf"(?m)^\| \[.*\]\(bench/README\.md#{anchor}\) (\|.*)", README)
    return row


def test_each_result_is_checked_here_and_says_whether_it_is_simulated():
    rows = re.findall(r"(?m)^\| \[.*\]\(bench/README\.md#(.*?)\) \| .* \| (\w+)", README)
    assert dict(rows) == {
        "executors-needed": "Simulated",
        "incidents": "Simulated",
        "skewed-web-traffic": "Real",
        "leader-failover-and-shard-moves": "Real",
        "core-operations": "Real",
        "typed-calls": "Real",
        "sizing": "Real",
    }


def test_the_executors_needed_match():
    ours, hashing = (size_range("1 % avoidable", rule) for rule in (OURS, "Hashing"))
    assert result("executors-needed").startswith(f"| {ours}, where hashing needs {hashing} |")
    pairs = zip(sizes("1 % avoidable", "Hashing"), sizes("1 % avoidable", OURS), strict=True)
    assert sum(theirs - ours in {1, 2} for theirs, ours in pairs) == 2
    assert "On two of the loads, we save only one or two executors." in result("executors-needed")


def test_ubers_rule_needs_about_as_few_executors():
    assert re.search(r"Uber's .* needs about as few\sexecutors", README)
    pairs = zip(sizes("1 % avoidable", "Uber's rule"), sizes("1 % avoidable", OURS), strict=True)
    assert max(abs(theirs - ours) for theirs, ours in pairs) <= 1


def test_the_incidents_match_and_hashing_wins_the_second():
    row = result("incidents")
    ours, hashing, *_ = cells("incidents", "One worker crashes 3 s after each start")
    assert f"down for {ours} of the time, against {hashing} with hashing" in row
    ours, hashing, *_ = cells(
        "incidents", "The same in a fleet without room, at 85 % of its capacity"
    )
    assert f"{hashing}, against our {ours}." in row
    assert float(ours.removesuffix(" %")) > float(hashing.removesuffix(" %"))


def test_the_drawn_incidents_match():
    wins, _, losses, *_ = cells("incidents-drawn", "100")
    assert f"Of 100 drawn crash incidents, we win {wins} and lose {losses}." in result("incidents")


def test_the_slow_requests_beside_a_hot_key_match():
    row = result("skewed-web-traffic")
    hashing, bounded, ours, *_ = cells("skew", "A key turns hot: other keys")
    assert f"| {ours} of the other keys' requests are slow or fail, against {hashing} with" in row
    hashing, bounded_in_pool, default, limited = cells("skew", "A pool: other keys")
    assert f"it is {limited} with `max_concurrent_requests`, and {default} without" in row
    assert f"without, against {hashing} with hashing." in row
    assert f"win**, with {bounded} and {bounded_in_pool}." in row


def test_the_times_to_replace_a_leader_match():
    row = result("leader-failover-and-shard-moves")
    (killed,) = cells("failover", "Leader killed: until a write succeeds")
    (frozen,) = cells("failover", "Leader frozen: until a write succeeds")
    assert f"again after {seconds(killed):.2f} s" in row
    assert f"freezes, they need {seconds(frozen):.1f} s" in row


def test_the_time_of_a_drain_matches():
    time, *_ = cells("compare", "A drain of 1,000 shards")
    assert f"1,000 shards move in {seconds(time):.1f} s" in result("core-operations")


def test_the_cost_of_a_call_matches_and_redis_wins_with_one_caller():
    ratio, *_ = cells("calls", "64 callers", "Redis")
    assert f"| {float(ratio):.2f} of a Redis command's CPU |" in result("typed-calls")
    ratio, *_ = cells("calls", "One caller", "Redis")
    assert (float(ratio) > 1) == ("**Redis wins** with one" in result("typed-calls"))
    ratio, *_ = cells("calls", "`ask_many`", "A Redis pipeline")
    assert (float(ratio) > 1) == ("in a pipeline." in result("typed-calls"))


def test_the_memory_matches():
    assert cells("scale", "1,000 executors")[0] == "100,000 shards"
    memory, _ = cells("scale", "Peak memory of a node")
    assert f"| {memory} per node for 100,000 shards |" in result("sizing")


def test_the_pauses_after_a_failure_follow_from_the_default_policy():
    policy = Policy()
    lease_s, mass_failure_s = policy.lease_ttl_s, policy.lease_ttl_s + policy.mass_failure_hold_s
    assert f"its right to run them for {lease_s:g} s" in README
    assert f"pause for about {lease_s:g} s, or about {mass_failure_s:g} s" in README
