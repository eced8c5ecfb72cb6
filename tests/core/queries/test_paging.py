"""Which holds page. Shards that always fail do not page for ever, and hide no new fault."""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.types import NamespaceKind
from coordinator.core.queries.conditions import blame
from coordinator.core.queries.conditions.model import Severity
from coordinator.core.queries.conditions.table import CONDITIONS
from tests.core.controller_world import World, fast_balancing_policy
from tests.core.failures.decisions.poison_worlds import (
    has_parked_shard,
    make_poisonous,
    supervised_world,
)
from tests.core.failures.decisions.task_worlds import ERROR, TaskWorld
from tests.core.queries.world_queries import current_holds
from tests.core.transfer_commands import COMMON_FIELDS, import_command

PAGING = {row.kind for row in CONDITIONS if row.alert and row.alert.severity == "page"}
IN_STARTS_AND_TASKS = pytest.mark.parametrize("place", ["start", "task"])


@pytest.fixture(autouse=True)
def short_news(monkeypatch):
    monkeypatch.setattr(blame, "RECENT_MINUTES", 3)


def new_world(**policy):
    return TaskWorld(executors=2, shards=20, policy=replace(fast_balancing_policy(), **policy))


def break_shards(world, count, place):
    keys = {str(number) for number in range(count)}
    if place == "task":
        world.fails = lambda _executor, key: key in keys
        return
    for executor in world.executors.values():
        executor.fails_to_start = keys
        for key in keys:
            executor.running.pop(key, None)


def printed(world):
    """The severity of each kind of hold that the check prints."""
    holds = current_holds(world)
    return {hold.kind: hold.severity for hold in holds if hold.severity is not Severity.INFO}


def samples(world, seconds):
    return [printed(world.run_for(2)) for _ in range(seconds // 2)]


@pytest.mark.long
@IN_STARTS_AND_TASKS
@pytest.mark.parametrize("poison_threshold", [3, None])
@pytest.mark.parametrize(("count", "pages_at_first"), [(1, False), (4, True)])
def test_broken_shards_become_a_notice(place, poison_threshold, count, pages_at_first):
    world = new_world(poison_threshold=poison_threshold)
    break_shards(world, count, place)
    at_first = printed(world.run_for(150))
    assert at_first["parked"] is Severity.WARNING
    assert bool(PAGING & at_first.keys()) is pages_at_first
    world.run_for(90)
    for holds in samples(world, 200):
        assert holds == {"parked": Severity.NOTICE}


@pytest.mark.long
@IN_STARTS_AND_TASKS
def test_an_election_and_the_retries_after_it_do_not_page_again(place):
    world = new_world()
    break_shards(world, 4, place)
    world.run_for(240).run_until(lambda w: len(w.namespace.strikes.auto_parked) == 4, within_s=60)
    world.elect_leader()
    for holds in samples(world, 200):
        assert holds == {"parked": Severity.NOTICE}


@pytest.mark.heavy
@IN_STARTS_AND_TASKS
def test_a_broken_shard_hides_neither_the_next_one_nor_an_outage(place):
    world = new_world()
    break_shards(world, 1, place)
    assert printed(world.run_for(240)) == {"parked": Severity.NOTICE}
    break_shards(world, 2, place)
    (hold,) = (hold for hold in current_holds(world.run_for(100)) if hold.needs_attention)
    assert "Of these, 1 broke in the last 3 minutes. 1: " in hold.message
    break_shards(world, 20, place)
    # An alert fires only if the same kind of hold lasts through the retries.
    assert PAGING.intersection(*samples(world.run_for(70), 60))


@pytest.mark.heavy
@IN_STARTS_AND_TASKS
def test_a_large_share_of_broken_shards_keeps_paging_through_an_election(place):
    world = new_world()
    break_shards(world, 8, place)
    world.run_for(240).run_until(lambda w: len(w.namespace.strikes.auto_parked) == 8, within_s=60)
    world.elect_leader()
    for holds in samples(world, 60):
        assert holds["failing"] is Severity.WARNING
        assert Severity.BLOCKING not in holds.values()


def test_a_shard_that_crashes_its_executors_becomes_a_notice_too():
    world = supervised_world(executors=3, shards=12)
    make_poisonous(world, "7")
    world.run_until(has_parked_shard, within_s=120)
    assert printed(world)["parked"] is Severity.WARNING
    assert printed(world.run_for(200))["parked"] is Severity.NOTICE


def test_a_host_whose_shards_have_moved_away_is_named_with_its_error():
    world = new_world()
    world.fails = lambda executor, _key: executor == "e1"
    world.run_until(lambda w: w.backed_off and not w.keys_owned_by("e1"), within_s=40)
    (hold,) = (hold for hold in current_holds(world) if hold.kind == "backed_off")
    assert hold.message.endswith(f"Last error there: {ERROR}.")


@pytest.mark.parametrize(
    ("failing", "shards", "are_few"),
    [(1, 2, True), (3, 20, True), (4, 40, False), (2, 8, False), (1, 1, False)],
)
def test_a_few_failing_shards_fail_the_check_but_do_not_page(failing, shards, are_few):
    world = TaskWorld(executors=1, shards=shards, policy=fast_balancing_policy())
    break_shards(world, failing, "task")
    world.run_until(lambda w: "failing" in printed(w), within_s=60)
    (hold,) = (hold for hold in current_holds(world) if hold.kind == "failing")
    assert (hold.severity, hold.affects_few) == (Severity.WARNING, are_few)


@pytest.mark.parametrize(
    ("owners", "kinds"),
    [
        (["w1", "w2"], {"unassigned", "import_unmatched"}),
        (["w1", "w2", None, None], {"import_unmatched"}),  # new tenants run
        (["e1", "w2"], {"import_unmatched"}),
        (["e1", "e2", "e3", None], set()),  # half adopted
        (["e1"], set()),  # e2 is a spare, and nothing waits
    ],
)
def test_executors_with_other_names_than_the_import_are_reported(owners, kinds):
    def reported():
        return {hold.kind for hold in current_holds(world) if hold.reason == "import_unmatched"}

    world = World(executors=2, shards=0, kind=NamespaceKind.OPEN)
    world.apply_command(commands.PauseBalancer(**COMMON_FIELDS, reason="test"))
    rows = [commands.ImportedShard(key=str(n), executor=name) for n, name in enumerate(owners)]
    world.apply_command(import_command(*rows))
    world.run_for(seconds=30)
    assert reported() == set()
    world.run_for(seconds=40)
    assert reported() == kinds


def test_a_task_that_is_given_up_during_an_election_does_not_count_as_unassigned():
    world = TaskWorld(executors=2, shards=1, policy=fast_balancing_policy())
    break_shards(world, 1, "task")
    world.run_until(lambda w: w.namespace.strikes.failed, within_s=600)
    world.elect_leader()
    for holds in samples(world.run_for(50), 60):
        assert "unassigned" not in holds
