"""The leader wakes the keys that would sleep beyond a due time of their executors' new jobs.

Unless a test says otherwise, a key was used at `NOW_MS`, and sleeps for a month for the job "bill".
"""

import pytest

from coordinator.core.model.jobs import OFF_MS, JobRecord
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind
from coordinator.core.model.wakes import Wake
from coordinator.core.moves.decisions import wakes
from coordinator.core.moves.trackers import outdated_wakes
from coordinator.core.moves.trackers.outdated_wakes import Schedules
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_with

NOW_MS, DAY_MS = 10**9, 86_400_000
TOMORROW_MS, MONTH_MS = NOW_MS + DAY_MS, NOW_MS + 30 * DAY_MS
BILL = JobRecord("bill", MONTH_MS)
OWES = Wake(MONTH_MS, NOW_MS, jobs=(BILL,))
DAILY, MONTHLY = {"bill": TOMORROW_MS}, {"bill": MONTH_MS}


class Leader:
    def __init__(self, *records):
        self.state = state_with(
            executors=2, shards=0, policy=Policy(max_shards=10_000), kind=NamespaceKind.OPEN
        )
        self.namespace, self.now = namespace_of(self.state), 0.0
        self.namespace.load_wakes((f"k{number:04}", one) for number, one in enumerate(records))
        self.soft = SoftState(self.namespace, 0.0)

    def report(self, due_by_ms, *executors, others=()):
        for name in executors or ("e1", "e2"):
            report = Schedules(NOW_MS, due_by_ms, others)
            self.soft.outdated_wakes.record(self.namespace, f"{name}-1", report)

    def step(self):
        """Return the number of keys that wake."""
        self.now += wakes.INTERVAL_S
        planned = wakes.plan_wakes(self.namespace, self.soft, self.now, NOW_MS)
        return sum(apply_ok(self.state, command).count for command in planned)

    @property
    def is_searching(self):
        return wakes.next_key_wake(self.namespace, self.soft, self.now, NOW_MS) <= self.now + 1


@pytest.mark.parametrize(
    ("wake", "due_by_ms", "others", "count"),
    [
        pytest.param(OWES, DAILY, (), 1, id="earlier"),
        pytest.param(OWES, MONTHLY, (), 0, id="same"),
        pytest.param(OWES, MONTHLY | {"new": TOMORROW_MS}, (), 0, id="added"),
        pytest.param(OWES, {"invoice": MONTH_MS}, (), 0, id="renamed"),
        pytest.param(OWES, {"invoice": MONTH_MS, "usage": TOMORROW_MS}, (), 1, id="split"),
        pytest.param(OWES, {"new": TOMORROW_MS}, ("bill",), 0, id="no longer wakes"),
        pytest.param(OWES.replace(used_ms=0), DAILY, (), 0, id="unknown use"),
        pytest.param(OWES.replace(used_ms=TOMORROW_MS + 1), DAILY, (), 0, id="used since"),
        pytest.param(OWES.replace(jobs=(JobRecord("bill", OFF_MS),)), DAILY, (), 0, id="off"),
        pytest.param(
            OWES.replace(jobs=(JobRecord("bill", MONTH_MS, NOW_MS + 1),)), DAILY, (), 0, id="billed"
        ),
        pytest.param(
            OWES.replace(jobs=(JobRecord("gone", TOMORROW_MS),)), DAILY, (), 0, id="not its cause"
        ),
    ],
)
def test_only_a_key_that_owes_an_earlier_run_is_woken(wake, due_by_ms, others, count):
    leader = Leader(wake)
    leader.report(due_by_ms, others=others)
    assert leader.step() == count


@pytest.mark.parametrize("old", [MONTHLY, {"other": MONTH_MS}, None])
def test_a_canary_wakes_nobody_until_the_old_release_has_left(old):
    leader = Leader(OWES)
    leader.report(DAILY, "e2")
    if old:
        leader.report(old, "e1")
    assert (leader.step(), leader.is_searching) == (0, False)
    apply_ok(leader.state, cmd.close_incarnation("e1"))
    assert leader.step() == 1


def test_a_pass_is_paced_and_goes_on_beside_due_keys():
    leader = Leader(Wake(NOW_MS), *[OWES] * 40)
    leader.report(DAILY)
    assert [leader.step() for _ in range(3)] == [1 + wakes.OUTDATED_MAX, 15, 0]


def test_a_step_reads_a_bounded_number_of_keys_and_a_pass_is_not_repeated(monkeypatch):
    monkeypatch.setattr(outdated_wakes, "READ_MAX", 10)
    leader = Leader(*[Wake(MONTH_MS)] * 25, OWES)
    leader.report(DAILY)
    steps = [(leader.step(), leader.is_searching) for _ in range(4)]
    assert steps == [(0, True), (0, True), (1, False), (0, False)]


def test_a_rollback_ends_a_pass():
    leader = Leader(*[OWES] * 100)
    leader.report(DAILY)
    assert leader.step()
    apply_ok(leader.state, cmd.join("e3"))
    assert leader.step() == 0
    leader.report(MONTHLY, "e3")
    assert (leader.step(), leader.is_searching) == (0, False)


def test_the_reports_of_former_executors_are_dropped():
    leader = Leader()
    leader.report(DAILY, *(f"e{number}" for number in range(1, 50)))
    assert len(leader.soft.outdated_wakes._reports) <= 4
