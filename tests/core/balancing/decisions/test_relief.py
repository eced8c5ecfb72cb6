"""An executor that has no time left sheds load, as quickly as the pause of a move justifies."""

from functools import partial
from itertools import cycle

import pytest

from coordinator.core.balancing.decisions.relief import expects_relief
from coordinator.core.model.policy import BalanceBy, BalancerMode
from coordinator.core.model.reports import ProcessSignals
from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.queries.explain import explain
from coordinator.core.queries.pools import executors_needed
from coordinator.core.queries.status import recent_load
from coordinator.core.tracking.capacity import is_saturated
from tests.core import command_builders as cmd
from tests.core.balancing.trackers.heartbeats import heartbeat
from tests.core.builders import balancer_policy
from tests.core.controller_world import World
from tests.core.queries.findings import holds_by_name
from tests.core.simulated_executor import UNDECLARED_CAPACITY

CAPACITY = 2.0


class Workers(World):
    """Three executors at 60 % of their time. A full one's heaviest shard gets what is left.

    `seen` is the part of the time that loads show; None reports no loads. With `has_pool`, only a
    backlog shows that an executor is full.
    """

    def __init__(self, *, shards=30, pause_s=0.05, seen=1.0, has_pool=False, **policy):
        super().__init__(shards=shards, policy=balancer_policy(**policy), load_of=self._load)
        self.demand = {str(key): 1.8 / shards for key in range(shards)}
        self.stuck = set()
        self._pause_s, self._seen, self._has_pool = pause_s, seen, has_pool
        for name, executor in self.executors.items():
            executor.capacity = UNDECLARED_CAPACITY if has_pool else CAPACITY
            executor.report_process = partial(self._signals, name)
        self.run_until_settled().run_for(seconds=30)
        self.changed_at = self.now

    def demand_on(self, name):
        return sum(self.demand[key] for key in self.namespace.owned(name))

    def _load(self, key):
        if self._seen is None:
            return None
        load = self.demand[key]
        if load > 0.5:
            load -= max(0.0, self.demand_on(self.namespace.shards[key].executor) - 1.0)
        return CAPACITY * self._seen * (0.06 if self._has_pool else load)

    def _signals(self, name):
        demand = self.demand_on(name)
        if self._has_pool:
            backlog = 50.0 * (demand > 1.0 or name in self.stuck)
            return ProcessSignals(backlog=backlog, move_pause_s=self._pause_s)
        return ProcessSignals(busy_ratio=min(1.0, demand), move_pause_s=self._pause_s)

    def overload_e1(self, demand=0.7):
        self.demand[self.keys_owned_by("e1")[0]] = demand
        return self

    @property
    def moves(self):
        return self.started_handoffs(self.changed_at)

    def is_relieved(self):
        return max(map(self.demand_on, self.namespace.executors)) <= 1.0


@pytest.mark.parametrize(("pause_s", "wait_s"), [(0.05, 3), (3.0, 24)])
def test_the_first_move_waits_as_long_as_its_pause_justifies(pause_s, wait_s):
    world = Workers(pause_s=pause_s).run_for(seconds=90).overload_e1()
    assert world.run_until(lambda w: w.moves, within_s=wait_s + 2) >= wait_s - 2
    assert world.moves[0].note.startswith("e1 has no time left")
    assert world.soft_state.balancer.shown_trigger == "overload"


@pytest.mark.heavy
@pytest.mark.parametrize("options", [{}, {"seen": 0.1}, {"shards": 90}], ids=str)
def test_the_light_shards_leave_a_full_executor_and_do_not_return(options):
    world = Workers(**options).overload_e1()
    heavy = max(world.demand, key=world.demand.get)
    world.run_until(Workers.is_relieved, within_s=15)
    world.run_for(seconds=200)
    assert world.is_relieved()
    assert world.owners[heavy] == "e1"


@pytest.mark.heavy
@pytest.mark.parametrize("seen", [0.01, 0.6, None])
def test_a_backlog_is_enough_for_a_relief_that_levelling_does_not_undo(seen):
    world = Workers(has_pool=True, seen=seen)
    world.demand.update(dict.fromkeys(world.keys_owned_by("e1"), 0.12))
    world.run_until(Workers.is_relieved, within_s=6)
    world.run_for(seconds=200)
    assert world.is_relieved()
    assert "e1" not in world.new_owners_since(world.changed_at)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("later", "sheds"),
    [
        pytest.param([50] * 35, True, id="a bounded queue stays full"),
        pytest.param([3] * 35, False, id="a handful of items"),
        pytest.param(([50] * 20 + [0]) * 3, False, id="slow batches"),
        pytest.param([0] * 35 + [50] * 10, False, id="a batch after a rest"),
        pytest.param(range(45), False, id="a batch is collected"),
    ],
)
def test_earlier_batches_do_not_hide_a_backlog_that_never_changes(later, sheds):
    world, backlogs = Workers(has_pool=True), [*[50, 0] * 10, *later]
    world.executors["e1"].report_process = lambda: ProcessSignals(
        backlog=backlogs.pop(0), move_pause_s=0.05
    )
    world.run_until(lambda _: not backlogs, within_s=200)
    assert bool(world.moves) == sheds


def test_an_executor_whose_backlog_varies_is_shown_as_saturated():
    world, backlogs = Workers(has_pool=True, mode=BalancerMode.OFF), cycle([100.0, 99.0])
    world.executors["e1"].report_process = lambda: ProcessSignals(
        backlog=next(backlogs), move_pause_s=0.05
    )
    world.run_for(seconds=8)
    assert [n for n in world.executors if is_saturated(world.namespace, world.soft_state, n)] == [
        "e1"
    ]


def test_levelling_gives_nothing_back_to_an_executor_that_is_still_full():
    world = Workers().overload_e1()
    world.run_until(lambda w: w.moves, within_s=6)
    world.executors["e1"].report_process = lambda: ProcessSignals(busy_ratio=1.0, move_pause_s=9.0)
    world.demand.update(dict.fromkeys(world.keys_owned_by("e1"), 0.001))
    assert "e1" not in world.run_for(seconds=40).new_owners_since(world.changed_at)


def test_a_full_executor_that_reports_no_loads_sheds_by_count():
    world = Workers(seen=None)
    world.demand.update(dict.fromkeys(world.keys_owned_by("e1"), 0.12))
    assert world.run_until(Workers.is_relieved, within_s=20) <= 6


def test_a_sample_does_not_bring_back_a_retired_shard():
    world = Workers(mode=BalancerMode.OFF).overload_e1().run_for(seconds=6)
    loads, (hot, retired, *_) = world.soft_state.loads, world.keys_owned_by("e1")
    loads.forget(retired)
    loads.adopt_sample("e1")
    assert loads.smoothed(hot) == pytest.approx(0.46 * CAPACITY)
    assert loads.smoothed(retired) is None


@pytest.mark.parametrize("rise", [1.0, 1.6])
def test_a_relief_keeps_the_proportions_of_shards_whose_jobs_are_rare(rise):
    world = Workers(shards=600, mode=BalancerMode.OFF)
    loads, keys = world.soft_state.loads, world.keys_owned_by("e1")
    usual = world.demand[keys[0]]
    world.demand.update(dict.fromkeys(keys[::2], 0.0) | dict.fromkeys(keys[1::2], 2 * rise * usual))
    world.executors["e1"].report_process = lambda: ProcessSignals(busy_ratio=1.0, move_pause_s=9.0)
    world.run_for(seconds=4)
    loads.adopt_sample("e1", light_ratio=0.1)
    assert loads.loads_of(keys) == pytest.approx([rise * usual * CAPACITY] * len(keys), rel=0.3)


@pytest.mark.heavy
def test_a_relief_does_not_overrate_the_light_shards_that_happened_to_have_a_job():
    world = Workers(shards=600).run_for(seconds=300)
    _, *keys = world.keys_owned_by("e1")
    world.demand.update(dict.fromkeys(keys, 0.0) | dict.fromkeys(keys[::5], 5 * 0.003))
    world.overload_e1().run_until(lambda w: w.moves, within_s=6)
    assert "it takes e1 from 1 to 0.997 in weight" in world.moves[0].note


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("lag_s", "move_s", "speeds_up"), [(0.2, 2.0, True), (0.6, 0.1, False), (0.0, 3.5, False)]
)
def test_a_relief_speeds_up_although_busy_executors_are_a_little_slow(lag_s, move_s, speeds_up):
    world = Workers(shards=600).run_for(seconds=90)
    world.overload_e1().run_until(lambda w: w.moves, within_s=6)
    pace, signals = world.soft_state.balancer.pace, ProcessSignals(event_loop_lag_s=lag_s)
    report = heartbeat(world.now + move_s, "e2", process=signals)
    pace.record_heartbeat(report, [world.moves[0].key])
    assert (pace.extra > 0) == speeds_up


@pytest.mark.heavy
def test_a_relief_keeps_its_pace_from_round_to_round_and_is_not_shown_as_skipped():
    world = Workers(shards=600).run_for(seconds=90).overload_e1(demand=0.8)
    world.run_until(lambda w: w.moves, within_s=6)
    pace = world.soft_state.balancer.pace
    while not world.is_relieved():
        assert world.soft_state.balancer.pace is pace
        assert "skipped/listening" not in holds_by_name(world)
        shard = world.namespace.shards[world.keys_owned_by("e1")[-1]]
        assert (
            "skipped" not in explain(world.namespace, world.soft_state, shard, world.now, 0).stays
        )
        assert world.run_for(seconds=1).now < world.changed_at + 120
    assert world.run_for(seconds=90).soft_state.balancer.pace is None


def test_two_full_executors_do_not_overload_the_same_target():
    world = Workers(shards=90)
    world.demand.update(dict.fromkeys(world.keys_owned_by("e3"), 0.005))
    for name in ("e1", "e2"):
        world.demand[world.keys_owned_by(name)[0]] = 0.55
    for _ in range(30):
        assert world.run_for(seconds=1).demand_on("e3") <= 1.0
    assert world.is_relieved()


@pytest.mark.heavy
def test_the_explanation_of_a_light_move_shows_its_effect():
    world = Workers(shards=3000).run_for(seconds=60).overload_e1()
    world.run_until(lambda w: w.moves, within_s=6)
    assert "it takes e1 from 1 to 0.999 in weight and e2 from 0.6 to 0.601" in world.moves[0].note


@pytest.mark.parametrize(("policy", "expected"), [({}, {"e1"}), ({"quiet_mark": 0.9}, set())])
def test_the_status_expects_a_relief_only_if_the_policy_allows_one(policy, expected):
    world = Workers(pause_s=3.0, **policy).overload_e1().run_for(seconds=6)
    fleet = build_fleet(world.namespace, world.soft_state, world.now)
    assert expects_relief(world.namespace, world.soft_state, fleet.executors) == expected


def test_the_status_expects_no_relief_if_one_shard_fills_the_executor():
    world = Workers(pause_s=9.0, mode=BalancerMode.OFF).overload_e1(demand=2.0)
    world.demand.update(dict.fromkeys(world.keys_owned_by("e1")[1:], 0.0))
    world.run_for(seconds=30)
    fleet = build_fleet(world.namespace, world.soft_state, world.now)
    assert "e1" in world.soft_state.overloads.full
    assert "e1" not in expects_relief(world.namespace, world.soft_state, fleet.executors)


def test_executors_whose_burst_has_ended_take_half_of_the_difference_at_once():
    world = Workers(shards=24)
    world.demand = dict.fromkeys(world.demand, 0.115)
    world.run_for(seconds=400)
    world.demand = dict.fromkeys(world.demand, 0.005)
    world.run_for(seconds=15)
    world.demand.update(dict.fromkeys(world.keys_owned_by("e1"), 0.125))
    world.run_until(lambda w: w.moves, within_s=6)
    assert len(world.moves) == 4


@pytest.mark.heavy
@pytest.mark.parametrize("shards", [6, 30, 90])
def test_more_executors_are_never_advised_for_one_oversized_shard(shards):
    world = Workers(shards=shards)
    world.demand = dict.fromkeys(world.demand, 1.0 / shards)
    world.run_for(seconds=200).overload_e1(demand=2.0)
    seen = {name for _ in range(120) for name in holds_by_name(world.run_for(seconds=1))}
    assert "saturated/floor" in seen
    assert not seen & {"saturated/no_relief", "blocked/capacity"}


def test_a_backlog_that_no_move_clears_does_not_empty_its_executor():
    world = Workers(has_pool=True, seen=0.01)
    world.stuck.add("e1")
    assert 2 <= world.run_for(seconds=120).shard_counts["e1"] <= 4


def test_a_backlog_that_follows_the_moves_causes_ever_fewer_of_them():
    world = Workers(has_pool=True, seen=None)
    world.stuck = {"e1"}
    for _ in range(200):
        if moves := world.run_for(seconds=1).moves:
            world.stuck = {moves[-1].target}
    assert 3 <= len(world.moves) <= 20
    assert len(world.started_handoffs(world.now - 90)) <= 4


def test_a_fleet_without_room_for_a_relief_is_levelled_a_minute_later():
    world = Workers(shards=90).run_for(seconds=90)
    world.demand = dict.fromkeys(world.demand, 0.91 / 30)
    world.demand.update(dict.fromkeys(world.keys_owned_by("e1"), 0.9 / 30))
    world.run_for(seconds=30).demand.update(dict.fromkeys(world.keys_owned_by("e1"), 1.05 / 30))
    assert world.run_until(lambda w: w.moves, within_s=75) >= 60


@pytest.mark.parametrize(("busy_ratio", "is_levelled"), [(None, True), (0.8, False)])
def test_lag_causes_moves_only_if_the_executor_does_not_measure_its_time(busy_ratio, is_levelled):
    world = Workers().run_for(seconds=90)
    world.demand.update(dict.fromkeys(world.keys_owned_by("e1"), 0.08))
    world.executors["e1"].report_process = lambda: ProcessSignals(
        event_loop_lag_s=0.5, busy_ratio=busy_ratio, move_pause_s=0.05
    )
    assert world.run_for(seconds=55).moves == []
    assert bool(world.run_for(seconds=20).moves) == is_levelled


def needed(world):
    return executors_needed(world.namespace, world.soft_state, world.fleet_totals())


@pytest.mark.heavy
@pytest.mark.parametrize(("high_mark", "seen"), [(0.8, 1.0), (1.0, 1.0), (0.8, 0.1)])
def test_a_fleet_that_stays_full_asks_for_more_executors_within_a_minute(high_mark, seen):
    world = Workers(high_mark=high_mark, seen=seen).run_for(seconds=120)
    world.demand = dict.fromkeys(world.demand, 0.1)
    assert needed(world.run_for(seconds=20)) <= 3
    assert needed(world.run_for(seconds=20)) == 4
    # Blocked time is not load, so such a fleet needs scaled-object-peak.yaml.
    load = recent_load(world.namespace, world.soft_state, "e1", world.now)
    assert load / CAPACITY == pytest.approx(seen, rel=0.1)


@pytest.mark.parametrize("options", [{"has_pool": True, "seen": 0.5}, {}], ids=["stuck", "giant"])
def test_an_overload_that_more_executors_cannot_cure_asks_for_none(options):
    world = Workers(high_mark=0.9, **options).run_for(seconds=60)
    world.stuck.add("e1")
    world.overload_e1(demand=5.0).run_for(seconds=45)
    assert world.soft_state.overloads.executors["e1"].full_s > 30
    assert needed(world) <= 3


def test_a_new_leader_relieves_an_executor_within_seconds():
    world = Workers().overload_e1()
    world.elect_leader()
    world.run_until(Workers.is_relieved, within_s=10)


@pytest.mark.parametrize(("seen", "targets"), [(1.0, {"e2", "e3"}), (0.1, {"e3"})])
def test_an_older_kit_receives_shards_only_if_loads_show_the_time_used(seen, targets):
    world = Workers(seen=seen).run_for(seconds=90)  # a new fleet is also levelled
    world.executors["e2"].report_process = lambda: None
    world.elect_leader()
    world.overload_e1().run_for(seconds=10)
    assert world.new_owners_since(world.changed_at) == targets


def test_an_overfull_fleet_is_saturated_and_stays_still():
    world = Workers()
    world.demand = dict.fromkeys(world.demand, 0.11)
    assert world.run_for(seconds=90).moves == []
    assert all(is_saturated(world.namespace, world.soft_state, name) for name in world.executors)


@pytest.mark.parametrize(
    "policy",
    [
        {"mode": BalancerMode.DRY_RUN},
        {"mode": BalancerMode.OFF},
        {"by": BalanceBy.COUNT},
        {"quiet_mark": 0.9, "seen": 0.5},
        {"high_mark": 0.8, "low_mark": 0.7, "seen": 0.5},
    ],
    ids=str,
)
def test_the_policy_can_forbid_a_relief(policy):
    assert Workers(**policy).overload_e1().run_for(seconds=30).moves == []


def test_a_cordoned_executor_receives_nothing_from_a_full_one():
    world = Workers()
    world.apply_command(cmd.cordon("e2"))
    world.overload_e1().run_for(seconds=10)
    assert world.new_owners_since(world.changed_at) == {"e3"}


def test_a_full_executor_sheds_down_to_the_low_mark():
    world = Workers(high_mark=0.9, low_mark=0.85).overload_e1(demand=0.48)
    world.run_for(seconds=15)
    assert 0.75 < world.demand_on("e1") <= 0.9


def test_a_relief_keeps_to_the_limit_on_moves():
    world = Workers(max_in_flight=1).overload_e1()
    while not world.is_relieved():
        world.tick()
        assert len(world.namespace.in_flight) <= 1
        assert world.now < world.changed_at + 30


def test_threads_may_use_more_than_a_recorders_default_capacity():
    world = Workers(high_mark=0.9)
    for executor in world.executors.values():
        executor.capacity = 1.0
    world.run_for(seconds=10)
    assert world.soft_state.loads.latest("e1") > 1.0
    assert not world.soft_state.overloads.full


def test_a_full_fleet_names_no_size_if_none_would_do():
    world = Workers(high_mark=0.01).overload_e1(demand=5.0)
    assert needed(world.run_for(seconds=40)) is None
